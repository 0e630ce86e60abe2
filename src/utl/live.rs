//! Connects to a running member and saves its snapshot.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use forebay_ctl::{
    hedging::connect_hedged,
    snapshot::{self, SavedSnapshot},
};
use forebay_edge::tls::KeyPair;
use forebay_gateway::upstream::{self, Address, Connector, PlainConnector, TlsConnector};
use forebay_proto::etcdserverpb::{
    AuthenticateRequest, SnapshotRequest, StatusRequest, auth_client::AuthClient, maintenance_client::MaintenanceClient,
};
use tonic::{
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

use crate::{
    flags::{
        table::{Flag, Slot},
        tls,
    },
    grpc_client,
};

/// The member's endpoints, and how to connect to them.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSettings {
    /// A snapshot needs exactly one endpoint. Other commands use the first one that responds.
    pub endpoints: Vec<String>,
    user: String,
    cacert: String,
    cert: String,
    key: String,
    insecure_skip_tls_verify: bool,
}

/// The settings of a command that may connect to a member.
pub trait HasConnection {
    /// Returns the settings for the connection.
    fn live(&mut self) -> &mut ConnectionSettings;
}

impl HasConnection for ConnectionSettings {
    fn live(&mut self) -> &mut ConnectionSettings {
        self
    }
}

/// The flags, named as in etcdctl.
#[rustfmt::skip]
pub fn flags<S: HasConnection>() -> Vec<Flag<S>> {
    use Slot::{Bool, List, Text};
    const GROUP: &str = "A running member, for snapshot save, space and heal";
    let flag = Flag::<S>::new;
    vec![
        flag(GROUP, "endpoints", List(|s| &mut s.live().endpoints), "The member, as a URL or HOST:PORT. The latter uses TLS if a TLS flag is given.").repeatable(),
        flag(GROUP, "user", Text(|s| &mut s.live().user), "NAME:PASSWORD of a user with the role root, if auth is enabled."),
        flag(GROUP, "cacert", Text(|s| &mut s.live().cacert), "File with the CAs that sign the member's certificate."),
        flag(GROUP, "cert", Text(|s| &mut s.live().cert), "File with the client certificate."),
        flag(GROUP, "key", Text(|s| &mut s.live().key), "File with the certificate's key."),
        flag(GROUP, "insecure-skip-tls-verify", Bool(|s| &mut s.live().insecure_skip_tls_verify), "Do not verify the server's certificate. For tests only."),
    ]
}

/// The timeout for connecting, for logging in, and for each part of a snapshot.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the start of a snapshot. It may have to wait for the end of a defragmentation.
const SNAPSHOT_START_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the first call on a connection may take to show that the port is the wrong one.
const PROBE_MAX: Duration = Duration::from_secs(2);
/// The time between attempts while an endpoint is silent. All of them fit into [`PROBE_MAX`].
const HEDGE_DELAY: Duration = Duration::from_millis(400);

/// The state of a member's client port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    Closed,
    /// It accepts a connection, but the member does not answer: it refuses this client, or this is a proxy or a URL
    /// that several members share.
    Refusing,
    Serving,
}

/// A connection to a member with the user's token.
#[derive(Clone, Debug)]
pub struct Session {
    pub channel: Channel,
    token: Option<MetadataValue<Ascii>>,
}

impl Session {
    /// Returns a request with the user's token.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

impl ConnectionSettings {
    /// Saves the snapshot of the only endpoint. The file appears only when it is complete.
    pub fn save(&self, path: &Path) -> anyhow::Result<SavedSnapshot> {
        forebay_utl::files::must_not_be_a_members(path)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let [endpoint] = &self.addresses()?[..] else {
                anyhow::bail!("snapshot must be requested to one selected node, not {}", self.endpoints.join(","))
            };
            let session = self.open(endpoint).await?;
            snapshot::warn_without_leader(session.channel.clone(), session.request(()).into_parts().0).await;
            let mut client = MaintenanceClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
            let mut pieces =
                tokio::time::timeout(SNAPSHOT_START_TIMEOUT, client.snapshot(session.request(SnapshotRequest {})))
                    .await
                    .with_context(|| format!("{endpoint} does not answer"))?
                    .with_context(|| format!("snapshot of {}", self.endpoints.join(",")))?
                    .into_inner();
            // A Forebay member sends the head of its response before it waits.
            let mut limit = SNAPSHOT_START_TIMEOUT;
            let next = async || {
                let piece = tokio::time::timeout(std::mem::replace(&mut limit, TIMEOUT), pieces.message()).await;
                anyhow::Ok(
                    piece.context("timed out waiting for snapshot data from the member; it may be defragmenting")??,
                )
            };
            Ok(snapshot::save(path, next, |_, _| {}).await?)
        })
    }

    /// Logs in at one endpoint after the other, until `call` succeeds in time. Returns that session and the result.
    pub async fn first<T>(&self, call: impl AsyncFn(&Session) -> anyhow::Result<T>) -> anyhow::Result<(Session, T)> {
        // The last endpoint may be the stopped member, whose error would hide a wrong password.
        let mut errors = Vec::new();
        for endpoint in self.addresses()? {
            let attempt = async {
                let session = self.open(&endpoint).await?;
                let answered = tokio::time::timeout(TIMEOUT, call(&session)).await;
                let answer = answered.with_context(|| format!("{endpoint} does not answer"))??;
                anyhow::Ok((session, answer))
            };
            match attempt.await {
                Ok(answered) => return Ok(answered),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        errors.dedup();
        anyhow::ensure!(!errors.is_empty(), "--endpoints names no member");
        anyhow::bail!(errors.join("; "))
    }

    /// Finds out what is behind a client URL of a member.
    pub async fn probe(&self, url: &str, member_id: u64) -> PortState {
        let addresses = Address::list(url);
        let Ok([endpoint]) = addresses.as_deref() else { return PortState::Closed };
        match self.connect_to_api(endpoint).await {
            Ok((_, answered_by)) if answered_by.is_none_or(|id| id == member_id) => PortState::Serving,
            _ if self.connect(endpoint).await.is_ok() => PortState::Refusing,
            _ => PortState::Closed,
        }
    }

    /// Parses the endpoints. As in etcdctl, one without a scheme uses TLS if a TLS flag is given.
    fn addresses(&self) -> anyhow::Result<Vec<Address>> {
        let has_files = [&self.cacert, &self.cert, &self.key].iter().any(|file| !file.is_empty());
        let uses_tls = has_files || self.insecure_skip_tls_verify;
        let url = |text| forebay_ctl::go::with_scheme(text, uses_tls);
        let given = self.endpoints.iter().flat_map(|list| list.split(',')).map(str::trim);
        let urls: Vec<String> = given.filter(|text| !text.is_empty()).map(url).collect();
        Ok(Address::list(&urls.join(","))?)
    }

    async fn open(&self, endpoint: &Address) -> anyhow::Result<Session> {
        let (channel, _) = connect_hedged(HEDGE_DELAY, || self.connect_to_api(endpoint)).await?;
        let token = if let Some((name, password)) = self.user.split_once(':') {
            let ask = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
            let answer = tokio::time::timeout(TIMEOUT, AuthClient::new(channel.clone()).authenticate(ask)).await;
            match answer.context("authenticate: no answer")? {
                Err(status) if forebay_proto::Error::AuthNotEnabled.matches(&status) => None,
                answer => Some(MetadataValue::try_from(answer?.into_inner().token)?),
            }
        } else {
            ensure!(self.user.is_empty(), "--user: write NAME:PASSWORD");
            None
        };
        Ok(Session { channel, token })
    }

    /// Connects, and fails if a call shows that the server speaks no gRPC or refuses this client. A busy member is not
    /// waited for. Also returns the ID of the member, if it has answered.
    async fn connect_to_api(&self, endpoint: &Address) -> anyhow::Result<(Channel, Option<u64>)> {
        let channel = self.connect(endpoint).await?;
        let mut client = MaintenanceClient::new(channel.clone());
        let cause = match tokio::time::timeout(PROBE_MAX, client.status(StatusRequest {})).await {
            Ok(Err(status)) => grpc_client::why_unusable(status),
            Ok(Ok(status)) => return Ok((channel, status.into_inner().header.map(|header| header.member_id))),
            Err(_) => None,
        };
        let Some(cause) = cause else { return Ok((channel, None)) };
        anyhow::bail!(
            "{endpoint} does not answer a call ({cause}); check that it is a client port and not a peer port, and \
             whether it needs https:// or a valid --cert"
        )
    }

    async fn connect(&self, endpoint: &Address) -> anyhow::Result<Channel> {
        let connected = grpc_client::connect(self.connector(endpoint)?, endpoint, None, TIMEOUT).await;
        connected.with_context(|| format!("cannot connect to {endpoint}"))
    }

    fn connector(&self, endpoint: &Address) -> anyhow::Result<Arc<dyn Connector>> {
        if endpoint.scheme == http::uri::Scheme::HTTP {
            return Ok(Arc::new(PlainConnector));
        }
        anyhow::ensure!(self.cert.is_empty() == self.key.is_empty(), "--cert and --key must be given together");
        let given = !self.cert.is_empty();
        let identity = given.then(|| KeyPair { certificate: (&self.cert).into(), key: (&self.key).into() });
        let options = tls::client_options(&self.cacert, self.insecure_skip_tls_verify, identity, "h2");
        let connector = forebay_edge::tls::Connector::new(options).context("cannot set up TLS")?;
        Ok(Arc::new(TlsConnector(connector)))
    }
}

/// Returns true if something listens at a peer URL. A connection without TLS shows that, and needs no certificate.
pub async fn accepts_connections(url: &str) -> bool {
    // `https` becomes `http`, and `unixs` becomes `unix`.
    let addresses = Address::list(&url.replacen("s://", "://", 1));
    let Ok([address]) = addresses.as_deref() else { return false };
    let opening = upstream::connect(Arc::new(PlainConnector), address.clone());
    matches!(tokio::time::timeout(PROBE_MAX, opening).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::utl::arguments;

    #[test]
    fn a_tls_flag_selects_tls_for_endpoints_without_a_scheme() {
        let schemes = |flag: &str| {
            let mut settings = ConnectionSettings::default();
            let words = ["--endpoints=a:1,http://b:1,https://c:1".to_owned(), flag.to_owned()];
            arguments::read(&flags(), &mut settings, &words).expect("the flags are known");
            let addresses = settings.addresses().expect("the addresses are valid");
            addresses.iter().map(|address| address.scheme.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(schemes("--user=root:secret"), ["http", "http", "https"]);
        for flag in ["--cacert=ca.crt", "--cert=client.crt", "--key=client.key", "--insecure-skip-tls-verify"] {
            assert_eq!(schemes(flag), ["https", "http", "https"], "{flag}");
        }
    }

    #[tokio::test]
    async fn a_peer_port_with_tls_is_found_without_a_certificate() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        assert!(accepts_connections(&format!("https://{}", listener.local_addr().expect("an address"))).await);
    }

    #[test]
    fn a_certificate_without_a_key_is_refused_and_so_is_a_key_alone() {
        let endpoints = Address::list("https://127.0.0.1:2379").expect("the address is valid");
        for flag in ["--cert=client.crt", "--key=client.key"] {
            let mut settings = ConnectionSettings::default();
            arguments::read(&flags(), &mut settings, &[flag.to_owned()]).expect("the flag is known");
            let Err(error) = settings.connector(&endpoints[0]) else { panic!("{flag} alone was accepted") };
            assert_eq!(error.to_string(), "--cert and --key must be given together", "{flag}");
        }
    }
}
