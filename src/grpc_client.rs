//! Opens a gRPC connection for the commands that query a member or a gateway, and finds out whether it can be used.

use std::{error::Error as _, sync::Arc, time::Duration};

use forebay_gateway::upstream::{self, Address, Connector};
use forebay_proto::http_error;
use hyper_util::rt::TokioIo;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint, Error},
};

pub(crate) async fn connect(
    connector: Arc<dyn Connector>,
    address: &Address,
    timeout: Duration,
) -> Result<Channel, Error> {
    // The connector decides where to connect. The URI is used only as the requests' authority.
    let authority = Endpoint::from_shared(format!("http://{}", address.authority))?;
    let address = address.clone();
    let connect = tower::service_fn(move |_: http::Uri| {
        let connected = upstream::connect(Arc::clone(&connector), address.clone());
        async move { connected.await.map(TokioIo::new) }
    });
    authority.connect_timeout(timeout).connect_with_connector(connect).await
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
