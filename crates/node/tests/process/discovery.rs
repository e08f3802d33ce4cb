//! Tests of member discovery through SRV records or a discovery service.
//!
//! The SRV tests run in a network namespace, so that their name server can bind port 53. Each
//! process gets a mount namespace in which `/etc/resolv.conf` points to that server.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use proto::etcdserverpb::{PutRequest, RangeRequest};
use testkit::client::Connection;
use testkit::process::loopback;
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use testkit::binaries::balsa;
use testkit::etcd::tools as etcd_tools;
use testkit::process::certificates::SOURCE;
use testkit::process::{CALL_TIMEOUT, Cluster, STEP_TIMEOUT, SingleNode, namespaces};

/// The name server's domain. Its hosts resolve to the cluster's address, or to [`POD`].
const DOMAIN: &str = "balsa.test";
/// The address of the hosts in the domain whose first label is `pod`. Resolvers do not ask a name
/// server for the reverse names of a loopback address.
const POD: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
/// The keys of the token `t` in a discovery service.
const REGISTRY: &str = "/_etcd/registry/t";
/// DNS record types.
const A: u16 = 1;
const PTR: u16 = 12;
const SRV: u16 = 33;
/// The name server responds with SERVFAIL for a name whose record has this port.
const FAILS: u16 = 0;

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn members_found_and_join_a_cluster_by_srv_records_and_restart_without_them() {
    if namespaces::rerun_in_network_namespace(
        "discovery::members_found_and_join_a_cluster_by_srv_records_and_restart_without_them",
    ) {
        return;
    }
    let flags = ["--initial-cluster=", "--discovery-srv", DOMAIN, "--discovery-srv-name=x"];
    let mut cluster = Cluster::unstarted(3, &flags, &[]);
    let dns = NameServer::start(&cluster).await;
    (0..3).for_each(|node| dns.serve(&mut cluster, node));
    expect_rejection(&mut cluster, 0, "_etcd-server-x._tcp.balsa.test: no SRV records");
    (1..3).for_each(|node| dns.add("_etcd-server-x", node, peer_port(node)));
    expect_rejection(&mut cluster, 0, "cannot find local etcd member");

    dns.add("_etcd-server-x", 0, peer_port(0));
    dns.add("_etcd-server-ssl-x", 0, FAILS);
    expect_rejection(&mut cluster, 0, "_etcd-server-ssl-x._tcp.balsa.test: ");
    dns.records.lock().expect("mutex poisoned").pop();
    cluster.start_all().await;
    expect_one_cluster(&mut cluster, 3).await;
    assert!(!cluster.log(0).contains("a flag is ignored"), "{}", cluster.log(0));

    let url = format!("http://n4.{DOMAIN}:{}", peer_port(3));
    // This is rejected until the leader is connected to all members.
    let added = cluster.until("a new learner", STEP_TIMEOUT, async |cluster| {
        cluster.connection(0).add_member(&url, true, CALL_TIMEOUT).await.map(Some)
    });
    added.await.expect("add member");
    dns.add("_etcd-server-x", 3, peer_port(3));
    let joined = cluster.join(&[0, 1, 2]);
    dns.serve(&mut cluster, joined);
    // A joining node asks any member, and exits if none of them has applied the change.
    let known = cluster.connection(0).members(CALL_TIMEOUT).await.expect("list members");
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

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn kvctl_finds_its_endpoints_by_srv_records() {
    if namespaces::rerun_in_network_namespace("discovery::kvctl_finds_its_endpoints_by_srv_records")
    {
        return;
    }
    let cluster = Cluster::start(1, &[]).await;
    let dns = NameServer::start(&cluster).await;
    let kvctl = testkit::binaries::kvctl();
    let expect = |flags: &str, code: i32, text: &str| {
        let mut command = Command::new("unshare");
        command.args(dns.unshare_args(&kvctl)).args(["-d", DOMAIN, "put", "k", "v"]);
        let output = command.args(flags.split_whitespace()).output().expect("run unshare");
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(code) && printed.contains(text), "{flags}: {printed}");
    };
    expect("", 1, "dns lookup errors");
    dns.add("_etcd-client", 0, 2379);
    expect("--endpoints=127.0.0.1:1", 0, "OK");
    expect("--discovery-srv-name=x", 1, "_etcd-client-x._tcp.balsa.test");
    let flags = format!("--insecure-discovery=false --endpoints=http://{}", cluster.endpoints()[0]);
    expect(&flags, 0, "ignoring discovered insecure endpoint \"http://n1.balsa.test:2379\"");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_bootstrap_through_a_service_and_restart_without_it() {
    let endpoint = format!("{}:2379", loopback());
    // Nothing listens at the first endpoint.
    let endpoints = format!("--discovery-endpoints=127.0.0.1:1,{endpoint}");
    let flags = ["--initial-cluster=", "--discovery-token=t", &endpoints];
    let mut cluster = Cluster::unstarted(4, &flags, &[]);

    // A node waits for the service, then for its peers. A signal must stop it in both phases.
    expect_stop_at(&mut cluster, 0, "retry connecting to discovery service").await;
    let service = SingleNode::start(&balsa(), &endpoint).await;
    expect_rejection(&mut cluster, 0, "size key not found");
    put_size(&endpoint, "three").await;
    expect_rejection(&mut cluster, 0, "size key is bad");
    put_size(&endpoint, "3").await;
    expect_stop_at(&mut cluster, 0, "waiting for peers from discovery service").await;

    (0..3).for_each(|node| cluster.process(node).start().expect("start node"));
    expect_one_cluster(&mut cluster, 3).await;
    let key = format!("{REGISTRY}/members/{:x}", cluster.id(0).await).into();
    let read = RangeRequest { key, ..RangeRequest::default() };
    let found = Connection::new(&endpoint).range(read, CALL_TIMEOUT).await.expect("range read");
    let values: Vec<_> = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value)).collect();
    assert_eq!(
        values,
        [format!("n1={}", cluster.peer_url(0))],
        "the registration differs from etcd's"
    );

    expect_rejection(&mut cluster, 3, "cluster is full");
    cluster.add_flags(3, "--initial-cluster-state=existing");
    expect_rejection(&mut cluster, 3, "should not be set when joining");

    drop(service);
    cluster.kill().expect("kill all nodes");
    (0..3).for_each(|node| cluster.process(node).start().expect("start node"));
    expect_one_cluster(&mut cluster, 3).await;
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn a_member_logs_in_to_an_etcd_that_is_the_service() {
    let endpoint = format!("{}:2379", loopback());
    let endpoints = format!("--discovery-endpoints=http://{endpoint}");
    let flags = ["--initial-cluster=", "--discovery-token=t", &endpoints, "--discovery-user=root"];
    let mut cluster = Cluster::unstarted(1, &flags, &[]);
    let _service = SingleNode::start(&etcd_tools().join("etcd"), &endpoint).await;
    put_size(&endpoint, "1").await;
    let etcdctl = format!("etcdctl --endpoints {endpoint}");
    crate::backups::succeed(
        cluster.directory(),
        &format!("{etcdctl} user add root:pw; {etcdctl} auth enable"),
    );

    cluster.add_flags(0, "--discovery-password=wrong");
    expect_rejection(&mut cluster, 0, "login failed");
    cluster.add_flags(0, "--discovery-password=pw");
    cluster.start_all().await;

    // A cluster of one has no other initial member that could reject a wiped member.
    cluster.kill_node(0);
    fs::remove_dir_all(cluster.directory().join("n1")).expect("remove data directory");
    expect_rejection(&mut cluster, 0, "has already bootstrapped a cluster with this token");
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn members_with_mutual_tls_find_each_other_by_srv_records() {
    if namespaces::rerun_in_network_namespace(
        "discovery::members_with_mutual_tls_find_each_other_by_srv_records",
    ) {
        return;
    }
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    let dns = NameServer::start(&cluster).await;
    let ca = cluster.use_mutual_tls();
    for node in 0..3 {
        let host = format!("n{}.{DOMAIN}", node + 1);
        ca.issue(&format!("node{node}"), &[&host, &cluster.ip(), SOURCE]);
        cluster.add_flags(node, &format!("--initial-cluster= --discovery-srv={DOMAIN}"));
        dns.add("_etcd-server-ssl", node, peer_port(node));
        dns.serve(&mut cluster, node);
    }
    cluster.start_all().await;
    expect_one_cluster(&mut cluster, 3).await;
    let members = cluster.connection(0).members(CALL_TIMEOUT).await.expect("list members");
    assert!(members.iter().all(|it| it.peer_ur_ls[0].starts_with("https://n")), "{members:?}");
}

/// A Kubernetes pod has one reverse name for each service that selects it.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_certificate_of_a_peer_may_match_any_reverse_name() {
    if namespaces::rerun_in_network_namespace(
        "discovery::a_wildcard_certificate_of_a_peer_may_match_any_reverse_name",
    ) {
        return;
    }
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let (dns, ca) = (NameServer::start(&cluster).await, cluster.use_mutual_tls());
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
        let (url, source) = (cluster.tls_peer_url(0), format!("--interface {POD}"));
        let found = crate::tls::gets_response(&cluster, &url, "pod", &source);
        assert_eq!(found, is_accepted, "{wildcard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_uses_a_service_with_mutual_tls() {
    // The first node is the discovery service, and the second bootstraps another cluster.
    let mut cluster = Cluster::unstarted(2, &[], &[]);
    cluster.use_mutual_tls();
    cluster.add_flags(0, &format!("--initial-cluster=n1={}", cluster.tls_peer_url(0)));
    cluster.start_node(0).await;
    put_size(&cluster.endpoints()[0], "1").await;
    let endpoints = format!("--discovery-endpoints=https://{}", cluster.tls_endpoint(0));
    cluster.add_flags(1, &format!("--initial-cluster= --discovery-token=t {endpoints}"));

    // First the node does not trust the service, then the service does not trust the node.
    let cert = "--discovery-cert=@/client.pem --discovery-key=@/client.key";
    for flags in ["--discovery-cacert=@/ca.pem", cert] {
        expect_stop_at(&mut cluster, 1, "retry connecting to discovery service").await;
        fs::remove_file(cluster.directory().join("n2.log")).expect("remove old log");
        cluster.add_flags(1, flags);
    }
    cluster.start_node(1).await;
    assert_ne!(cluster.cluster_id(1).await, cluster.cluster_id(0).await);
}

/// Starts a node, which must exit with this error.
fn expect_rejection(cluster: &mut Cluster, node: usize, why: &str) {
    cluster.process(node).start().expect("start node");
    let status = cluster.process(node).wait(STEP_TIMEOUT).expect("node exits");
    let log = cluster.log(node);
    assert!(status.code() == Some(1) && log.contains(why), "{status}, expected {why:?}:\n{log}");
}

/// Starts a node, and stops it once it has logged this text.
async fn expect_stop_at(cluster: &mut Cluster, node: usize, text: &str) {
    cluster.process(node).start().expect("start node");
    cluster.wait_for_log(node, &[text]).await;
    let status = cluster.process(node).stop(STEP_TIMEOUT).expect("stop node");
    assert!(status.success(), "{status} after {text:?}");
}

/// Waits until the first three nodes list `count` members by name, and checks that they form one
/// cluster.
async fn expect_one_cluster(cluster: &mut Cluster, count: usize) {
    let expected: BTreeSet<String> = (1..=count).map(|number| format!("n{number}")).collect();
    for node in 0..3 {
        let what = format!("the members {expected:?} in the list of node {}", node + 1);
        let listed = cluster.until(&what, STEP_TIMEOUT, async |cluster| {
            let members = cluster.connection(node).members(CALL_TIMEOUT).await?;
            let names: BTreeSet<String> = members.into_iter().map(|member| member.name).collect();
            Ok((names == expected).then_some(()))
        });
        listed.await.expect("all members publish their names");
        assert_eq!(cluster.cluster_id(node).await, cluster.cluster_id(0).await);
    }
}

async fn put_size(endpoint: &str, size: &'static str) {
    let key = format!("{REGISTRY}/_config/size").into();
    let put = PutRequest { key, value: size.into(), ..PutRequest::default() };
    Connection::new(endpoint).put(put, CALL_TIMEOUT).await.expect("store the cluster size");
}

fn peer_port(node: usize) -> u16 {
    2380 + 10 * node as u16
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
    let (mut at, mut labels) = (HEADER_BYTES, Vec::new());
    while query[at] != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(String::from_utf8_lossy(&query[at + 1..end]).to_lowercase());
        at = end;
    }
    let (name, kind) = (labels.join("."), u16::from_be_bytes([query[at + 1], query[at + 2]]));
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
