//! Builds gateways for tests, and reads their metrics.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Api, Service};
use forebay_gateway::{
    Config, Gateway, Metrics, PoolConfig, Upstream,
    upstream::{Address, Connector, PlainConnector, Pool},
};
use prometheus::Registry;
use tokio::time::timeout;

/// Builds a gateway in front of a service in this process.
pub(crate) fn local_gateway(config: &Config, upstream: impl Service) -> (Gateway, Registry) {
    let registry = Registry::new();
    let gateway = Gateway::new(config, Upstream::Local(Api::new(upstream)), Metrics::new(&registry).unwrap());
    (gateway, registry)
}

/// Builds a gateway with this many connections to each of the comma-separated endpoints. Does not wait for them.
pub(crate) fn remote_gateway(
    config: &Config,
    endpoints: &str,
    connections: usize,
    connector: Arc<dyn Connector>,
) -> (Gateway, Pool, Registry) {
    let registry = Registry::new();
    let metrics = Metrics::new(&registry).unwrap();
    let addresses = Address::list(endpoints).unwrap();
    let pool_config = PoolConfig { connections, ..PoolConfig::default() };
    let pool = Pool::connect(config.id, config.max_message_bytes, pool_config, addresses, connector, metrics.clone());
    (Gateway::new(config, Upstream::Remote(pool.clone()), metrics), pool, registry)
}

/// Like [`remote_gateway`], over TCP and with the default number of connections.
pub(crate) fn tcp_gateway(config: &Config, endpoints: &str) -> (Gateway, Pool, Registry) {
    remote_gateway(config, endpoints, PoolConfig::default().connections, Arc::new(PlainConnector))
}

/// Like [`tcp_gateway`], but waits until it has connected.
pub(crate) async fn connected_gateway(config: &Config, endpoints: &str) -> Gateway {
    let (gateway, pool, _) = tcp_gateway(config, endpoints);
    timeout(Duration::from_secs(10), pool.ready()).await.expect("the gateway connects");
    gateway
}

/// Returns the sum of a metric over all series with this label value, or over all series if `label` is empty.
pub(crate) fn metric_sum(registry: &Registry, name: &str, label: &str) -> f64 {
    let families = registry.gather();
    let metrics = families.iter().filter(|family| family.name() == name).flat_map(|family| family.get_metric());
    let matching =
        metrics.filter(|metric| label.is_empty() || metric.get_label().iter().any(|own| own.value() == label));
    matching.map(|metric| metric.get_counter().get_value() + metric.get_gauge().get_value()).sum()
}
