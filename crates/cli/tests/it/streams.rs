//! Tests the long-running commands through failures: watches, locks and mirrors.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use balsa_testkit::binaries::kvctl;
use balsa_testkit::ports;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::{Running, run, with_sufficient_timeout};
use balsa_testkit::wait::{POLL_INTERVAL, until_blocking};
use rustix::process::Signal;

/// Forwards connections to a node, and can cut them.
struct Relay {
    endpoint: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_cut: bool,
    connections: Vec<TcpStream>,
}

impl Relay {
    fn start(node: &str) -> Relay {
        let listener = TcpListener::bind(ports::address()).expect("bind test address");
        let endpoint = listener.local_addr().expect("get local address").to_string();
        let state = Arc::new(Mutex::new(State::default()));
        let shared = Arc::clone(&state);
        let node = node.to_owned();
        // The thread lives until the test process exits.
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut state = shared.lock().expect("lock relay state");
                if !state.is_cut
                    && let Ok(server) = TcpStream::connect(&node)
                {
                    state
                        .connections
                        .extend([forward(&client, &server), forward(&server, &client)]);
                }
            }
        });
        Relay { endpoint, state }
    }

    /// Closes all connections, and rejects new ones.
    fn cut(&self) {
        let mut state = self.state.lock().expect("lock relay state");
        state.is_cut = true;
        for connection in state.connections.drain(..) {
            // An error means that the connection is already closed.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    fn restore(&self) {
        self.state.lock().expect("lock relay state").is_cut = false;
    }
}

/// Copies bytes in one direction on a new thread. Returns a handle to `from`.
fn forward(from: &TcpStream, to: &TcpStream) -> TcpStream {
    let [handle, mut from] = [(); 2].map(|()| from.try_clone().expect("clone descriptor"));
    let mut to = to.try_clone().expect("clone descriptor");
    thread::spawn(move || {
        // An error means that one side closed the connection, so close the other too.
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
    handle
}

#[tokio::test]
async fn a_watch_fails_over_without_gaps_or_duplicates() {
    let mut cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let relays = [(); 2].map(|()| Relay::start(&node));
    relays[1].cut();
    let endpoints = relays.each_ref().map(|relay| relay.endpoint.clone()).join(",");
    run(&node, "put k 0");
    let mut watch = Running::start(&kvctl(), &endpoints, "watch k --rev 2");
    watch.wait_for("PUT\nk\n0\n");
    for number in 1..=12 {
        run(&node, &format!("put k {number}"));
        if number % 3 == 0 {
            // Only one relay is open at a time. This forces the watch over to the other one.
            relays[number / 3 % 2].restore();
            relays[(number / 3 + 1) % 2].cut();
        }
        if number == 6 {
            cluster.kill_node(0);
            cluster.start_node(0).await;
        }
        if number % 3 == 1 {
            // The watch has failed over before the next cut.
            watch.wait_for(&format!("k\n{number}\n"));
        }
    }
    watch.wait_for("k\n12\n");
    let expected: String = (0..=12).map(|number| format!("PUT\nk\n{number}\n")).collect();
    assert_eq!(watch.output(), expected);
}

#[tokio::test]
async fn a_watch_reports_that_its_next_changes_were_compacted() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let relay = Relay::start(&node);
    run(&node, "put k 0");
    let mut watch = Running::start(&kvctl(), &relay.endpoint, "watch k --rev 2");
    watch.wait_for("k\n0\n");
    relay.cut();
    run(&node, "put k 1");
    run(&node, "put k 2");
    run(&node, "compaction 4");
    relay.restore();
    assert_eq!(watch.wait().code(), Some(5));
    let errors = watch.errors();
    let words = "watch was canceled (etcdserver: mvcc: required revision has been compacted)\n";
    assert!(errors.contains(words), "{errors}");
    assert!(errors.contains("the changes before revision 4 were compacted"), "{errors}");
    assert!(errors.contains("Error: watch is canceled by the server\n"), "{errors}");
    assert_eq!(watch.output(), "PUT\nk\n0\n");
}

#[tokio::test]
async fn a_command_is_terminated_when_its_lock_is_lost() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let relay = Relay::start(&node);
    let script =
        "trap 'echo terminated; exit 7' TERM; echo locked; while :; do /bin/sleep 0.05; done";
    let mut lock = with_sufficient_timeout(|timeout| {
        let ttl = format!("--ttl={}", 2 + timeout.as_secs());
        let timeout = format!("--command-timeout={timeout:?}");
        let words = ["lock", "backup", &ttl, &timeout, "--", "/bin/sh", "-c", script];
        let mut lock = Running::start_with(&kvctl(), &relay.endpoint, &words);
        lock.try_wait_for("locked\n").map(|()| lock)
    });

    relay.cut();
    lock.wait_for("terminated\n");
    assert_eq!(lock.wait().code(), Some(1));
    assert!(lock.errors().contains("Error: session expired\n"), "{}", lock.errors());
    // The lease expires at the server too, so another client gets the lock.
    Running::start(&kvctl(), &node, "lock backup --ttl=3600").wait_for("backup/");
}

#[tokio::test]
async fn a_signal_reaches_the_command_that_holds_a_lock() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let script = "trap 'exit 7' TERM; echo locked; while :; do /bin/sleep 0.05; done";
    let words = ["lock", "backup", "--ttl=3600", "--", "/bin/sh", "-c", script];
    let mut lock = Running::start_with(&kvctl(), &node, &words);
    lock.wait_for("locked\n");
    assert_eq!(lock.stop(Signal::TERM), Some(7));
    assert_eq!(run(&node, "get backup/ --prefix"), "", "the lock is released");
}

#[tokio::test]
async fn a_mirror_survives_failures_and_compactions() {
    let mut source_cluster = Cluster::start(1, &[]).await;
    let mut destination_cluster = Cluster::start(1, &[]).await;
    let source = source_cluster.endpoints().remove(0);
    let destination = destination_cluster.endpoints().remove(0);
    let relay = Relay::start(&source);
    run(&source, "put a/old 1");
    run(&source, "put other 1");
    run(&destination, "put b/own 1");
    let line = format!("make-mirror --prefix a/ --dest-prefix b/ {destination}");
    let _mirror = Running::start(&kvctl(), &relay.endpoint, &line);
    let copied = |expected: &str| {
        until_blocking(&format!("{expected:?} at the destination"), || {
            let found = run(&destination, "get a --from-key").replace('\n', " ");
            found.trim_end() == expected
        });
    };
    copied("b/old 1 b/own 1");
    run(&source, "put a/new 2");
    copied("b/new 2 b/old 1 b/own 1");

    // Both nodes restart.
    source_cluster.kill_node(0);
    destination_cluster.kill_node(0);
    source_cluster.start_node(0).await;
    run(&source, "put a/new 3");
    run(&source, "del a/old");
    destination_cluster.start_node(0).await;
    copied("b/new 3 b/own 1");

    // The mirror misses a deletion, and cannot read it later, since the revision is compacted.
    run(&source, "put a/old 4");
    copied("b/new 3 b/old 4 b/own 1");
    relay.cut();
    run(&source, "del a/old");
    run(&source, "put a/last 5");
    let revision = run(&source, "put a/last 6 -w fields");
    let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    run(&source, &format!("compaction {}", revision.expect("revision in output")));
    relay.restore();
    copied("b/last 6 b/new 3 b/own 1");
}

#[tokio::test]
async fn a_mirror_restarts_after_a_compaction_during_the_copy() {
    let cluster = Cluster::start(1, &["--max-txn-ops=1001"]).await;
    let node = cluster.endpoints().remove(0);
    let relay = Relay::start(&node);

    // One key more than the mirror's page size, in a transaction without comparisons.
    let puts: String = (0..1001).map(|key| format!("put a/{key:04} 1\n")).collect();
    let mut txn = Running::start(&kvctl(), &node, "txn");
    txn.write(&format!("\n{puts}\n"));
    txn.finish();

    relay.cut();
    let line =
        format!("--command-timeout 1s make-mirror --prefix a/ --dest-prefix b/ {}", relay.endpoint);
    let mirror = Running::start(&kvctl(), &node, &line);
    until_blocking("the first page", || mirror.errors().contains("waiting for a server"));
    run(&node, "del a/0000 a/0900");
    let revision = run(&node, "put a/last 1 -w fields");
    let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    run(&node, &format!("compaction {}", revision.expect("revision in output")));
    relay.restore();
    Running::start(&kvctl(), &node, "watch b/last --rev 4").wait_for("PUT");
    let keys =
        |prefix| run(&node, &format!("get {prefix} --prefix --keys-only")).replace(prefix, "");
    let expected = keys("a/");
    until_blocking("the copy", || {
        assert!(!mirror.errors().contains("Error"), "{}", mirror.errors());
        keys("b/") == expected
    });
}

/// A connection from a client to a node, on which requests can be delayed.
struct SlowConnection {
    client: TcpStream,
    node: TcpStream,
    /// Everything that the node has sent.
    responses: Vec<u8>,
}

impl SlowConnection {
    fn new(client: TcpStream, node: &str) -> SlowConnection {
        let node = TcpStream::connect(node).expect("connect to node");
        for stream in [&client, &node] {
            stream.set_read_timeout(Some(POLL_INTERVAL)).expect("set read timeout");
        }
        SlowConnection { client, node, responses: Vec::new() }
    }

    /// Forwards traffic until this many requests have completed.
    fn forward(&mut self, requests: usize) {
        until_blocking("the response", || {
            let sent = read_some(&mut self.client);
            self.node.write_all(&sent).expect("write to node");
            let responses = self.receive();
            self.client.write_all(&responses).expect("write to client");
            self.completed() == requests
        });
    }

    /// Reads the next request without forwarding it, then disconnects the client.
    fn intercept(&mut self) -> Vec<u8> {
        let mut sent = Vec::new();
        until_blocking("a request", || {
            sent.extend(read_some(&mut self.client));
            frames(&sent).any(|frame| frame[3] == DATA && frame[4] & END_STREAM > 0)
        });
        self.client.shutdown(Shutdown::Both).expect("disconnect the client");
        sent
    }

    /// Delivers an intercepted request. Waits until this many requests have completed.
    fn send_late(mut self, request: &[u8], requests: usize) {
        self.node.write_all(request).expect("write to node");
        until_blocking("the late response", || {
            self.receive();
            self.completed() == requests
        });
    }

    fn receive(&mut self) -> Vec<u8> {
        let received = read_some(&mut self.node);
        self.responses.extend_from_slice(&received);
        received
    }

    /// The number of complete responses.
    fn completed(&self) -> usize {
        frames(&self.responses)
            .filter(|frame| frame[3] == HEADERS && frame[4] & END_STREAM > 0)
            .count()
    }
}

/// HTTP/2 frame types, and a flag.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// Splits bytes into complete HTTP/2 frames. Each starts with its length, type and flags.
fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = u32::from_be_bytes([0, *bytes.first()?, *bytes.get(1)?, *bytes.get(2)?]);
        let (frame, rest) = bytes.split_at_checked(9 + length as usize)?;
        bytes = rest;
        Some(frame)
    })
}

/// Reads what has arrived.
fn read_some(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = vec![0; 64 * 1024];
    let length = match stream.read(&mut bytes) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => 0,
        length => length.expect("read from socket"),
    };
    bytes.truncate(length);
    bytes
}

#[tokio::test]
async fn a_late_transaction_of_a_mirror_changes_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    run(&node, "put a/old 1");
    let listener = TcpListener::bind(ports::address()).expect("bind test address");
    let slow = listener.local_addr().expect("get local address");
    let line = format!("make-mirror --prefix a/ --dest-prefix b/ {slow}");
    let _mirror = Running::start(&kvctl(), &node, &line);
    let copy = || run(&node, "get b/ --prefix").replace('\n', " ");
    let copied = |expected| until_blocking("the copy", || copy() == expected);
    let (client, _) = listener.accept().expect("accept mirror");
    let mut first = SlowConnection::new(client, &node);
    // The mirror looks for a key at the destination, then copies the first key.
    first.forward(2);
    copied("b/old 1 ");

    // This change is held in flight. The mirror retries it on another connection.
    run(&node, "put a/new 2");
    let late = first.intercept();
    let (client, _) = listener.accept().expect("accept mirror's reconnect");
    let second = TcpStream::connect(&node).expect("connect to node");
    let _second = [forward(&client, &second), forward(&second, &client)];
    copied("b/new 2 b/old 1 ");
    run(&node, "del a/new");
    copied("b/old 1 ");
    first.send_late(&late, 3);
    assert_eq!(copy(), "b/old 1 ");
}
