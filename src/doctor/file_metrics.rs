//! Metrics that are read from files: the time of the newest backup, and how long certificates are valid.

use std::{
    io,
    path::Path,
    thread,
    time::{Duration, SystemTime},
};

use prometheus::{GaugeVec, IntGaugeVec, Opts, Registry};

use super::{backups::newest_backup, certificate_files::CertificateFiles};

/// The metric with the time of the newest backup. 0 means that the folder has none.
pub(super) const NEWEST_BACKUP: &str = "forebay_newest_backup_timestamp_seconds";

/// The metrics with the times of each certificate file, and with the files that the process refuses.
pub(super) const NOT_BEFORE: &str = "forebay_certificate_not_before_timestamp_seconds";
pub(super) const NOT_AFTER: &str = "forebay_certificate_not_after_timestamp_seconds";
pub(super) const REFUSED: &str = "forebay_certificate_refused";

/// How often the files are read.
const INTERVAL: Duration = Duration::from_secs(60);

/// Adds the metric for the folder of `--backups` to a registry. It appears once the folder was read.
pub fn register_backups(dir: &Path, registry: &Registry) -> anyhow::Result<()> {
    let help = "Modification time of the newest backup in the --backups directory; 0 if there is none.";
    let gauge = GaugeVec::new(Opts::new(NEWEST_BACKUP, help), &["dir"])?;
    registry.register(Box::new(gauge.clone()))?;
    let (label, dir) = (super::absolute(&dir.to_string_lossy()), dir.to_owned());
    let mut was_unread = false;
    Ok(keep_updating("backups", move || {
        let backup = newest_backup(&dir);
        if let Some(error) = backup.unread.as_ref().filter(|_| !was_unread) {
            tracing::warn!(dir = label, error, "cannot read the folder of --backups, so no backup is reported");
        }
        was_unread = backup.unread.is_some();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let written = backup.newest.map_or(0.0, |(_, age, _)| now.saturating_sub(age).as_secs_f64());
        gauge.with_label_values(&[&label]).set(written);
    })?)
}

/// Adds the metrics for certificates to a registry.
pub fn register_certificates(files: CertificateFiles, registry: &Registry) -> anyhow::Result<()> {
    if files.own.is_empty() && files.authorities.is_empty() {
        return Ok(());
    }
    let gauges = ValidityGauges::register(registry)?;
    Ok(keep_updating("certificates", move || gauges.update(&files))?)
}

/// Calls `update` again and again on a thread of its own, because a network mount may not respond.
fn keep_updating(thread_name: &str, mut update: impl FnMut() + Send + 'static) -> io::Result<()> {
    let repeat = move || {
        loop {
            update();
            thread::sleep(INTERVAL);
        }
    };
    thread::Builder::new().name(thread_name.into()).spawn(repeat).map(drop)
}

struct ValidityGauges {
    not_before: IntGaugeVec,
    not_after: IntGaugeVec,
    refused: IntGaugeVec,
}

impl ValidityGauges {
    fn register(registry: &Registry) -> prometheus::Result<ValidityGauges> {
        let gauge = |name, help| {
            let gauge = IntGaugeVec::new(Opts::new(name, help), &["file"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        Ok(ValidityGauges {
            not_before: gauge(NOT_BEFORE, "Time from which a certificate or CA of this process is valid.")?,
            not_after: gauge(NOT_AFTER, "Time at which a certificate or CA of this process expires.")?,
            refused: gauge(
                REFUSED,
                "1 if the process cannot use a new certificate or revocation list, and keeps the previous one.",
            )?,
        })
    }

    /// Reads the files. One that is unreadable or refused keeps its last times, because that certificate stays in use.
    fn update(&self, files: &CertificateFiles) {
        let read = files.read();
        let refused: Vec<_> = files.refused().map(|(path, _)| path).collect();
        let lists: Vec<_> = files.revocation_lists.iter().flat_map(std::path::absolute).collect();
        for path in read.iter().map(|(path, _)| path).chain(&lists).chain(&refused) {
            self.refused.with_label_values(&[&path.display().to_string()]).set(refused.contains(path).into());
        }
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
        let refused = || gauges.refused.with_label_values(&[used.certificate.to_str().unwrap()]).get();
        assert_eq!((shown(), refused()), (old, 1), "the key does not match yet");
        fs::remove_file(&used.key).unwrap();
        assert_eq!(shown(), old, "the key is missing");
        fs::copy(&renewed.key, &used.key).unwrap();
        assert_eq!((shown(), refused()), (new, 0));
        fs::remove_file(&used.certificate).unwrap();
        assert_eq!((shown(), refused()), (new, 1), "the certificate is missing");
    }

    #[test]
    fn a_revocation_list_counts_as_refused_while_it_is_broken() {
        let (authority, gauges) = (Authority::new("ca"), ValidityGauges::register(&Registry::new()).unwrap());
        let files = CertificateFiles { revocation_lists: vec![authority.crl()], ..CertificateFiles::default() };
        let whole = authority.revoke(&[7]);
        for (list, expected) in [(&whole[..], 0), (&whole[..100], 1), (&whole[..], 0)] {
            fs::write(authority.crl(), list).unwrap();
            gauges.update(&files);
            assert_eq!(gauges.refused.with_label_values(&[authority.crl().to_str().unwrap()]).get(), expected);
        }
    }

    #[test]
    fn a_ca_file_that_breaks_is_refused_and_one_that_was_never_read_is_not() {
        let authority = Authority::new("ca");
        let authorities = vec![authority.ca(), authority.path("unused.pem")];
        let files = CertificateFiles { authorities, ..CertificateFiles::default() }.without_unreadable();
        assert_eq!(files.refused().next(), None);
        fs::write(authority.ca(), "").unwrap();
        assert_eq!(files.refused().map(|(path, _)| path).collect::<Vec<_>>(), [authority.ca()]);
    }
}
