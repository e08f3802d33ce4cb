//! Chooses the advertised URLs of a member that listens on `0.0.0.0` and would otherwise advertise
//! `localhost`.
//!
//! Like etcd, such a member advertises the IP address of the machine's default route, even if the
//! flag is explicitly set to its default value. Clients that take their endpoints from the member
//! list, such as Patroni, depend on this.

use std::net::SocketAddr;

use super::args::FlagError;
use super::join::local_ip_towards;
use super::table::*;
use super::values::Values;

/// Destinations that are used to look up the default route. These addresses are reserved for
/// documentation, so a machine should have no more specific route to them.
const UNASSIGNED: [&str; 2] = ["203.0.113.1", "2001:db8::1"];

/// Builds new advertised URLs from the IP address of the default route. Returns each flag that must
/// change, together with its new URL. The list is empty if the machine has no default route.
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

/// Whether a list of members in the flags contains the default peer URL, `http://localhost:2380`.
///
/// If it does, the node must keep advertising that URL, or it would not find itself in the list.
/// With neither `--name` nor `--initial-cluster` set, the default list applies, and it contains the
/// URL.
fn is_known_as_localhost(values: &Values) -> bool {
    let lists = [INITIAL_CLUSTER, JOIN, RELOCATE];
    lists.into_iter().any(|list| values.text(list).contains(INITIAL_ADVERTISE_PEER_URLS.default))
        || !(values.is_given(NAME) || values.is_given(INITIAL_CLUSTER))
}
