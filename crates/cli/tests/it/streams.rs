//! Tests the long-running commands alongside `etcdctl` on real nodes: watches, leases, locks,
//! elections and mirrors.
//!
//! Connections can be cut by [`Relay`].

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::node::{self, Node, address};

/// The time limit for everything that a test waits for.
const LIMIT: Duration = Duration::from_secs(60);

/// How often a condition is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn wait_until(what: &str, mut has_happened: impl FnMut() -> bool) {
    let began = Instant::now();
    while !has_happened() {
        assert!(began.elapsed() < LIMIT, "timed out waiting for {what}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// The clients that are compared: `etcdctl`, then `kvctl`. Without the feature `etcd-tests`, a
/// second `kvctl` takes the place of `etcdctl`.
fn clients() -> [PathBuf; 2] {
    let has_etcd = cfg!(feature = "etcd-tests");
    [if has_etcd { testkit::etcd::tools().join("etcdctl") } else { kvctl() }, kvctl()]
}

fn kvctl() -> PathBuf {
    env!("CARGO_BIN_EXE_kvctl").into()
}

/// The endpoint of the node at a host.
fn endpoint(host: &str) -> String {
    format!("{host}:{}", node::CLIENT_PORT)
}

/// A running client, killed on drop.
struct Running {
    child: Child,
    /// The client's output so far.
    stdout: NamedTempFile,
    stderr: NamedTempFile,
    name: String,
}

impl Running {
    /// Starts a client with space-separated arguments.
    fn start(client: &PathBuf, endpoints: &str, line: &str) -> Running {
        Running::start_with(client, endpoints, &line.split(' ').collect::<Vec<_>>())
    }

    fn start_with(client: &PathBuf, endpoints: &str, words: &[&str]) -> Running {
        let [stdout, stderr] = [(); 2].map(|()| NamedTempFile::new().expect("create temp file"));
        let file = |of: &NamedTempFile| -> File { of.reopen().expect("reopen temp file") };
        let mut command = Command::new(client);
        command.env_clear().args(["--endpoints", endpoints]).args(words);
        command.stdin(Stdio::piped()).stdout(file(&stdout)).stderr(file(&stderr));
        let child = command.spawn().expect("start client");
        let name = format!("{} {}", client.display(), words.join(" "));
        Running { child, stdout, stderr, name }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.stdout.path()).expect("read client output")
    }

    fn errors(&self) -> String {
        fs::read_to_string(self.stderr.path()).expect("read client output")
    }

    /// Waits until the client has printed `text` to stdout.
    fn wait_for(&mut self, text: &str) {
        let what = format!("{text:?} from {}", self.name);
        wait_until(&what, || {
            let has_exited = matches!(self.child.try_wait(), Ok(Some(_)));
            let output = self.output();
            assert!(
                output.contains(text) || !has_exited,
                "{} exited without printing {text:?}: {output}{}",
                self.name,
                self.errors()
            );
            output.contains(text)
        });
    }

    fn write(&mut self, line: &str) {
        let stdin = self.child.stdin.as_mut().expect("piped stdin");
        writeln!(stdin, "{line}").expect("write to client");
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("valid pid");
        kill_process(id, signal).expect("signal client");
    }

    /// Waits for the client to exit.
    fn wait(&mut self) -> ExitStatus {
        let mut status = None;
        let what = format!("the exit of {}", self.name);
        wait_until(&what, || {
            status = self.child.try_wait().expect("poll client");
            status.is_some()
        });
        status.expect("client exited")
    }

    /// Stops the client with a signal, and returns its exit code.
    fn stop(&mut self, signal: Signal) -> Option<i32> {
        self.signal(signal);
        self.wait().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // An error means that the client has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `kvctl` to completion, and asserts that it succeeds.
fn run(endpoints: &str, line: &str) -> String {
    let mut ended = Running::start(&kvctl(), endpoints, line);
    let status = ended.wait();
    assert!(status.success(), "{line}: {}", ended.errors());
    ended.output()
}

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
        let listener = TcpListener::bind((address(), 2379)).expect("bind test address");
        let endpoint = listener.local_addr().expect("get local address").to_string();
        let state = Arc::new(Mutex::new(State::default()));
        let (shared, node) = (Arc::clone(&state), node.to_owned());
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

#[test]
fn both_clients_print_the_same_changes() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    run(&node, "put a/first 1");
    let lines = [
        "watch a/ --prefix --rev 2",
        "watch a/ --prefix --rev 2 --prev-kv --hex",
        "watch a/ a0 --rev 2 --prev-kv -w json",
        "watch a/ --prefix --rev 2 --prev-kv -w fields",
        // The script uses tabs, since the line is split at spaces.
        "watch a/ --prefix --rev 2 -- /bin/sh -c echo\t$ETCD_WATCH_REVISION\t$ETCD_WATCH_EVENT_TYPE\t$ETCD_WATCH_KEY\t$ETCD_WATCH_VALUE",
    ];
    let start = |line: &&str| clients().map(|client| Running::start(&client, &node, line));
    let mut pairs = lines.each_ref().map(start);
    // All clients print each change before the next is made, so that responses are not batched.
    let mut changes = 1;
    let mut wait = || {
        for pair in &mut pairs {
            for client in pair {
                let what = format!("change {changes} from {}", client.name);
                let marks = ["PUT\n", "DELETE\n", "\"Header\""];
                let count = |output: String| {
                    marks.map(|mark| output.matches(mark).count()).iter().sum::<usize>()
                };
                wait_until(&what, || count(client.output()) >= changes);
            }
        }
        changes += 1;
    };
    wait();
    for line in ["put a/first 2", "put a/second x", "del a/first"] {
        run(&node, line);
        wait();
    }
    // The command for the last change may still be running.
    pairs[4].iter_mut().for_each(|client| client.wait_for("\"DELETE\" \"a/first\""));
    for [etcdctl, kvctl] in &pairs {
        assert_eq!(etcdctl.output(), kvctl.output(), "{}", kvctl.name);
        assert_eq!(kvctl.errors(), "", "{}", kvctl.name);
    }
}

#[test]
fn both_clients_read_what_to_watch_from_standard_input() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    run(&node, "put a 1");
    run(&node, "put b 2");
    let outcomes = clients().map(|client| {
        let mut watch = Running::start(&client, &node, "watch -i");
        watch.write("watch a --rev 2");
        watch.wait_for("a\n1\n");
        watch.write("progress");
        watch.wait_for("progress notify: 3\n");
        watch.write("watch b --rev 2 -- /bin/echo 'it has changed'");
        watch.wait_for("it has changed\n");
        watch.write("watch 'c' d --prefix");
        watch.write("bogus");
        watch.write("watch a --bogus");
        let status = watch.wait();
        let errors: Vec<String> = watch.errors().lines().map(str::to_owned).collect();
        (watch.output(), errors, status.code())
    });
    let [etcdctl, kvctl] = outcomes;
    assert_eq!(etcdctl, kvctl);
}

#[test]
fn a_watch_fails_over_without_gaps_or_duplicates() {
    let host = address();
    let mut node = Node::start(&host);
    let relays = [(); 2].map(|()| Relay::start(&endpoint(&host)));
    relays[1].cut();
    let endpoints = relays.each_ref().map(|relay| relay.endpoint.clone()).join(",");
    let node_endpoint = endpoint(&host);
    run(&node_endpoint, "put k 0");
    let mut watch = Running::start(&kvctl(), &endpoints, "watch k --rev 2");
    watch.wait_for("PUT\nk\n0\n");
    for number in 1..=40 {
        run(&node_endpoint, &format!("put k {number}"));
        if number % 5 == 0 {
            // Only one relay is open at a time. This forces the watch over to the other one.
            let (opened, closed) = (&relays[number / 5 % 2], &relays[(number / 5 + 1) % 2]);
            opened.restore();
            closed.cut();
        }
        if number == 20 {
            node.process.kill().expect("kill node");
            node.process.start().expect("restart node");
        }
    }
    watch.wait_for("k\n40\n");
    let expected: String = (0..=40).map(|number| format!("PUT\nk\n{number}\n")).collect();
    assert_eq!(watch.output(), expected);
}

#[test]
fn a_watch_reports_that_its_next_changes_were_compacted() {
    let host = address();
    let _node = Node::start(&host);
    let (node, relay) = (endpoint(&host), Relay::start(&endpoint(&host)));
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

/// The id of a lease in the output of `lease grant`.
fn granted(output: &str) -> String {
    output.split(' ').nth(1).expect("lease ID in output").to_owned()
}

#[test]
fn a_lease_is_renewed_until_it_is_revoked() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    let outcomes = clients().map(|client| {
        let lease = granted(&run(&node, "lease grant 2"));
        let mut renewal = Running::start(&client, &node, &format!("lease keep-alive {lease}"));
        // Four renewals take as long as the TTL, so the lease would otherwise have expired.
        let line = format!("lease {lease} keepalived with TTL(2)\n");
        renewal.wait_for(&line.repeat(4));
        run(&node, &format!("lease revoke {lease}"));
        assert_eq!(renewal.wait().code(), Some(0));
        let output = renewal.output().replace(&line, "");
        output.replace(&lease, "ID")
    });
    assert_eq!(outcomes, ["lease ID expired or revoked.\n"; 2].map(str::to_owned));
}

#[test]
fn the_clients_exclude_each_other_from_a_lock() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    let [etcdctl, kvctl] = clients();
    for (first, second) in [(&etcdctl, &kvctl), (&kvctl, &etcdctl), (&kvctl, &kvctl)] {
        let mut holder = Running::start(first, &node, "lock backup");
        holder.wait_for("backup/");
        let mut waiting = Running::start(second, &node, "lock backup");
        let keys = || run(&node, "get backup/ --prefix").matches("backup/").count();
        wait_until("the key of the second client", || keys() >= 2);
        assert_eq!(waiting.output(), "", "the lock is held");

        // A client that gives up leaves the queue.
        let mut impatient = Running::start(second, &node, "lock backup");
        wait_until("the key of the third client", || keys() >= 3);
        assert_eq!(impatient.stop(Signal::INT), Some(1));
        assert!(impatient.errors().contains("Error: context canceled\n"));

        assert_eq!(holder.stop(Signal::TERM), Some(0), "{}", holder.errors());
        waiting.wait_for("backup/");
        assert_eq!(waiting.stop(Signal::INT), Some(0), "{}", waiting.errors());
        assert_eq!(run(&node, "get backup/ --prefix"), "");
    }
}

#[test]
fn a_command_is_terminated_when_its_lock_is_lost() {
    let host = address();
    let _node = Node::start(&host);
    let (node, relay) = (endpoint(&host), Relay::start(&endpoint(&host)));
    let words = ["lock", "backup", "--ttl", "2", "--", "/bin/sh", "-c"];
    let script =
        "trap 'echo terminated; exit 7' TERM; echo locked; while :; do /bin/sleep 0.05; done";
    let words = [&words[..], &[script]].concat();
    let mut lock = Running::start_with(&kvctl(), &relay.endpoint, &words);
    lock.wait_for("locked\n");
    relay.cut();
    lock.wait_for("terminated\n");
    assert_eq!(lock.wait().code(), Some(1));
    assert!(lock.errors().contains("Error: session expired\n"), "{}", lock.errors());
    // The lease expires at the server too, so another client gets the lock.
    Running::start(&kvctl(), &node, "lock backup").wait_for("backup/");
}

#[test]
fn a_signal_reaches_the_command_that_holds_a_lock() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    let script = "trap 'exit 7' TERM; echo locked; while :; do /bin/sleep 0.05; done";
    let words = ["lock", "backup", "--", "/bin/sh", "-c", script];
    let mut lock = Running::start_with(&kvctl(), &node, &words);
    lock.wait_for("locked\n");
    assert_eq!(lock.stop(Signal::TERM), Some(7));
    assert_eq!(run(&node, "get backup/ --prefix"), "", "the lock is released");
}

#[test]
fn the_clients_elect_and_observe_the_same_leader() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    let mut observers = clients().map(|client| Running::start(&client, &node, "elect -l chair"));
    let [etcdctl, kvctl] = clients();
    let mut first = Running::start(&etcdctl, &node, "elect chair ada");
    first.wait_for("ada\n");
    observers.iter_mut().for_each(|observer| observer.wait_for("ada\n"));
    let mut second = Running::start(&kvctl, &node, "elect chair bob");
    let keys = || run(&node, "get chair/ --prefix").matches("chair/").count();
    wait_until("the key of the second candidate", || keys() >= 2);
    assert_eq!(second.output(), "");
    assert_eq!(first.stop(Signal::TERM), Some(0), "{}", first.errors());
    second.wait_for("bob\n");
    observers.iter_mut().for_each(|observer| observer.wait_for("bob\n"));

    // A leader may publish another value.
    let key = second.output().lines().next().expect("key in output").to_owned();
    run(&node, &format!("put {key} eve"));
    observers.iter_mut().for_each(|observer| observer.wait_for("eve\n"));
    assert_eq!(second.stop(Signal::INT), Some(0), "{}", second.errors());
    let [etcdctl, kvctl] = &mut observers;
    assert_eq!(kvctl.stop(Signal::INT), Some(0));
    assert_eq!(etcdctl.output(), kvctl.output());
}

#[test]
fn a_mirror_survives_failures_and_compactions() {
    let [source_host, destination_host] = [address(), address()];
    let mut source_node = Node::start(&source_host);
    let mut destination_node = Node::start(&destination_host);
    let (source, destination) = (endpoint(&source_host), endpoint(&destination_host));
    let relay = Relay::start(&source);
    run(&source, "put a/old 1");
    run(&source, "put other 1");
    run(&destination, "put b/own 1");
    let line = format!("make-mirror --prefix a/ --dest-prefix b/ {destination}");
    let _mirror = Running::start(&kvctl(), &relay.endpoint, &line);
    let copied = |expected: &str| {
        let mut found = String::new();
        wait_until(&format!("{expected:?} at the destination"), || {
            found = run(&destination, "get a --from-key --command-timeout 60s").replace('\n', " ");
            found.trim_end() == expected
        });
    };
    copied("b/old 1 b/own 1");
    run(&source, "put a/new 2");
    copied("b/new 2 b/old 1 b/own 1");

    // Both nodes restart.
    for node in [&mut source_node, &mut destination_node] {
        node.process.kill().expect("kill node");
    }
    source_node.process.start().expect("restart node");
    run(&source, "put a/new 3 --command-timeout 60s");
    run(&source, "del a/old");
    destination_node.process.start().expect("restart node");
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

/// Puts the keys `a/0000`, `a/0001` and so on.
fn put_many(node: &str, keys: usize) {
    let numbers: Vec<usize> = (0..keys).collect();
    for numbers in numbers.chunks(100) {
        let mut txn = Running::start(&kvctl(), node, "txn");
        let puts: String = numbers.iter().map(|key| format!("put a/{key:04} 1\n")).collect();
        // No comparisons, and nothing to do if they fail.
        txn.write(&format!("\n{puts}\n"));
        txn.wait_for("SUCCESS");
        assert!(txn.wait().success(), "{}", txn.errors());
    }
}

#[test]
fn a_mirror_restarts_after_a_compaction_during_the_copy() {
    let host = address();
    let _node = Node::start(&host);
    let (node, relay) = (endpoint(&host), Relay::start(&endpoint(&host)));
    // One more than the mirror's page size.
    put_many(&node, 1001);
    relay.cut();
    let line =
        format!("--command-timeout 1s make-mirror --prefix a/ --dest-prefix b/ {}", relay.endpoint);
    let mirror = Running::start(&kvctl(), &node, &line);
    wait_until("the first page", || mirror.errors().contains("waiting for a server"));
    run(&node, "del a/0000 a/0900");
    let revision = run(&node, "put a/last 1 -w fields");
    let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    run(&node, &format!("compaction {}", revision.expect("revision in output")));
    relay.restore();
    let keys =
        |prefix| run(&node, &format!("get {prefix} --prefix --keys-only")).replace(prefix, "");
    let expected = keys("a/");
    wait_until("the copy", || {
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
        wait_until("the response", || {
            let sent = read_some(&mut self.client);
            self.node.write_all(&sent).expect("write to node");
            let responses = self.receive();
            self.client.write_all(&responses).expect("write to client");
            self.completed() == requests
        });
    }

    /// Delivers the requests that the client sent before it disconnected, but not their
    /// cancellations. Waits until this many requests have completed.
    fn send_late(mut self, requests: usize) {
        self.client.set_read_timeout(None).expect("clear read timeout");
        let mut sent = Vec::new();
        // An error means that the client has closed the connection.
        let _ = self.client.read_to_end(&mut sent);
        let is_request = |frame: &&[u8]| matches!(frame[3], DATA | HEADERS);
        let late: Vec<&[u8]> = frames(&sent).filter(is_request).collect();
        self.node.write_all(&late.concat()).expect("write to node");
        wait_until("the late response", || {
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

#[test]
fn a_late_transaction_of_a_mirror_changes_nothing() {
    let host = address();
    let _node = Node::start(&host);
    let node = endpoint(&host);
    run(&node, "put a/old 1");
    let listener = TcpListener::bind((address(), 2379)).expect("bind test address");
    let slow = listener.local_addr().expect("get local address");
    let line = format!("--command-timeout 1s make-mirror --prefix a/ --dest-prefix b/ {slow}");
    let _mirror = Running::start(&kvctl(), &node, &line);
    let copy = || run(&node, "get b/ --prefix").replace('\n', " ");
    let copied = |expected| wait_until("the copy", || copy() == expected);
    let (client, _) = listener.accept().expect("accept mirror");
    let mut first = SlowConnection::new(client, &node);
    // The mirror looks for a key at the destination, then copies the first key.
    first.forward(2);
    copied("b/old 1 ");

    // This change is held in flight. The mirror retries it on another connection.
    run(&node, "put a/new 2");
    let (client, _) = listener.accept().expect("accept mirror's reconnect");
    let second = TcpStream::connect(&node).expect("connect to node");
    let _second = [forward(&client, &second), forward(&second, &client)];
    copied("b/new 2 b/old 1 ");
    run(&node, "del a/new");
    copied("b/old 1 ");
    first.send_late(3);
    assert_eq!(copy(), "b/old 1 ");
}
