//! Measures the CPU time that mutual TLS costs the members, with Balsa and with etcd.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use balsa_node::config::{Tls, TlsConfig};
use balsa_raft_net::socket::Socket;
use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::tools as etcd_tools;
use balsa_testkit::process::{Cluster, cpu_time};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const ROUNDS: u32 = 3;
/// The number of requests, and of new connections, in one measurement.
const REQUESTS: u32 = 40_000;
const CONNECTIONS: u32 = 1_000;

#[tokio::test(flavor = "multi_thread")]
async fn tls_costs_no_more_cpu_time_than_in_etcd() {
    let programs = [balsa(), etcd_tools().join("etcd")];
    // For each binary, the averages without and with TLS.
    let mut costs = [[[Duration::ZERO; 3]; 2]; 2];
    for _ in 0..ROUNDS {
        for (program, costs) in programs.iter().zip(&mut costs) {
            for (has_tls, averages) in [false, true].into_iter().zip(costs) {
                for (average, cost) in averages.iter_mut().zip(measure(program, has_tls).await) {
                    *average += cost / ROUNDS;
                }
            }
        }
    }
    for (name, [plain, tls]) in ["balsa", "etcd"].iter().zip(costs) {
        println!("{name}: put, get, connection: {plain:.0?} without TLS, {tls:.0?} with it");
    }
    for (at, what) in ["put", "get", "connection"].iter().enumerate() {
        let [ours, theirs] = costs.map(|[plain, tls]| tls[at].saturating_sub(plain[at]));
        assert!(ours <= theirs, "TLS adds {ours:?} to a {what}, and {theirs:?} in etcd");
    }
}

/// The CPU time of three members for a put, a linearizable get, and a new TLS connection.
async fn measure(program: &Path, has_tls: bool) -> [Duration; 3] {
    let mut cluster = Cluster::unstarted_on(program, 3, &[], &[]);
    let mut flags = format!("--endpoints={}", cluster.endpoints().join(","));
    if has_tls {
        cluster.use_mutual_tls();
        let urls =
            [0, 1, 2].map(|node| format!("https://{}", cluster.tls_endpoint(node))).join(",");
        flags = format!("--endpoints={urls} --cacert=ca.pem --cert=client.pem --key=client.key");
    }
    cluster.start_all().await;
    let cpu = || -> Duration {
        cluster.pids().into_iter().map(|pid| cpu_time(pid).expect("read CPU time")).sum()
    };
    let [put, get] = ["put --val-size=256 --key-space-size=10000", "range a"].map(|load| {
        let args = format!("{flags} --conns=20 --clients=200 {load} --total={REQUESTS}");
        let mut benchmark = Command::new(etcd_tools().join("benchmark"));
        let before = cpu();
        let output = benchmark.current_dir(cluster.directory()).args(args.split(' ')).output();
        let output = output.expect("`make test-long` has built etcd's benchmark");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && !report.contains("Error distribution"), "{report}");
        (cpu() - before) / REQUESTS
    });
    if !has_tls {
        return [put, get, Duration::ZERO];
    }

    let [cert, key, ca] =
        ["client.pem", "client.key", "ca.pem"].map(|file| cluster.directory().join(file));
    let tls = Tls::load(TlsConfig::mutual(cert, key, ca)).expect("load TLS files");
    let before = cpu();
    for _ in 0..CONNECTIONS {
        let socket = TcpStream::connect(cluster.tls_endpoint(0)).await.expect("connect to node");
        socket.set_nodelay(true).expect("set TCP_NODELAY");
        let stream = tls.connect(Socket::Left(socket), &cluster.ip(), "http/1.1").await;
        let mut stream = stream.expect("TLS handshake");
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").await.expect("send request");
        stream.flush().await.expect("flush request");
        while stream.read_u8().await.expect("read response") != b'}' {}
    }
    [put, get, (cpu() - before) / CONNECTIONS]
}
