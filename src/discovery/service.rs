//! Starts a new cluster through a discovery service: another etcd, in which each member registers itself.
//!
//! The keys are etcd's, so members of etcd and of Forebay can start a cluster together. The operator writes the number
//! of members to `/_etcd/registry/TOKEN/_config/size`. The first that register under `…/members/` form the cluster.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use forebay_ctl::{
    TlsFiles,
    client::{Client, ClientSettings, Error, Login, RetryPolicy, stubs},
};
use forebay_proto::{
    Error as Known,
    etcdserverpb::{PutRequest, RangeRequest},
    mvccpb::KeyValue,
    prefix_end,
};
use forebay_storage::identity;
use tokio::{sync::oneshot, task::LocalSet};

use crate::{
    ctl,
    flags::url::{Url, named_urls},
};

/// The pause between two reads of the registrations.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after the service could not be reached.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The address of a discovery service, and the token of the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryService {
    pub endpoints: Vec<String>,
    pub token: String,
    pub tls: TlsFiles,
    /// True if endpoints without a scheme use no TLS, unless there are TLS settings.
    pub is_plain: bool,
    pub login: Login,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
}

/// A member that has registered, or is about to.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Registration {
    key: String,
    name: String,
    peer_urls: Vec<String>,
}

impl Registration {
    /// Returns `None` if the value is not of the form `NAME=URL,NAME=URL`.
    fn parse(stored: &KeyValue) -> Option<Registration> {
        let [key, value] = [&stored.key, &stored.value].map(|text| String::from_utf8_lossy(text).trim().to_owned());
        let (name, _) = value.split_once('=')?;
        let urls = value.split(',').map(|item| Url::parse(item.split_once('=')?.1).ok());
        Some(Registration { key, name: name.to_owned(), peer_urls: Url::strings(&urls.collect::<Option<Vec<_>>>()?) })
    }

    fn value(&self) -> String {
        named_urls(&self.name, &self.peer_urls)
    }
}

impl DiscoveryService {
    /// Registers a member, and waits for the others. Returns the names and peer URLs of all.
    pub async fn join(&self, name: &str, peer_urls: &[String]) -> anyhow::Result<Vec<(String, Vec<String>)>> {
        let key = self.key(&format!("members/{:x}", identity::member_id(peer_urls, &self.token)));
        let mut own = Registration { key, name: name.to_owned(), peer_urls: peer_urls.to_vec() };
        own.peer_urls.sort_unstable();

        // The client's tasks must stay on one thread.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (service, (done, joined)) = (self.clone(), oneshot::channel());
        let run = move || drop(done.send(LocalSet::new().block_on(&runtime, service.join_with_retries(&own))));
        std::thread::Builder::new().name("discovery".into()).spawn(run)?;
        let members = joined.await?.with_context(|| format!("discovery at {} failed", self.endpoints.join(",")))?;
        Ok(members.into_iter().map(|member| (member.name, member.peer_urls)).collect())
    }

    /// Waits for a service that is down, because it may start later than the members.
    async fn join_with_retries(&self, own: &Registration) -> anyhow::Result<Vec<Registration>> {
        let settings = ClientSettings {
            login: self.login.clone(),
            dial_timeout: Some(self.dial_timeout).filter(|timeout| !timeout.is_zero()),
            keepalive_time: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            ..ClientSettings::new(&self.endpoints, &self.tls, self.is_plain, "h2", ctl::dial)
                .map_err(anyhow::Error::msg)?
        };
        loop {
            let failure = match self.register_and_wait(settings.clone(), own).await {
                Ok(members) => return Ok(members),
                Err(failure) => failure,
            };
            match failure.downcast_ref::<Error>() {
                Some(Error::Deadline { because: Some(error) }) => warn_unreachable(error),
                Some(error @ Error::Deadline { .. }) => warn_unreachable(error),
                Some(error) if error.is_unavailable() => warn_unreachable(error),
                Some(error) if error.is(Known::UserEmpty) || error.is(Known::PermissionDenied) => bail!(
                    "{error}: give --discovery-user and --discovery-password of a user who may read and write {}",
                    self.key("")
                ),
                _ => return Err(failure),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn register_and_wait(
        &self,
        settings: ClientSettings,
        own: &Registration,
    ) -> anyhow::Result<Vec<Registration>> {
        let client = Client::new(settings).await?;
        let mut reported = None;
        loop {
            let (size, members) = (self.size(&client).await?, self.registrations(&client).await?);
            let members = first_members(members, size, own)?;
            if !members.contains(own) {
                let (key, value) = (own.key.clone().into(), own.value().into());
                let put = async |channel, put| stubs::kv(channel).put(put).await;
                let request = PutRequest { key, value, ..PutRequest::default() };
                client.call(RetryPolicy::Safe, self.deadline(), request, put).await?;
            } else if members.len() == size {
                return Ok(members);
            } else if reported.replace(members.len()) != Some(members.len()) {
                tracing::info!(size, registered = members.len(), "waiting for peers from discovery service");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the number of members that the cluster will have.
    async fn size(&self, client: &Rc<Client>) -> anyhow::Result<usize> {
        let key = self.key("_config/size");
        let fix = format!("write the number of members there, as in `forebay ctl put {key} 3`");
        let found = self.range(client, RangeRequest { key: key.clone().into(), ..RangeRequest::default() }).await?;
        let stored = found.first().ok_or_else(|| anyhow!("size key not found: check --discovery-token, or {fix}"))?;
        let size = String::from_utf8_lossy(&stored.value).trim().parse().ok().filter(|size| *size > 0);
        size.ok_or_else(|| anyhow!("size key is bad: {fix}"))
    }

    /// Reads the registrations, in the order in which they were made.
    async fn registrations(&self, client: &Rc<Client>) -> anyhow::Result<Vec<Registration>> {
        let prefix = self.key("members");
        let request = RangeRequest { range_end: prefix_end(&prefix), key: prefix.into(), ..RangeRequest::default() };
        let mut found = self.range(client, request).await?;
        found.sort_by_key(|stored| stored.create_revision);
        // etcd does not count a value without a name, so it would wait for another member.
        found.retain(|stored| stored.value.contains(&b'='));
        let invalid = |stored: &KeyValue| format!("invalid peer URL in {}; delete that key", stored.key.escape_ascii());
        found.iter().map(|stored| Registration::parse(stored).with_context(|| invalid(stored))).collect()
    }

    async fn range(&self, client: &Rc<Client>, request: RangeRequest) -> Result<Vec<KeyValue>, Error> {
        let range = async |channel, range| stubs::kv(channel).range(range).await;
        Ok(client.call(RetryPolicy::Safe, self.deadline(), request, range).await?.kvs)
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.request_timeout).filter(|timeout| !timeout.is_zero()).map(|timeout| Instant::now() + timeout)
    }

    fn key(&self, name: &str) -> String {
        format!("/_etcd/registry/{}/{name}", self.token.trim_matches('/'))
    }
}

fn warn_unreachable(error: &dyn std::fmt::Display) {
    tracing::warn!(%error, "cannot reach the discovery service; trying again");
}

/// Returns the first `size` registrations. Fails if `own` cannot become one of them.
fn first_members(mut members: Vec<Registration>, size: usize, own: &Registration) -> anyhow::Result<Vec<Registration>> {
    members.truncate(size);
    ensure!(
        members.len() < size || members.contains(own),
        "cluster is full: its {size} members have registered. Add this one with `forebay ctl member add`, after \
         `member remove` if it replaces one. Then start it with the flags that this prints, instead of \
         --discovery-endpoints and --discovery-token"
    );
    if let Some(other) = members.iter().find(|other| (other.name == own.name) != (other.key == own.key)) {
        bail!(
            "{} is registered already: give each member its own --name and --initial-advertise-peer-urls, or delete \
             the key {} if that member will not start",
            other.value(),
            other.key
        );
    }
    Ok(members)
}
