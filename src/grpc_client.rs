//! Opens a gRPC connection for the commands that query a member or a gateway, and finds out whether it can be used.

use std::{error::Error as _, net::SocketAddr, sync::Arc, time::Duration};

use forebay_gateway::upstream::{self, Address, Connector};
use forebay_proto::http_error;
use hyper_util::rt::TokioIo;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint, Error},
};

/// A call fails if the server is silent for this time, and then does not answer a ping in the same time. That tells a
/// frozen member from a busy one. etcdctl pings as often, so servers allow it.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Connects to one of the IP addresses in `found`. If that is `None`, each connection resolves the name.
pub(crate) async fn connect(
    connector: Arc<dyn Connector>,
    address: &Address,
    found: Option<Vec<SocketAddr>>,
    timeout: Duration,
) -> Result<Channel, Error> {
    // The connector decides where and how to connect. With https in the first URI, tonic would add TLS of its own.
    let origin = Endpoint::from_shared(format!("{}://{}", address.scheme, address.authority))?.uri().clone();
    let endpoint = Endpoint::from_shared(format!("http://{}", address.authority))?.origin(origin);
    let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_INTERVAL);
    let address = address.clone();
    let connect = tower::service_fn(move |_: http::Uri| {
        let (connector, address, found) = (Arc::clone(&connector), address.clone(), found.clone());
        async move {
            match found {
                Some(found) => Ok(TokioIo::new(connector.open(&address, found).await?.io)),
                None => upstream::connect(connector, address).await.map(TokioIo::new),
            }
        }
    });
    endpoint.connect_timeout(timeout).connect_with_connector(connect).await
}

/// Returns the cause if a call has failed because the server speaks no gRPC, or refuses this client's connection.
pub(crate) fn why_unusable(status: Status) -> Option<String> {
    match http_error::status_in(status.message()) {
        // A load balancer may reach a member the next time.
        Some(http_status) if http_error::code(http_status) == Code::Unavailable => None,
        Some(http_status) => Some(http::StatusCode::from_u16(http_status).ok()?.to_string()),
        None => status.source().is_some().then(|| anyhow::Error::new(status).root_cause().to_string()),
    }
}
