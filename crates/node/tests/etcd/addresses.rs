//! Tests of the addresses that members listen on, advertise and dial from, with Balsa and with etcd.
//! Each runs in a new network namespace, where all ports are free.

use std::net::Ipv4Addr;

use balsa_testkit::client::{Connection, http_get};
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, namespaces};

use crate::configurations::put;
use crate::programs::{QUICK, servers};
use crate::tls::gets_response;

const DIAL_FROM_ADVERTISED: &str = "--feature-gates=SetMemberLocalAddr=true";

/// The port of an endpoint or a URL.
pub(crate) fn port_of(address: &str) -> u16 {
    address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("the address has a port")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ipv4_wildcard_address_accepts_both_families() {
    if namespaces::rerun_in_network_namespace(
        "addresses::the_ipv4_wildcard_address_accepts_both_families",
    ) {
        return;
    }
    // With this setting, a socket for IPv6 accepts IPv4 only if it asks to.
    std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").expect("configure the namespace");
    for (program, peer_options) in servers().into_iter().zip(["--http2-prior-knowledge", ""]) {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        Ca::new(cluster.directory(), "ca");
        let client_port = port_of(&cluster.endpoints()[0]);
        for (kind, port) in [("client", client_port), ("peer", 2380), ("metrics", 2381)] {
            cluster.add_flags(0, &format!("--listen-{kind}-urls=http://0.0.0.0:{port}"));
        }
        cluster.start_all().await;
        for host in ["127.0.0.1", "[::1]"] {
            let mut client = Connection::new(&format!("{host}:{client_port}"));
            client.put(put(), STEP_TIMEOUT).await.expect("put");
            assert!(gets_response(&cluster, &format!("http://{host}:2380"), "", peer_options));
            std::net::TcpStream::connect(format!("{host}:2381")).expect("connect to metrics port");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listen_addresses_may_overlap_if_ports_are_reused() {
    if namespaces::rerun_in_network_namespace(
        "addresses::listen_addresses_may_overlap_if_ports_are_reused",
    ) {
        return;
    }
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        let client_port = port_of(&cluster.endpoints()[0]);
        let ports = [("client", client_port), ("peer", 2380), ("metrics", 2381)];
        for (kind, port) in ports {
            let urls = format!("http://0.0.0.0:{port},http://127.0.0.1:{port}");
            cluster.add_flags(0, &format!("--listen-{kind}-urls={urls}"));
        }
        cluster.add_flags(0, "--socket-reuse-port");
        cluster.start_all().await;

        for host in ["127.0.0.1", "127.0.0.2"] {
            for ((_, port), path) in ports.into_iter().zip(["/health", "/version", "/livez"]) {
                let address = format!("{host}:{port}");
                let page = http_get(&address, path, STEP_TIMEOUT).await;
                page.unwrap_or_else(|error| panic!("{program:?}, {address}: {error}"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_address_of_the_default_route_replaces_localhost() {
    if namespaces::rerun_in_network_namespace(
        "addresses::the_address_of_the_default_route_replaces_localhost",
    ) {
        return;
    }
    namespaces::add_default_route(Ipv4Addr::new(10, 0, 0, 7));
    let flags = "--listen-peer-urls=http://0.0.0.0:2390 \
        --advertise-client-urls=http://localhost:2379 \
        --initial-advertise-peer-urls=http://localhost:2380 \
        --initial-cluster=default=http://localhost:2380";
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        let port = port_of(&cluster.endpoints()[0]);
        cluster.add_flags(0, &format!("{flags} --listen-client-urls=http://0.0.0.0:{port}"));
        cluster.start_all().await;

        let mut client = cluster.connection(0);
        let member = cluster.until("the member has published its URLs", STEP_TIMEOUT, async |_| {
            let members = client.members(STEP_TIMEOUT).await;
            members
                .map(|mut members| members.pop().filter(|member| !member.client_ur_ls.is_empty()))
        });
        let member = member.await.expect("list the members");
        assert_eq!(member.client_ur_ls, [format!("http://10.0.0.7:{port}")], "{program:?}");
        assert_eq!(member.peer_ur_ls, ["http://10.0.0.7:2390"], "{program:?}");
    }
}

/// The members have different addresses on one host, and each certificate names only one of them.
/// The source address that the kernel chooses is wrong for at least one member.
#[tokio::test(flavor = "multi_thread")]
async fn members_can_dial_from_their_advertised_addresses() {
    if namespaces::rerun_in_network_namespace(
        "addresses::members_can_dial_from_their_advertised_addresses",
    ) {
        return;
    }
    let ips = [1, 2].map(|last| Ipv4Addr::new(10, 0, 0, last));
    ips.into_iter().for_each(namespaces::add_address);
    let urls = ips.map(|ip| format!("https://{ip}:2380"));
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 2, &[DIAL_FROM_ADVERTISED], &[]);
        let ca = cluster.use_mutual_tls();
        for (node, url) in urls.iter().enumerate() {
            ca.issue(&format!("node{node}"), &[&ips[node].to_string()]);
            let flags = format!(
                "--listen-peer-urls={url} --initial-advertise-peer-urls={url} \
                 --initial-cluster=n1={},n2={}",
                urls[0], urls[1]
            );
            cluster.add_flags(node, &flags);
        }
        cluster.start_all().await;

        let is_accepted = |from: usize, options: &str| {
            let options = format!("--http1.1 {options}");
            gets_response(&cluster, &urls[1 - from], &format!("node{from}"), &options)
        };
        for (from, ip) in ips.iter().enumerate() {
            assert!(is_accepted(from, &format!("--interface {ip}")), "{program:?}: from {ip}");
        }
        assert!(!(0..2).all(|from| is_accepted(from, "")), "{program:?} did not need the flag");
    }
}
