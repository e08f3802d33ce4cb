//! The flags with which a node manages its own membership.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use balsa_node::config::ListenAddress;

use super::args::FlagError;
use super::parse;
use super::table::*;
use super::values::{Url, Values};

/// The port of etcd's default peer URL.
const PEER_PORT: u16 = 2380;

/// Rejects `--join`, `--bootstrap-member`, `--instance-id` or `--relocate` if a flag that it
/// depends on is missing.
pub(crate) fn check(values: &Values) -> Result<(), FlagError> {
    let joins = !values.get(JOIN).urls()?.is_empty();
    let relocated = parse::members(values.get(RELOCATE))?;

    let fail = |text: &str| Err(FlagError::Invalid(text.to_owned()));
    if joins && !values.is_given(NAME) {
        return fail(
            "--join needs --name: a joining node replaces any member with the same name, so each \
             node needs a name of its own",
        );
    }
    if !joins && values.is_given(BOOTSTRAP_MEMBER) {
        return fail("--bootstrap-member needs --join, with the peer URLs of all nodes");
    }
    if !joins && values.is_given(INSTANCE_ID) {
        return fail("--instance-id needs --join");
    }
    if !relocated.is_empty() && !relocated.iter().any(|member| member.name == values.text(NAME)) {
        return fail("--relocate must include the member given by --name");
    }
    Ok(())
}

/// Chooses values for the peer URL flags that are not set, on a node with `--join` or `--relocate`.
/// Other machines could not reach etcd's default, `localhost`.
///
/// The node advertises the first of these that is available: its own URLs in `--relocate`, the
/// address on which it listens, or the local address from which it reaches the other members.
pub(crate) fn default_peer_urls(values: &Values) -> Result<Vec<(Flag, String)>, FlagError> {
    const ADVERTISE: Flag = INITIAL_ADVERTISE_PEER_URLS;
    const LISTEN: Flag = LISTEN_PEER_URLS;

    let relocated = parse::members(values.get(RELOCATE))?;
    let relocated = relocated.iter().find(|member| member.name == values.text(NAME));
    if let Some(own) = relocated.filter(|_| !values.is_given(ADVERTISE)) {
        return Ok(vec![(ADVERTISE, own.peer_urls.join(","))]);
    }

    let seeds = values.get(JOIN).urls()?;
    let Some(first) = seeds.first() else { return Ok(Vec::new()) };
    let url = |is_tls, address| format!("{}://{address}", if is_tls { "https" } else { "http" });

    if values.is_given(ADVERTISE) {
        let advertised = values.get(ADVERTISE).urls()?;
        let can_bind = advertised.iter().all(|url| url.bind_address().is_ok());
        return match (values.is_given(LISTEN), can_bind) {
            (true, _) => Ok(Vec::new()),
            (false, true) => Ok(vec![(LISTEN, values.text(ADVERTISE).to_owned())]),
            (false, false) => Err(FlagError::Invalid(format!(
                "--join needs {LISTEN} if {ADVERTISE} has a host name"
            ))),
        };
    }

    let local_ip = || {
        seeds.iter().find_map(|seed| local_ip_towards(seed.host())).ok_or_else(|| {
            FlagError::Unavailable(format!("no host of --join is reachable yet: set {ADVERTISE}"))
        })
    };
    if !values.is_given(LISTEN) {
        let own = url(first.is_tls, SocketAddr::new(local_ip()?, PEER_PORT));
        return Ok(vec![(ADVERTISE, own.clone()), (LISTEN, own)]);
    }

    let advertise = |listen: &Url| match listen.bind_address() {
        Ok(ListenAddress::Tcp(any)) if any.ip().is_unspecified() => {
            Ok(url(listen.is_tls, SocketAddr::new(local_ip()?, any.port())))
        }
        _ => Ok(listen.to_string()),
    };
    let urls: Result<Vec<_>, FlagError> =
        values.get(LISTEN).urls()?.iter().map(advertise).collect();
    Ok(vec![(ADVERTISE, urls?.join(","))])
}

/// The source address of the route to a host. Connecting a UDP socket sends nothing.
pub(crate) fn local_ip_towards(host: &str) -> Option<IpAddr> {
    (host, PEER_PORT).to_socket_addrs().ok()?.find_map(|remote| {
        let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(flags: &[(&'static str, &str)]) -> Values {
        Values::new(flags.iter().map(|(flag, value)| (*flag, (*value).to_owned())).collect())
    }

    #[test]
    fn a_joining_node_finds_its_own_address() {
        let advertise = "initial-advertise-peer-urls";
        let listen = "listen-peer-urls";
        let join = ("join", "https://127.0.0.1:7");
        let own = "https://127.0.0.1:2380";
        for (flags, expected) in [
            (vec![], vec![]),
            (vec![join], vec![(advertise, own), (listen, own)]),
            (vec![join, (listen, "http://0.0.0.0:9")], vec![(advertise, "http://127.0.0.1:9")]),
            (vec![join, (listen, "http://10.0.0.4:9")], vec![(advertise, "http://10.0.0.4:9")]),
            (vec![join, (advertise, "http://10.0.0.4:9")], vec![(listen, "http://10.0.0.4:9")]),
            (
                vec![("relocate", "default=http://a:1,b=http://b:1")],
                vec![(advertise, "http://a:1")],
            ),
        ] {
            let found = default_peer_urls(&values(&flags)).unwrap();
            let found: Vec<_> = found.iter().map(|(flag, url)| (flag.name, url.as_str())).collect();
            assert_eq!(found, expected, "{flags:?}");
        }
    }

    #[test]
    fn incomplete_flags_are_rejected() {
        for (flag, error) in [
            (("join", "http://a:1"), "needs --name"),
            (("bootstrap-member", "a"), "needs --join"),
            (("instance-id", "a"), "needs --join"),
            (("relocate", "a=http://a:1"), "given by --name"),
            (("relocate", "http://a:1"), "name=url"),
        ] {
            let found = check(&values(&[flag])).unwrap_err().to_string();
            assert!(found.contains(error), "{found}");
        }
    }
}
