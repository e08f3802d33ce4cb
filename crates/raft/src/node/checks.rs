//! Validates the settings of a [`ReplicatedNode`](super::ReplicatedNode) before the data directory
//! is touched. With invalid settings, the node would otherwise start and only later hang or fail.

use std::net::SocketAddr;

use balsa_raft_core::{Incarnation, NodeId};
use balsa_raft_driver::request::MAX_COMMAND_BYTES;
use balsa_raft_net::PeerAddress;

use balsa_raft_runtime::ConfigError;
use balsa_raft_runtime::Settings;

use super::builder::MachineConfig;

/// Checks the limits and the addresses that the user has configured.
pub(crate) fn check_settings(
    settings: &Settings,
    config: &MachineConfig,
) -> Result<(), ConfigError> {
    let checked = check_limits(settings, config).and_then(|()| check_addresses(settings, config));
    checked.map_err(ConfigError::Invalid)
}

/// Checks that other members can reach a member at this URL. `requires_tls` says whether they use
/// TLS.
pub(crate) fn check_peer_url(url: &str, requires_tls: bool) -> Result<(), String> {
    let address: PeerAddress = url.parse().map_err(|error| format!("{error}"))?;
    if requires_tls && !address.is_tls() {
        return Err(format!(
            "with certificates, members accept only TLS, so {url} cannot be reached: write \
             https://{address}"
        ));
    }

    match address.to_string().parse::<SocketAddr>() {
        Ok(socket) if socket.ip().is_unspecified() || socket.port() == 0 => Err(format!(
            "other members cannot connect to {url}: name the host and the port at which they reach \
             the node, and give the address to listen on to `NetworkConfig::listen`"
        )),
        _ => Ok(()),
    }
}

fn check_limits(settings: &Settings, config: &MachineConfig) -> Result<(), String> {
    settings
        .raft_config(NodeId(1), Incarnation(0))
        .validate()
        .map_err(|error| error.to_string())?;

    if settings.request_timeout.is_zero() {
        return Err("`Builder::request_timeout` must not be 0".to_owned());
    }
    if !(1..=MAX_COMMAND_BYTES).contains(&config.max_command_bytes) {
        return Err(format!("`Builder::max_command_bytes` must be from 1 to {MAX_COMMAND_BYTES}"));
    }
    Ok(())
}

fn check_addresses(settings: &Settings, config: &MachineConfig) -> Result<(), String> {
    let members = settings.cluster.initial_members.iter().chain(&settings.cluster.relocate);
    let urls = members.flat_map(|member| &member.peer_urls);
    for url in urls.chain(&settings.cluster.addresses).chain(&settings.cluster.join) {
        check_peer_url(url, settings.network.requires_tls())?;
    }

    let has_address = !settings.cluster.addresses.is_empty();
    let knows_members =
        !settings.cluster.initial_members.is_empty() || !settings.cluster.join.is_empty();
    let has_transport = cfg!(feature = "grpc") || settings.network.transport.is_some();
    if (has_address || knows_members) && !has_transport {
        return Err("a cluster needs the feature `grpc`, or `NetworkConfig::transport`".to_owned());
    }
    if has_address && settings.name.is_empty() {
        return Err("`Builder::name` must not be empty".to_owned());
    }
    if has_address && !knows_members && config.backup.is_some() {
        let why = "with `Builder::restore_from`, each node would become a separate cluster: name the \
                   members of the new cluster with `Builder::initial_members`, or use \
                   `Builder::join` and `ClusterConfig::bootstrap_member`";
        return Err(why.to_owned());
    }
    Ok(())
}
