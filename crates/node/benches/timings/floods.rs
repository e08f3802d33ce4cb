//! Measures probes and puts while an anonymous client floods a port from another address.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use balsa_node::config::{Tls, TlsConfig};
use balsa_proto::etcdserverpb::PutRequest;
use balsa_raft_net::socket::Socket;
use balsa_testkit::client::http_get;
use balsa_testkit::http2::{END_STREAM, PREFACE, SETTINGS, frame, headers};
use balsa_testkit::ports;
use balsa_testkit::process::floods::{connect_from_elsewhere, unfinished_handshake};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT, anonymous_memory};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

const CONNECTIONS: usize = 10_000;
/// The type of an HTTP/2 frame.
const WINDOW_UPDATE: u8 = 0x8;

/// Runs a flood, and holds what it returns for a second more. Meanwhile repeats `probe`, and returns
/// its longest time and the peak of the node's anonymous memory.
async fn measure<T: Send + 'static>(
    cluster: &Cluster,
    flood: impl Future<Output = T> + Send + 'static,
    mut probe: impl AsyncFnMut(),
) -> (Duration, u64) {
    let flood = tokio::spawn(async move {
        let _held = flood.await;
        sleep(Duration::from_secs(1)).await;
    });

    let mut slowest = Duration::ZERO;
    let mut peak = 0;
    while !flood.is_finished() {
        let start = Instant::now();
        probe().await;
        slowest = slowest.max(start.elapsed());
        peak = peak.max(anonymous_memory(cluster.pids()[0]));
        sleep(Duration::from_millis(10)).await;
    }
    flood.await.expect("the flood runs to its end");
    (slowest, peak)
}

/// A valid first message, for which the server computes a key exchange and a signature.
fn client_hello(port: SocketAddr) -> Vec<u8> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the defaults are valid")
        .with_root_certificates(RootCertStore::empty());
    let client = ClientConnection::new(Arc::new(config.with_no_client_auth()), port.ip().into());
    let mut hello = Vec::new();
    client.expect("create a client").write_tls(&mut hello).expect("write to a vector");
    hello
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_handshakes_neither_exceed_the_memory_limit_nor_delay_a_probe() {
    // `None` is a complete ClientHello, after which the client is silent.
    for bytes in [Some(64_000), Some(8000), None] {
        let mut cluster = Cluster::unstarted(1, &["--memory-limit=256MiB"], &[]);
        cluster.use_mutual_tls();
        cluster.start_all().await;
        let port: SocketAddr = cluster.tls_endpoint(0).parse().expect("parse the address");
        let [cert, key, ca] =
            ["client.pem", "client.key", "ca.pem"].map(|file| cluster.directory().join(file));
        let tls = Tls::load(TlsConfig::mutual(cert, key, ca)).expect("load the certificates");

        let flood = async move {
            let hello = client_hello(port);
            let mut held = Vec::new();
            for _ in 0..CONNECTIONS {
                held.push(match bytes {
                    Some(bytes) => unfinished_handshake(port, bytes).await,
                    None => send(port, &hello).await,
                });
            }
            held
        };
        let probe = async || {
            let socket = TcpStream::connect(port).await.expect("connect");
            socket.set_nodelay(true).expect("set TCP_NODELAY");
            let stream = tls.connect(Socket::Left(socket), &cluster.ip(), "http/1.1").await;
            let mut stream = stream.expect("TLS handshake");
            stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await.expect("send the request");
            stream.flush().await.expect("flush the request");
            let mut status = [0; 12];
            stream.read_exact(&mut status).await.expect("read the status");
            assert!(status.ends_with(b" 200"), "{}", status.escape_ascii());
        };

        let (slowest, peak) = measure(&cluster, flood, probe).await;
        println!("handshakes of {bytes:?} bytes: {} MiB, slowest probe {slowest:?}", peak >> 20);
        assert!(peak < 256 << 20 && slowest < Duration::from_secs(1));
    }
}

async fn send(port: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = connect_from_elsewhere(port).await;
    // It may be closed already.
    let _ = socket.write_all(bytes).await;
    socket
}

/// Requests for a page on a connection, beginning with this number.
fn requests(path: &str, first: u32, count: u32) -> Vec<u8> {
    let request = [(":method", &b"GET"[..]), (":scheme", b"http"), (":path", path.as_bytes())];
    (first..first + count)
        .flat_map(|number| headers(END_STREAM, 2 * number + 1, &request))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_the_metrics_port_does_not_delay_a_probe() {
    let http1 = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(50).into_bytes();
    let http2 = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &requests("/metrics", 0, 200)].concat();

    for (kind, request) in [("silent", Vec::new()), ("HTTP/1", http1), ("HTTP/2", http2)] {
        let port = ports::address();
        let cluster = Cluster::start(1, &[&format!("--listen-metrics-urls=http://{port}")]).await;
        let flood = async move {
            let mut held = Vec::new();
            for _ in 0..CONNECTIONS {
                held.push(send(port, &request).await);
            }
            held
        };
        let probe = async || {
            let page = http_get(&port.to_string(), "/livez", STEP_TIMEOUT).await;
            assert_eq!(page.expect("the probe gets a response"), "ok\n");
        };

        let (slowest, _) = measure(&cluster, flood, probe).await;
        println!("{kind} connections: slowest probe {slowest:?}");
        assert!(slowest < Duration::from_secs(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_health_checks_does_not_delay_puts() {
    // Each connection gets its turns, so many of them do delay a put.
    for (connections, limit) in [(1, Duration::from_millis(250)), (100, Duration::from_secs(3))] {
        let cluster = Cluster::start_stable(3, &[]).await;
        let port: SocketAddr = cluster.endpoints()[0].parse().expect("parse the address");

        let flood_one = move |_| async move {
            let socket = tokio::net::TcpSocket::new_v4().expect("create a socket");
            socket.bind(([127, 0, 0, 2], 0).into()).expect("bind the address");
            let (mut reader, mut writer) =
                socket.connect(port).await.expect("connect").into_split();
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut tokio::io::sink()).await });

            let window = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
            let start = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &window].concat();
            writer.write_all(&start).await.expect("send");
            for first in (0..300_000 / connections).step_by(1000) {
                writer.write_all(&requests("/health", first, 1000)).await.expect("send");
            }
            writer
        };
        let flood = futures_util::future::join_all((0..connections).map(flood_one));
        let put = async || {
            let put = PutRequest { key: "key".into(), ..PutRequest::default() };
            cluster.connection(0).put(put, STEP_TIMEOUT).await.expect("put");
        };

        let (slowest, peak) = measure(&cluster, flood, put).await;
        println!("{connections} connections: {} MiB, slowest put {slowest:?}", peak >> 20);
        assert!(slowest < limit);
    }
}
