//! The gateway itself: its API, its upstream and its background tasks.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use forebay_edge::Api;
use futures::future::{BoxFuture, OptionFuture};
use tokio_util::sync::CancellationToken;

use crate::{
    admission::{Admission, PolicyFile},
    config::{Config, EndpointSync},
    endpoint_sync,
    gateway_id::GatewayId,
    layers::DrainSwitch,
    metrics::Metrics,
    own_calls::{gateway_client::GatewayClient, status_poll},
    registration::{ClientUrls, Registrar},
    stack,
    upstream::Upstream,
};

/// A gateway in front of an upstream.
#[derive(Clone)]
pub struct Gateway {
    api: Api,
    upstream: Upstream,
    draining: DrainSwitch,
    admission: Admission,
    gateway_client: Arc<GatewayClient>,
    registrar: Option<Arc<Registrar>>,
    endpoint_sync: Option<EndpointSync>,
    id: GatewayId,
    /// Ends the tasks that write the gateway's own keys, so that these stay deleted after a stop.
    leaving: CancellationToken,
}

impl Gateway {
    /// Builds a gateway. A remote upstream must have been connected with the same `config`, because both need the same
    /// gateway ID.
    pub fn new(config: &Config, upstream: Upstream, metrics: Metrics) -> Gateway {
        Gateway::with_root(config, upstream, None, metrics)
    }

    /// Like [`Gateway::new`]. `root` is the API of a member in this process that gives every call the role root. The
    /// gateway uses it for its quotas and shared rates, in place of [`Config::user`].
    pub fn with_root(config: &Config, upstream: Upstream, root: Option<Api>, metrics: Metrics) -> Gateway {
        let draining = DrainSwitch::new(metrics.clone());
        let admission = Admission::new(config.admission.clone(), metrics.admission.clone());
        let client_urls = ClientUrls::new(ArcSwap::from_pointee(config.advertise_client_urls.clone()));
        let api = stack::build(config, upstream.clone(), &admission, metrics, draining.clone(), &client_urls);
        let operator_client = Arc::new(GatewayClient::new(upstream.clone(), config.user.clone()));
        let gateway_client = match root {
            Some(root) => Arc::new(GatewayClient::new(Upstream::Local(root), None)),
            None => Arc::clone(&operator_client),
        };
        admission.set_clients(Arc::clone(&gateway_client), operator_client);
        let registrar = config.registration.clone();
        // The member list shows the registered gateways only if it hides the members.
        let client_urls = if config.hides_member_urls { client_urls } else { ClientUrls::default() };
        let registrar =
            registrar.map(|registration| Arc::new(Registrar::new(registration, gateway_client.clone(), client_urls)));
        Gateway {
            api,
            upstream,
            draining,
            admission,
            gateway_client,
            registrar,
            endpoint_sync: config.endpoint_sync,
            id: config.id,
            leaving: CancellationToken::new(),
        }
    }

    /// Returns the API for the listeners to serve.
    pub fn api(&self) -> Api {
        self.api.clone()
    }

    /// Returns the upstream to which calls are forwarded.
    pub fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Returns the handle of admission, which limits requests.
    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Runs the background tasks of the gateway until the future is dropped.
    ///
    /// They reload the policy file, announce quotas to the upstream, divide shared limits with other gateways, ask for
    /// the upstream's status, register the gateway, and follow the member list.
    pub fn run(&self, file: Option<PolicyFile>) -> BoxFuture<'_, ()> {
        Box::pin(self.run_tasks(file))
    }

    async fn run_tasks(&self, file: Option<PolicyFile>) {
        let (admission, gateway_client) = (&self.admission, &*self.gateway_client);
        let (announce_quotas, share_limits) = (
            admission.announce_quotas(gateway_client, &self.upstream, file.is_some()),
            admission.share_limits(gateway_client, self.id),
        );
        tokio::join!(
            admission.run(file),
            announce_quotas,
            self.leaving.run_until_cancelled(share_limits),
            status_poll::run(&self.upstream, gateway_client),
            self.leaving.run_until_cancelled(self.register()),
            self.follow_members()
        );
    }

    /// Replaces the endpoints with those in the member list, as etcd's clients do.
    async fn follow_members(&self) {
        if let (Some(sync), Upstream::Remote(pool)) = (self.endpoint_sync, &self.upstream) {
            endpoint_sync::run(sync, pool, &self.gateway_client).await;
        }
    }

    async fn register(&self) {
        if let Some(registrar) = &self.registrar {
            registrar.run().await;
        }
    }

    /// Ends streams, refuses new ones, and lets unary calls finish for at most `grace`. Returns whether all calls
    /// ended.
    ///
    /// The listener sends GOAWAY to the clients' connections.
    pub async fn drain(&self, grace: Duration) -> bool {
        self.leaving.cancel();
        // Other gateways drop this one from their member lists before its clients reconnect.
        let unregister = OptionFuture::from(self.registrar.as_deref().map(Registrar::end));
        tokio::join!(unregister, self.admission.give_up_shares(&self.gateway_client, self.id));
        self.admission.end_taps();
        self.draining.drain(grace).await
    }
}
