//! Reads the gateway's configuration. `table` lists the flags, which fill `settings`. `validate` turns the settings
//! into a [`GatewayConfig`].

mod advertised;
mod config;
pub(super) mod ineffective;
mod kubeadm;
mod mirror;
pub mod proxy;
mod settings;
mod table;
mod tls;
mod validate;

use self::validate::validate;
pub use self::{
    config::GatewayConfig,
    settings::{GatewaySettings, STREAMS_MAX},
    table::flags,
    tls::{GatewayTls, UpstreamTls},
};
use super::{
    Environment, Failure, FailureKind, Invocation, Notice, Problem, ValidConfig,
    layered::{self, LayeredSettings, Origin, Sources},
    table::Flag,
};
use crate::logging::Level;

const SOURCES: Sources<'static> = Sources {
    prefixes: &["FOREBAY_"],
    borrowed: &[
        ("endpoints", "ETCDCTL_ENDPOINTS"),
        ("dial-timeout", "ETCDCTL_DIAL_TIMEOUT"),
        ("keepalive-time", "ETCDCTL_KEEPALIVE_TIME"),
        ("keepalive-timeout", "ETCDCTL_KEEPALIVE_TIMEOUT"),
        ("cacert", "ETCDCTL_CACERT"),
        ("cert", "ETCDCTL_CERT"),
        ("key", "ETCDCTL_KEY"),
        ("insecure-skip-tls-verify", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY"),
    ],
    file_flag: "config-file",
    etcd_switches: None,
};

/// Reads the configuration. `args` are the arguments without the program and the command.
pub fn load(args: &[String], env: &Environment) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    let flags = flags();
    let LayeredSettings { mut settings, mut origins, given, mut notices } = layered::load(&flags, &SOURCES, args, env)?;
    if given.help {
        return Ok(Invocation::Help);
    }
    if !settings.from_kubeadm.is_empty() {
        let dir = settings.from_kubeadm.clone();
        match kubeadm::complete(&dir, &flags, &mut settings, &mut origins) {
            Ok(warnings) => notices.extend(warnings),
            Err(error) => {
                let problems = vec![Problem::new(error)];
                return Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid }));
            }
        }
    }
    finish(settings, &flags, &origins, notices)
}

/// Validates complete settings, or prints them.
fn finish(
    mut settings: GatewaySettings,
    flags: &[Flag<GatewaySettings>],
    origins: &[Origin],
    mut notices: Vec<Notice>,
) -> Result<Invocation<GatewayConfig>, Box<Failure>> {
    if settings.version {
        return Ok(Invocation::Version);
    }
    if settings.print_config {
        return Ok(Invocation::Print(layered::print(flags, &mut settings, origins)));
    }
    notices.extend(settings.tls.notices(&settings.listen_client_urls));
    notices.extend(ineffective::notices(&settings));
    match validate(settings) {
        Ok(config) => {
            if config.hides_member_urls && config.advertise_client_urls.is_empty() {
                notices.push(Notice::new(
                    Level::Warn,
                    "clients that sync their endpoints from the member list may bypass this gateway: set \
                     --advertise-client-urls to the URLs where they reach it",
                ));
            }
            Ok(Invocation::Run(Box::new(ValidConfig { config, notices })))
        }
        Err(problems) => Err(Box::new(Failure { problems, notices, kind: FailureKind::Invalid })),
    }
}

#[cfg(test)]
mod tests;
