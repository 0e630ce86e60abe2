//! Registers the gateway in its upstream, with the same keys and values as etcd's grpc-proxy.
//!
//! Clients that discover endpoints through etcd, and other gateways, find this one there while it runs.
//!
//! A restore or `make-mirror` copies the keys to another cluster, whose clients would then move to the original. So an
//! entry names its cluster.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use forebay_policies::prefix;
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
        LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
    },
    mvccpb::KeyValue,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time;
use tonic::Status;

use crate::own_calls::gateway_client::GatewayClient;

/// Client URLs for the member list, in place of the members' own.
pub(crate) type ClientUrls = Arc<ArcSwap<Vec<String>>>;

/// How long a call to the upstream may take, and the pause after a failed one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a gateway that started or stopped may be missing from the member list of others, or stay in it.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The hint for a registration that the upstream has denied.
const NEEDS_PERMISSION: &str = "--upstream-user must be allowed to read and write the keys below this prefix";

/// Where and how a gateway registers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    /// Prefix of the registration keys. Gateways with the same prefix can replace each other.
    pub prefix: String,
    /// Address at which clients reach this gateway.
    pub address: String,
    /// The scheme of addresses that contain none: `http` or `https`.
    pub scheme: &'static str,
    /// TTL of the lease. If the gateway fails, its key is deleted after this time.
    pub ttl: Duration,
}

/// The value of a registration key, in the format of etcd's naming package.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RegistryEntry {
    /// 0 means that an address was added.
    #[serde(default)]
    op: u8,
    addr: String,
    #[serde(default)]
    metadata: serde_json::Value,
}

/// The metadata of an entry. It is stored as a string of JSON, of which etcd's proxy reads the name.
#[derive(Deserialize, Serialize)]
struct EntryMetadata {
    /// The name of the gateway's host.
    name: String,
    /// The ID of the cluster in hex.
    cluster: String,
    /// The scheme of the gateway's address, which may differ from that of other gateways.
    scheme: Option<String>,
}

impl RegistryEntry {
    /// Reads the URL of a running gateway of this cluster. An entry of etcd's proxy or of an operator names neither a
    /// cluster nor a scheme.
    fn read_url(kv: &KeyValue, cluster_id: u64, default_scheme: &str) -> Option<String> {
        let entry: RegistryEntry = serde_json::from_slice(&kv.value).ok()?;
        let metadata = entry.metadata.as_str().and_then(|text| serde_json::from_str::<EntryMetadata>(text).ok());
        let is_copy = metadata.as_ref().is_some_and(|own| kv.lease == 0 || own.cluster != format!("{cluster_id:x}"));
        if entry.op != 0 || entry.addr.is_empty() || is_copy {
            return None;
        }
        Some(url(metadata.and_then(|metadata| metadata.scheme).as_deref().unwrap_or(default_scheme), &entry.addr))
    }
}

fn url(scheme: &str, address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("{scheme}://{address}") }
}

/// A lease, and the cluster that has granted or renewed it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ClusterLease {
    id: i64,
    cluster_id: u64,
}

/// Registers the gateway, and keeps its lease alive.
pub(crate) struct Registrar {
    registration: Registration,
    gateway_client: Arc<GatewayClient>,
    client_urls: ClientUrls,
    lease: Mutex<Option<i64>>,
}

impl Registrar {
    pub(crate) fn new(
        registration: Registration,
        gateway_client: Arc<GatewayClient>,
        client_urls: ClientUrls,
    ) -> Registrar {
        Registrar { registration, gateway_client, client_urls, lease: Mutex::new(None) }
    }

    /// Registers the gateway, renews its lease, and reads the keys of other gateways, until the future is dropped.
    pub(crate) async fn run(&self) {
        let (mut failed, mut used_lease) = (false, None);
        loop {
            let pause = match self.refresh(&mut used_lease).await {
                Ok(()) => {
                    failed = false;
                    REFRESH_INTERVAL_MAX.min(self.registration.ttl / 3)
                }
                Err(status) => {
                    if !std::mem::replace(&mut failed, true) {
                        let is_denied = Error::PermissionDenied.matches(&status) || Error::UserEmpty.matches(&status);
                        let hint = is_denied.then_some(NEEDS_PERMISSION);
                        let prefix = &self.registration.prefix;
                        tracing::warn!(%status, prefix, hint, "failed to register this gateway");
                    }
                    REQUEST_TIMEOUT
                }
            };
            time::sleep(pause.max(REQUEST_TIMEOUT)).await;
        }
    }

    /// Revokes the lease, so that clients connect elsewhere at once.
    pub(crate) async fn end(&self) {
        let lease = self.lease.lock().take();
        if let Some(id) = lease {
            let revoke = LeaseRevokeRequest { id };
            let ended = self.gateway_client.unary::<LeaseRevokeResponse>(
                "/etcdserverpb.Lease/LeaseRevoke",
                &revoke,
                REQUEST_TIMEOUT,
            );
            if let Err(status) = ended.await {
                tracing::debug!(%status, "cannot unregister this gateway; its key stays until its lease expires");
            }
        }
    }

    /// Does one round. `used_lease` is the lease with which the key was written last.
    async fn refresh(&self, used_lease: &mut Option<ClusterLease>) -> Result<(), Status> {
        // A full upstream grants no lease, but still shows which other gateways run.
        let registered = self.register(used_lease).await;
        let folder = format!("{}/", self.registration.prefix);
        let KeyRange::Range(key, range_end) = prefix::range(folder.as_bytes()) else {
            unreachable!("a prefix that ends with a slash has a range end")
        };
        let range = RangeRequest { key, range_end, ..RangeRequest::default() };
        let listed =
            self.gateway_client.unary::<RangeResponse>("/etcdserverpb.KV/Range", &range, REQUEST_TIMEOUT).await?;
        self.client_urls.store(self.registration.urls(&listed.kvs, cluster_id(listed.header)).into());
        // Another gateway with the same address takes the key over, and deletes it when it stops.
        let (lease, own_key) = (registered?, self.registration.key());
        if listed.kvs.iter().all(|kv| kv.key != own_key) {
            self.put_key(lease).await?;
        }
        Ok(())
    }

    /// Writes the gateway's key if its lease is not `used_lease` yet. Returns the lease.
    async fn register(&self, used_lease: &mut Option<ClusterLease>) -> Result<ClusterLease, Status> {
        let lease = self.live_lease().await?;
        if *used_lease != Some(lease) {
            self.put_key(lease).await?;
            *used_lease = Some(lease);
            let Registration { address, ttl, .. } = &self.registration;
            tracing::info!(addr = address, lease_ttl = ttl.as_secs(), "registered session with lease");
        }
        Ok(lease)
    }

    /// Renews the lease, or gets a new one if there is none.
    async fn live_lease(&self) -> Result<ClusterLease, Status> {
        let known = *self.lease.lock();
        if let Some(id) = known
            && let Some(renewed) = self.renew(id).await?
        {
            return Ok(renewed);
        }
        let grant = LeaseGrantRequest { ttl: self.registration.ttl.as_secs().cast_signed(), id: 0 };
        let granted: LeaseGrantResponse =
            self.gateway_client.unary("/etcdserverpb.Lease/LeaseGrant", &grant, REQUEST_TIMEOUT).await?;
        *self.lease.lock() = Some(granted.id);
        Ok(ClusterLease { id: granted.id, cluster_id: cluster_id(granted.header) })
    }

    /// Renews the lease. Returns `None` if it no longer exists.
    async fn renew(&self, id: i64) -> Result<Option<ClusterLease>, Status> {
        // The stream gets one request and then ends, so it can be used like a unary call.
        let (path, request) = ("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id });
        let renewed: LeaseKeepAliveResponse = self.gateway_client.unary(path, &request, REQUEST_TIMEOUT).await?;
        Ok((renewed.ttl > 0).then(|| ClusterLease { id, cluster_id: cluster_id(renewed.header) }))
    }

    async fn put_key(&self, lease: ClusterLease) -> Result<(), Status> {
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let metadata = EntryMetadata {
            name: name.trim().to_owned(),
            cluster: format!("{:x}", lease.cluster_id),
            scheme: Some(self.registration.scheme.to_owned()),
        };
        let metadata = serde_json::json!(metadata).to_string().into();
        let value = serde_json::to_vec(&RegistryEntry { op: 0, addr: self.registration.address.clone(), metadata })
            .expect("strings can be written as JSON")
            .into();
        let put = PutRequest { key: self.registration.key().into(), value, lease: lease.id, ..PutRequest::default() };
        self.gateway_client.unary::<PutResponse>("/etcdserverpb.KV/Put", &put, REQUEST_TIMEOUT).await.map(drop)
    }
}

fn cluster_id(header: Option<ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

impl Registration {
    fn key(&self) -> String {
        format!("{}/{}", self.prefix, self.address)
    }

    /// Returns the sorted URLs of the registered gateways. This one runs, so it is among them even without its key.
    fn urls(&self, keys: &[KeyValue], cluster_id: u64) -> Vec<String> {
        let added = keys.iter().filter_map(|kv| RegistryEntry::read_url(kv, cluster_id, self.scheme));
        added.chain([url(self.scheme, &self.address)]).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_urls_are_the_own_one_and_those_of_added_entries() {
        let own = Registration { prefix: "p".into(), address: "b:1".into(), scheme: "http", ttl: Duration::ZERO };
        let values = [r#"{"Op":0,"Addr":"https://a:1"}"#, r#"{"Op":1,"Addr":"c:1"}"#, r#"{"Addr":""}"#, "junk"];
        let keys = values.map(|value| KeyValue { value: value.into(), ..KeyValue::default() });
        assert_eq!(own.urls(&keys, 1), ["http://b:1", "https://a:1"]);
        let with_tls = serde_json::json!({"Addr": "c:1", "Metadata": r#"{"name":"h","cluster":"1","scheme":"https"}"#});
        let key = KeyValue { value: with_tls.to_string().into(), lease: 7, ..KeyValue::default() };
        assert_eq!(own.urls(&[key], 1), ["http://b:1", "https://c:1"]);
    }

    #[test]
    fn an_entry_that_was_copied_from_another_cluster_is_ignored() {
        let is_read = |metadata: &str, lease| {
            let value = serde_json::json!({"Addr": "a:1", "Metadata": metadata}).to_string().into();
            RegistryEntry::read_url(&KeyValue { value, lease, ..KeyValue::default() }, 0xab, "http").is_some()
        };
        let [here, elsewhere] = ["ab", "cd"].map(|cluster| format!(r#"{{"name":"h","cluster":"{cluster}"}}"#));
        assert!(is_read(&here, 7) && is_read(r#"{"name":"etcd-proxy"}"#, 7));
        assert!(!is_read(&elsewhere, 7) && !is_read(&here, 0));
    }
}
