//! Tests of member discovery through SRV records, and of reverse lookups.
//!
//! The tests run in a network namespace, so that their name server can bind port 53. Each
//! process gets a mount namespace in which `/etc/resolv.conf` points to that server.

use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use balsa_testkit::process::certificates::SOURCE;
use balsa_testkit::process::discovery::{expect_one_cluster, expect_rejection, expect_stop_at};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, namespaces};
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use crate::addresses::port_of;
use crate::programs::LONG_TIMEOUTS;

/// The name server's domain. Its hosts resolve to the cluster's address, or to [`POD`].
const DOMAIN: &str = "balsa.test";
/// The address of the hosts in the domain whose first label is `pod`. Resolvers do not ask a name
/// server for the reverse names of a loopback address.
const POD: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// DNS record types.
const A: u16 = 1;
const PTR: u16 = 12;
const SRV: u16 = 33;
/// The name server responds with SERVFAIL for a name whose record has this port.
const FAILS: u16 = 0;

#[tokio::test(flavor = "multi_thread")]
async fn members_found_and_join_a_cluster_by_srv_records_and_restart_without_them() {
    if namespaces::rerun_in_network_namespace(
        "dns::members_found_and_join_a_cluster_by_srv_records_and_restart_without_them",
    ) {
        return;
    }
    let flags = ["--initial-cluster=", "--discovery-srv", DOMAIN, "--discovery-srv-name=x"];
    let mut cluster = Cluster::unstarted(3, &flags, &[]);
    let dns = NameServer::start(&cluster).await;
    (0..3).for_each(|node| dns.serve(&mut cluster, node));
    expect_rejection(&mut cluster, 0, "_etcd-server-x._tcp.balsa.test: no SRV records");
    (1..3).for_each(|node| dns.add("_etcd-server-x", node, peer_port(&cluster, node)));
    expect_rejection(&mut cluster, 0, "cannot find local etcd member");

    dns.add("_etcd-server-x", 0, peer_port(&cluster, 0));
    dns.add("_etcd-server-ssl-x", 0, FAILS);
    expect_rejection(&mut cluster, 0, "_etcd-server-ssl-x._tcp.balsa.test: ");
    dns.records.lock().expect("mutex poisoned").pop();
    cluster.start_all().await;
    expect_one_cluster(&mut cluster, 3).await;
    assert!(!cluster.log(0).contains("a flag is ignored"), "{}", cluster.log(0));

    let url = format!("http://n4.{DOMAIN}:{}", peer_port(&cluster, 3));
    // This is rejected until the leader is connected to all members.
    let added = cluster.until("a new learner", STEP_TIMEOUT, async |cluster| {
        cluster.connection(0).add_member(&url, true, STEP_TIMEOUT).await.map(Some)
    });
    added.await.expect("add member");
    dns.add("_etcd-server-x", 3, peer_port(&cluster, 3));
    let joined = cluster.join(&[0, 1, 2]);
    dns.serve(&mut cluster, joined);
    // A joining node asks any member, and exits if none of them has applied the change.
    let known = cluster.connection(0).members(STEP_TIMEOUT).await.expect("list members");
    assert_eq!(known.len(), 4);
    // The node is first started as an initial member by mistake, with no member up to reject it.
    (0..3).for_each(|node| cluster.kill_node(node));
    cluster.add_flags(joined, "--initial-cluster-state=new");
    expect_stop_at(&mut cluster, joined, "node opened").await;
    (0..3).for_each(|node| cluster.process(node).start().expect("start node"));
    cluster.ready(STEP_TIMEOUT).await.expect("all three nodes become ready");
    cluster.add_flags(joined, "--initial-cluster-state=existing");
    cluster.process(joined).start().expect("start node");
    expect_one_cluster(&mut cluster, 4).await;

    // The members still need to resolve the hosts.
    dns.records.lock().expect("mutex poisoned").clear();
    cluster.kill().expect("kill all nodes");
    cluster.spawn().expect("start nodes");
    expect_one_cluster(&mut cluster, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_finds_its_endpoints_by_srv_records() {
    if namespaces::rerun_in_network_namespace("dns::kvctl_finds_its_endpoints_by_srv_records") {
        return;
    }
    let cluster = Cluster::start(1, &[]).await;
    let dns = NameServer::start(&cluster).await;
    let kvctl = balsa_testkit::binaries::kvctl();
    let expect = |flags: &str, code: i32, text: &str| {
        let mut command = Command::new("unshare");
        command.envs(LONG_TIMEOUTS);
        command.args(dns.unshare_args(&kvctl)).args(["-d", DOMAIN, "put", "k", "v"]);
        let output = command.args(flags.split_whitespace()).output().expect("run unshare");
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(code) && printed.contains(text), "{flags}: {printed}");
    };
    expect("", 1, "dns lookup errors");
    let port = port_of(&cluster.endpoints()[0]);
    dns.add("_etcd-client", 0, port);
    expect("--endpoints=127.0.0.1:1", 0, "OK");
    expect("--discovery-srv-name=x", 1, "_etcd-client-x._tcp.balsa.test");
    let flags = format!("--insecure-discovery=false --endpoints=http://{}", cluster.endpoints()[0]);
    expect(
        &flags,
        0,
        &format!("ignoring discovered insecure endpoint \"http://n1.{DOMAIN}:{port}\""),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_mutual_tls_find_each_other_by_srv_records() {
    if namespaces::rerun_in_network_namespace(
        "dns::members_with_mutual_tls_find_each_other_by_srv_records",
    ) {
        return;
    }
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let dns = NameServer::start(&cluster).await;
    let ca = cluster.use_mutual_tls();
    for node in 0..3 {
        let host = format!("n{}.{DOMAIN}", node + 1);
        ca.issue(&format!("node{node}"), &[&host, SOURCE]);
        cluster.add_flags(node, &format!("--initial-cluster= --discovery-srv={DOMAIN}"));
        dns.add("_etcd-server-ssl", node, peer_port(&cluster, node));
        dns.serve(&mut cluster, node);
    }
    cluster.start_all().await;
    expect_one_cluster(&mut cluster, 3).await;
    let members = cluster.connection(0).members(STEP_TIMEOUT).await.expect("list members");
    assert!(
        members.iter().all(|member| member.peer_ur_ls[0].starts_with("https://n")),
        "{members:?}"
    );
}

/// A Kubernetes pod has one reverse name for each service that selects it.
#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_certificate_of_a_peer_may_match_any_reverse_name() {
    if namespaces::rerun_in_network_namespace(
        "dns::a_wildcard_certificate_of_a_peer_may_match_any_reverse_name",
    ) {
        return;
    }
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let dns = NameServer::start(&cluster).await;
    let ca = cluster.use_mutual_tls();
    namespaces::add_address(POD);
    let [a, b, c, d] = POD.octets();
    let reverse = format!("{d}.{c}.{b}.{a}.in-addr.arpa");
    for host in ["pod.first.balsa.test", "pod.Second.balsa.test", "pod.forged.test"] {
        dns.records.lock().expect("mutex poisoned").push((reverse.clone(), host.to_owned(), 1));
    }
    dns.serve(&mut cluster, 0);
    cluster.start_all().await;
    for (wildcard, is_accepted) in [
        ("*.first.balsa.test", true),
        ("*.second.balsa.test", true),
        ("*.third.balsa.test", false),
        // This name does not resolve back to the address.
        ("*.forged.test", false),
    ] {
        ca.issue("pod", &[wildcard]);
        let url = cluster.tls_peer_url(0);
        let source = format!("--interface {POD}");
        let found = crate::tls::gets_response(&cluster, &url, "pod", &source);
        assert_eq!(found, is_accepted, "{wildcard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorder_connects_although_each_lookup_takes_longer_than_the_dial_timeout() {
    if namespaces::rerun_in_network_namespace(
        "dns::a_recorder_connects_although_each_lookup_takes_longer_than_the_dial_timeout",
    ) {
        return;
    }
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    cluster.start_all().await;
    let dns = NameServer::start(&cluster).await;
    let _silent = UdpSocket::bind("127.0.0.53:53").await.expect("bind port 53");
    let servers =
        format!("nameserver 127.0.0.53\nnameserver {}\noptions timeout:3\n", cluster.ip());
    fs::write(&dns.resolv_conf, servers).expect("write file");

    let log = cluster.directory().join("recorder.log");
    let _recorder = tokio::process::Command::new("unshare")
        .args(dns.unshare_args(&balsa_testkit::binaries::kvctl()))
        .arg(format!("--endpoints=n1.{DOMAIN}:{}", port_of(&cluster.endpoints()[0])))
        .args(["backup", "record"])
        .arg(cluster.directory().join("archive"))
        .stderr(fs::File::create(&log).expect("create file"))
        .kill_on_drop(true)
        .spawn()
        .expect("start the recorder");
    let has_begun = async || fs::read_to_string(&log).is_ok_and(|log| log.contains("generation 1"));
    balsa_testkit::wait::until("the recording", has_begun).await;
}

fn peer_port(cluster: &Cluster, node: usize) -> u16 {
    port_of(&cluster.peer_url(node))
}

/// An SRV or PTR record: its name, its host and its port.
type Record = (String, String, u16);

/// A name server on the cluster's address. Stops when dropped.
struct NameServer {
    records: Arc<Mutex<Vec<Record>>>,
    resolv_conf: PathBuf,
    _task: AbortOnDropHandle<()>,
}

impl NameServer {
    async fn start(cluster: &Cluster) -> NameServer {
        let ip: Ipv4Addr = cluster.ip().parse().expect("parse address");
        let socket = UdpSocket::bind((ip, 53)).await;
        let socket = socket.expect("bind port 53 in the test's network namespace");
        let resolv_conf = cluster.directory().join("resolv.conf");
        fs::write(&resolv_conf, format!("nameserver {ip}\n")).expect("write file");
        let records: Arc<Mutex<Vec<Record>>> = Arc::default();
        let served = Arc::clone(&records);
        let task = tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                let response =
                    response(&query[..length], ip, &served.lock().expect("mutex poisoned"));
                // The querying process may have exited.
                let _ = socket.send_to(&response, from).await;
            }
        });
        NameServer { records, resolv_conf, _task: AbortOnDropHandle::new(task) }
    }

    /// Adds a record for a port of a node.
    fn add(&self, service: &str, node: usize, port: u16) {
        let record = (format!("{service}._tcp.{DOMAIN}"), format!("n{}.{DOMAIN}", node + 1), port);
        self.records.lock().expect("mutex poisoned").push(record);
    }

    /// Makes a node use this server from its next start.
    fn serve(&self, cluster: &mut Cluster, node: usize) {
        let spec = cluster.process(node).spec_mut();
        spec.args = [self.unshare_args(&spec.program), spec.args.clone()].concat();
        spec.program = "unshare".into();
    }

    /// The `unshare` arguments that run a binary with this name server.
    fn unshare_args(&self, program: &Path) -> Vec<OsString> {
        let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
        let args = vec![self.resolv_conf.clone().into(), program.into()];
        [namespaces::unshare_mounts(script), args].concat()
    }
}

/// Builds the response to a query with one question (RFC 1035, section 4.1).
fn response(query: &[u8], ip: Ipv4Addr, records: &[Record]) -> Vec<u8> {
    const HEADER_BYTES: usize = 12;
    let mut at = HEADER_BYTES;
    let mut labels = Vec::new();
    while query[at] != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8_lossy(&query[at + 1..end]).to_lowercase());
        at = end;
    }
    let name = labels.join(".");
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let record_data = |(_, host, port): &Record| {
        let mut data = match kind {
            // The priority and the weight are 0.
            SRV => [[0; 2], [0; 2], port.to_be_bytes()].concat(),
            _ => Vec::new(),
        };
        for label in host.split('.').chain([""]) {
            data.push(label.len() as u8);
            data.extend(label.bytes());
        }
        data
    };
    let found: Vec<Vec<u8>> = match kind {
        A if name.starts_with("pod.") && name.ends_with(DOMAIN) => vec![POD.octets().to_vec()],
        A if name.ends_with(DOMAIN) => vec![ip.octets().to_vec()],
        SRV | PTR => records.iter().filter(|record| record.0 == name).map(record_data).collect(),
        _ => Vec::new(),
    };
    let fails = records.iter().any(|record| record.0 == name && record.2 == FAILS);
    let (flags, found) = if fails { (0x8582, Vec::new()) } else { (0x8580, found) };
    // The id, the flags of an authoritative response, and the four counts.
    let id = u16::from_be_bytes([query[0], query[1]]);
    let mut response = [id, flags, 1, found.len() as u16, 0, 0].map(u16::to_be_bytes).concat();
    response.extend(&query[HEADER_BYTES..at + 5]);
    for data in found {
        // A pointer to the question's name, the type, the class, a TTL of 0, and the length.
        response.extend([0xc00c, kind, 1, 0, 0, data.len() as u16].map(u16::to_be_bytes).concat());
        response.extend(data);
    }
    response
}
