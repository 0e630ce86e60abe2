//! Metrics with the times between which the certificates of this process are valid.

use std::{thread, time::Duration};

use prometheus::{IntGaugeVec, Opts, Registry};

use super::certificate_files::CertificateFiles;

/// How often the files are read.
const INTERVAL: Duration = Duration::from_secs(60);

struct ValidityGauges {
    not_before: IntGaugeVec,
    not_after: IntGaugeVec,
}

/// Adds the metrics to a registry. A thread of its own reads the files, because a network mount may not respond.
pub fn register(files: CertificateFiles, registry: &Registry) -> anyhow::Result<()> {
    if files.own.is_empty() && files.authorities.is_empty() {
        return Ok(());
    }
    let gauges = ValidityGauges::register(registry)?;
    thread::Builder::new().name("certificates".into()).spawn(move || {
        loop {
            gauges.update(&files);
            thread::sleep(INTERVAL);
        }
    })?;
    Ok(())
}

impl ValidityGauges {
    fn register(registry: &Registry) -> prometheus::Result<ValidityGauges> {
        let gauge = |name, help| {
            let gauge = IntGaugeVec::new(Opts::new(name, help), &["file"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        Ok(ValidityGauges {
            not_before: gauge(
                "forebay_certificate_not_before_timestamp_seconds",
                "Time from which a certificate or CA of this process is valid.",
            )?,
            not_after: gauge(
                "forebay_certificate_not_after_timestamp_seconds",
                "Time at which a certificate or CA of this process expires.",
            )?,
        })
    }

    /// Reads the files. One that is unreadable or refused keeps its last times, because that certificate stays in use.
    fn update(&self, files: &CertificateFiles) {
        let read = files.read();
        let refused: Vec<_> = files.refused().map(|(path, _)| path).collect();
        for (path, validity) in read.iter().filter(|(path, _)| !refused.contains(path)) {
            let file = path.display().to_string();
            self.not_before.with_label_values(&[&file]).set(validity.not_before);
            self.not_after.with_label_values(&[&file]).set(validity.not_after);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use forebay_edge::tls::{
        CertificateValidity,
        test_ca::{Authority, CertificateSpec},
    };

    use super::*;

    #[test]
    fn a_renewed_certificate_counts_once_the_process_can_use_it() {
        let authority = Authority::new("ca");
        let used = authority.sign("old", &CertificateSpec { expired: true, ..CertificateSpec::client("a") });
        let renewed = authority.sign("new", &CertificateSpec::client("a"));
        let [old, new] = [&used, &renewed].map(|pair| CertificateValidity::of_file(&pair.certificate).unwrap());
        let own = vec![used.certificate.clone()];
        let files = CertificateFiles { own, reloaded: vec![used.clone()], ..CertificateFiles::default() };
        let gauges = ValidityGauges::register(&Registry::new()).unwrap();
        let shown = || {
            gauges.update(&files);
            let get = |gauge: &IntGaugeVec| gauge.with_label_values(&[used.certificate.to_str().unwrap()]).get();
            CertificateValidity { not_before: get(&gauges.not_before), not_after: get(&gauges.not_after) }
        };
        assert_eq!(shown(), old);
        fs::copy(&renewed.certificate, &used.certificate).unwrap();
        assert_eq!(shown(), old, "the key does not match yet");
        fs::remove_file(&used.key).unwrap();
        assert_eq!(shown(), old, "the key is missing");
        fs::copy(&renewed.key, &used.key).unwrap();
        assert_eq!(shown(), new);
    }
}
