//! Explains how the active policy would handle a hypothetical request: `/forebay/v1/explain`.
//!
//! This is a dry run. No request is sent, and no client is charged.

use forebay_policies::{
    Client, Request, Rpc,
    explain::{KnownSizes, explain_with_sizes, in_namespace},
    prefix,
};
use forebay_proto::KeyRange;

use crate::admission::AdmissionState;

/// The size of the request, which a query cannot set.
const REQUEST_BYTES: u64 = 256;

impl AdmissionState {
    /// The explanation as text. The error names the part of the query that is not valid.
    pub(crate) fn explain(&self, query: &[(String, String)]) -> Result<String, String> {
        let mut summary = ExplainQuery::default();
        for (name, value) in query {
            summary.set(name, value)?;
        }
        let rpc = summary.rpc.unwrap_or(Rpc::Range);
        let keys: Vec<KeyRange> = match (summary.key.is_empty(), summary.prefix) {
            _ if !rpc.names_keys() && summary.key.is_empty() => Vec::new(),
            (true, false) => Vec::new(),
            (_, true) => vec![prefix::range(summary.key.as_bytes())],
            (false, false) => vec![KeyRange::new(summary.key.clone().into(), Default::default())],
        };
        let policy = &self.active_policy.load().policy;
        let keys = in_namespace(policy, &summary.client, keys);
        let writes = u32::from(rpc.work() == forebay_policies::Work::Write);
        let watchers = if writes > 0 { self.watch_counts.lock().receivers(keys.iter()) } else { 0 };
        let request =
            Request { keys: &keys, bytes: REQUEST_BYTES, writes, watchers, ..Request::new(&summary.client, rpc) };
        let known = KnownSizes { measured: self.expected(&request, None), ..summary.sizes };
        Ok(explain_with_sizes(policy, &request, known).to_string())
    }
}

/// The hypothetical request that a query describes.
#[derive(Default)]
struct ExplainQuery {
    client: Client,
    rpc: Option<Rpc>,
    key: String,
    prefix: bool,
    sizes: KnownSizes,
}

impl ExplainQuery {
    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let number = || value.parse::<u64>().map_err(|_| format!("{name}: {value:?} is not a number"));
        match name {
            "client" if value.is_empty() => {}
            "client" => self.client = std::mem::take(&mut self.client).with(value)?,
            "rpc" => self.rpc = Some(value.parse::<Rpc>().map_err(|error| error.to_string())?),
            "key" => value.clone_into(&mut self.key),
            "prefix" => self.prefix = value.parse().map_err(|_| format!("prefix: {value:?} is not true or false"))?,
            "objects" if value.is_empty() => {}
            "objects" => self.sizes.objects = Some(number()?),
            "objectBytes" => self.sizes.object_bytes = Some(number()?),
            other => {
                return Err(format!("unknown field {other:?}; use client, rpc, key, prefix, objects or objectBytes"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use forebay_policies::Policy;
    use prometheus::Registry;

    use crate::{AdmissionConfig, Metrics, admission::Admission, operator::query::StrictQuery};

    #[test]
    fn a_hypothetical_request_is_explained_and_invalid_queries_are_refused() {
        let metrics = Metrics::new(&Registry::new()).expect("fresh names");
        let config = AdmissionConfig { policy: Policy::builtin(), ..AdmissionConfig::default() };
        let admission = Admission::new(config, metrics.admission.clone());
        let explain = |query: &str| admission.0.explain(&StrictQuery::parse(&format!("/?{query}").parse().unwrap())?.0);
        let text =
            explain("client=ip%3D10.0.0.1&rpc=Range&key=%2Fregistry%2Fpods%2F&prefix=true&objects=5000").unwrap();
        assert!(text.contains("rule"), "{text}");
        assert!(text.contains("5000 objects") && text.contains("if each object has"), "{text}");
        let text = explain("key=a&prefix=true").unwrap();
        assert!(text.contains("cost      unknown") && !text.contains("bytes of load"), "{text}");
        assert!(explain("rpc=Put&key=a").unwrap().contains("assuming that the request has 256 bytes"));
        assert_eq!(explain("client=unknown").unwrap(), explain("").unwrap());
        assert!(explain("key=&prefix=true").unwrap().contains("cost      unknown"), "the empty prefix has all keys");
        for wrong in ["rpc=Rage", "client=nobody", "objects=many", "kye=a", "prefix=yes", "key=%zz", "key=%ff", "key=%"]
        {
            assert!(explain(wrong).is_err(), "{wrong}");
        }
    }
}
