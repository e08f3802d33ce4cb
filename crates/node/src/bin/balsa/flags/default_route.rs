//! The advertised URLs of a member that listens on `0.0.0.0` and would advertise `localhost`.
//!
//! etcd then advertises the address of the machine's default route, even if the flag spells out the
//! default. Clients that take their endpoints from the member list, such as Patroni, depend on it.

use std::net::SocketAddr;

use super::args::FlagError;
use super::join::local_ip_towards;
use super::values::Values;

const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// Addresses that are reserved for documentation, so that only a default route leads to them.
const UNASSIGNED: [&str; 2] = ["203.0.113.1", "2001:db8::1"];

/// The flags to replace, with their new values. There are none without a default route.
pub(crate) fn advertised_urls(values: &Values) -> Result<Vec<(&'static str, String)>, FlagError> {
    let mut ports = vec![("advertise-client-urls", DEFAULT_CLIENT_URL, "listen-client-urls")];
    if !is_known_as_localhost(values) {
        ports.push(("initial-advertise-peer-urls", DEFAULT_PEER_URL, "listen-peer-urls"));
    }

    let mut replaced = Vec::new();
    for (advertise, default, listen) in ports {
        if values.text(advertise) == default
            && let Some(url) = values.urls(listen)?.first()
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
    let lists = ["initial-cluster", "join", "relocate"];
    lists.into_iter().any(|list| values.text(list).contains(DEFAULT_PEER_URL))
        || !(values.is_given("name") || values.is_given("initial-cluster"))
}
