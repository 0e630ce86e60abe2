//! Explains how the active policy would handle a hypothetical request: `/forebay/v1/explain`.
//!
//! This is a dry run. No request is sent, and no client is charged.

use forebay_policies::{
    Client, Request, Rpc,
    explain::{KnownSizes, explain_with_sizes},
    prefix,
};
use forebay_proto::KeyRange;

use crate::admission::Shared;

/// The size of the request, which a query cannot set.
const REQUEST_BYTES: u64 = 256;

impl Shared {
    /// The explanation as text. The error names the part of the query that is not valid.
    pub(crate) fn explain(&self, query: &str) -> Result<String, String> {
        let mut summary = ExplainQuery::default();
        for pair in pairs(query) {
            let (name, value) = pair?;
            summary.set(name, &value)?;
        }
        let keys: Vec<KeyRange> = match (summary.key.is_empty(), summary.prefix) {
            (true, _) => Vec::new(),
            (false, true) => vec![prefix::range(summary.key.as_bytes())],
            (false, false) => vec![KeyRange::new(summary.key.clone().into(), Default::default())],
        };
        let rpc = summary.rpc.unwrap_or(Rpc::Range);
        let writes = u32::from(rpc.work() == forebay_policies::Work::Write);
        let watchers = if writes > 0 { self.watched.lock().hear(keys.iter()) } else { 0 };
        let request =
            Request { keys: &keys, bytes: REQUEST_BYTES, writes, watchers, ..Request::new(&summary.client, rpc) };
        let known = KnownSizes { measured: self.sizes.lock().expected(&request), ..summary.sizes };
        Ok(explain_with_sizes(&self.active_policy.load().policy, &request, known).to_string())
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
        let number = || value.parse::<u64>().map_err(|_| format!("{name}: {value:?} is no number"));
        match name {
            "client" if value.is_empty() => {}
            "client" => self.client = std::mem::take(&mut self.client).with(value)?,
            "rpc" => self.rpc = Some(value.parse::<Rpc>().map_err(|error| error.to_string())?),
            "key" => value.clone_into(&mut self.key),
            "prefix" => self.prefix = value == "true",
            "objects" if value.is_empty() => {}
            "objects" => self.sizes.objects = Some(number()?),
            "objectBytes" => self.sizes.object_bytes = Some(number()?),
            other => return Err(format!("{other:?}: there is client, rpc, key, prefix, objects and objectBytes")),
        }
        Ok(())
    }
}

/// The names and decoded values of a query string. Unlike axum's `Query`, it refuses broken escapes.
pub(crate) fn pairs(query: &str) -> impl Iterator<Item = Result<(&str, String), String>> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Ok((name, unescaped(value)?))
    })
}

/// Decodes the escapes in a query value.
fn unescaped(text: &str) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
                let (high, low) = (digit(rest.next()), digit(rest.next()));
                let value = high.zip(low).map(|(high, low)| high * 16 + low);
                value.and_then(|value| u8::try_from(value).ok()).ok_or("an escape is not two hexadecimal digits")?
            }
            byte => byte,
        });
    }
    String::from_utf8(bytes).map_err(|_| "a value is no text".to_owned())
}

#[cfg(test)]
mod tests {
    use forebay_policies::Policy;
    use prometheus::Registry;

    use crate::{AdmissionConfig, Metrics, admission::Admission};

    #[test]
    fn a_request_that_nobody_made_is_explained_and_nonsense_is_refused() {
        let metrics = Metrics::new(&Registry::new()).expect("fresh names");
        let config = AdmissionConfig { policy: Policy::builtin(), ..AdmissionConfig::default() };
        let admission = Admission::new(config, metrics.admission.clone());
        let explain = |query: &str| admission.0.explain(query);
        let text =
            explain("client=ip%3D10.0.0.1&rpc=Range&key=%2Fregistry%2Fpods%2F&prefix=true&objects=5000").unwrap();
        assert!(text.contains("rule"), "{text}");
        assert!(text.contains("5000 objects") && text.contains("if each object has"), "{text}");
        let text = explain("key=a&prefix=true").unwrap();
        assert!(text.contains("cost      unknown") && !text.contains("bytes of load"), "{text}");
        assert!(explain("").is_ok());
        for wrong in ["rpc=Rage", "client=nobody", "objects=many", "kye=a", "key=%zz", "key=%ff", "key=%"] {
            assert!(explain(wrong).is_err(), "{wrong}");
        }
    }
}
