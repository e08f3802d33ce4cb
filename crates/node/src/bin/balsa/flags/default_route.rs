//! The advertised URLs of a member that listens on `0.0.0.0` and would advertise `localhost`.
//!
//! etcd then advertises the address of the machine's default route, even if the flag spells out the
//! default. Clients that take their endpoints from the member list, such as Patroni, depend on it.

use std::net::SocketAddr;

use super::args::FlagError;
use super::join::local_ip_towards;
use super::table::*;
use super::values::Values;

/// Addresses that are reserved for documentation, so that only a default route leads to them.
const UNASSIGNED: [&str; 2] = ["203.0.113.1", "2001:db8::1"];

/// The flags to replace, with their new values. There are none without a default route.
pub(crate) fn advertised_urls(values: &Values) -> Result<Vec<(Flag, String)>, FlagError> {
    let mut ports = vec![(ADVERTISE_CLIENT_URLS, LISTEN_CLIENT_URLS)];
    if !is_known_as_localhost(values) {
        ports.push((INITIAL_ADVERTISE_PEER_URLS, LISTEN_PEER_URLS));
    }

    let mut replaced = Vec::new();
    for (advertise, listen) in ports {
        if values.text(advertise) == advertise.default
            && let Some(url) = values.get(listen).urls()?.first()
            && url.host() == "0.0.0.0"
            && let Some(port) = url.port()
            && let Some(ip) = UNASSIGNED.into_iter().find_map(local_ip_towards)
        {
            let scheme = if url.is_tls { "https" } else { "http" };
            replaced.push((advertise, format!("{scheme}://{}", SocketAddr::new(ip, port))));
        }
    }

    Ok(replaced)
}

/// Whether a list of members has the default peer URL, so that replacing it would fail the start.
/// Without a name, the default of `--initial-cluster` has it.
fn is_known_as_localhost(values: &Values) -> bool {
    let lists = [INITIAL_CLUSTER, JOIN, RELOCATE];
    lists.into_iter().any(|list| values.text(list).contains(INITIAL_ADVERTISE_PEER_URLS.default))
        || !(values.is_given(NAME) || values.is_given(INITIAL_CLUSTER))
}
