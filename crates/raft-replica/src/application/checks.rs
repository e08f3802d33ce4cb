//! Rejects the settings with which a [`ReplicatedNode`](super::ReplicatedNode) would start, and
//! then hang or fail. This happens before the data directory is touched.

use std::net::SocketAddr;

use balsa_raft_core::{Incarnation, NodeId};
use balsa_raft_driver::request::MAX_COMMAND_BYTES;
use balsa_raft_net::PeerAddress;

use crate::error::ConfigError;
use crate::settings::Settings;

/// Checks the settings as the user has given them.
pub fn check_settings(settings: &Settings) -> Result<(), ConfigError> {
    check_limits(settings).and_then(|()| check_addresses(settings)).map_err(ConfigError::Invalid)
}

/// Checks that other members can reach a member at this URL. `requires_tls` says whether they use
/// TLS.
pub fn check_peer_url(url: &str, requires_tls: bool) -> Result<(), String> {
    let address: PeerAddress = url.parse().map_err(|error| format!("{error}"))?;
    if requires_tls && !address.is_tls() {
        return Err(format!(
            "with `Builder::peer_tls`, members accept only TLS, so {url} cannot be reached: write \
             https://{address}"
        ));
    }

    match address.to_string().parse::<SocketAddr>() {
        Ok(socket) if socket.ip().is_unspecified() || socket.port() == 0 => Err(format!(
            "other members cannot connect to {url}: name the host and the port at which they reach \
             the node, and give the address to listen on to `Builder::listen_peer`"
        )),
        _ => Ok(()),
    }
}

/// Whether the peer port rejects plaintext. With [`listen_peer_with`](crate::Builder::listen_peer_with),
/// the cluster may be migrating to TLS.
pub fn requires_tls(settings: &Settings) -> bool {
    let grpc = &settings.transport.grpc;
    settings.transport.custom.is_none()
        && grpc.tls.is_some()
        && grpc.listen.iter().all(|(_, encryption)| encryption.is_none())
}

fn check_limits(settings: &Settings) -> Result<(), String> {
    settings
        .raft_config(NodeId(1), Incarnation(0))
        .validate()
        .map_err(|error| error.to_string())?;

    if settings.request_timeout.is_zero() {
        return Err("`Builder::request_timeout` must not be 0".to_owned());
    }
    if !(1..=MAX_COMMAND_BYTES).contains(&settings.max_command_bytes) {
        return Err(format!("`Builder::max_command_bytes` must be from 1 to {MAX_COMMAND_BYTES}"));
    }
    if !settings.threads.is_complete() {
        return Err("`Builder::threads` must have each worker exactly once".to_owned());
    }
    Ok(())
}

fn check_addresses(settings: &Settings) -> Result<(), String> {
    let members = settings.initial_members.iter().chain(&settings.relocated);
    let urls = members.flat_map(|member| &member.peer_urls);
    for url in urls.chain(&settings.advertised).chain(settings.join_urls()) {
        check_peer_url(url, requires_tls(settings))?;
    }

    let has_address = !settings.advertised.is_empty();
    let knows_members = !settings.initial_members.is_empty() || !settings.join_urls().is_empty();
    if has_address && settings.name.is_empty() {
        return Err("`Builder::name` must not be empty".to_owned());
    }
    if has_address && !knows_members && settings.backup.is_some() {
        let why = "with `Builder::restore`, each node would become a separate cluster: name the \
                   members of the new cluster with `Builder::initial_members`, or use \
                   `Builder::join` and `Builder::bootstrap_member`";
        return Err(why.to_owned());
    }
    Ok(())
}
