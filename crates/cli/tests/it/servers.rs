//! Tests `kvctl` against faulty servers, with real sockets and processes.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use balsa_testkit::binaries::kvctl;
use balsa_testkit::ports;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::{Running, Signal, run, with_sufficient_timeout};
use balsa_testkit::wait::until_blocking;

const TIMED_OUT: &str = "Error: context deadline exceeded\n";

/// Runs a command that must fail with this exit code, and returns its standard error.
fn fail(endpoints: &str, line: &str, code: i32) -> String {
    let mut client = Running::start(&kvctl(), endpoints, line);
    assert_eq!(client.wait().code(), Some(code), "{line}: {}", client.errors());
    client.errors()
}

/// Runs a command that must time out with this hint, and returns its standard error.
fn time_out(endpoints: &str, line: &str, hint: &str) -> String {
    with_sufficient_timeout(|timeout| {
        let errors = fail(endpoints, &format!("{line} --command-timeout {timeout:?}"), 1);
        if errors.contains(hint) { Ok(errors) } else { Err(format!("no {hint:?} in {errors}")) }
    })
}

/// An address where the kernel accepts connections, but nothing responds, as with a paused node.
struct SilentServer {
    endpoint: String,
    listener: TcpListener,
}

impl SilentServer {
    fn start() -> SilentServer {
        let address = ports::address();
        let listener = TcpListener::bind(address).expect("bind test address");
        listener.set_nonblocking(true).expect("make the listener nonblocking");
        SilentServer { endpoint: address.to_string(), listener }
    }

    fn accept(&self) -> TcpStream {
        until_blocking("a connection", || self.listener.accept()).0
    }
}

#[tokio::test]
async fn a_silent_server_does_not_delay_a_command() {
    let silent = SilentServer::start();
    let cluster = Cluster::start(1, &[]).await;
    let endpoints = format!("{},{}", silent.endpoint, cluster.endpoints()[0]);

    assert_eq!(run(&endpoints, "put colour green"), "OK\n");
    assert_eq!(run(&endpoints, "get colour --print-value-only"), "green\n");
}

#[tokio::test]
async fn a_server_that_starts_late_is_found() {
    let silent = SilentServer::start();
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let endpoints = format!("{},{}", cluster.endpoints()[0], silent.endpoint);

    let get = Running::start(&kvctl(), &endpoints, "get a");
    // The client tries the endpoints in order, so the node's port has already refused it.
    let _connection = silent.accept();
    cluster.start_all().await;
    get.finish();
}

#[test]
fn the_command_timeout_applies_to_everything() {
    let silent = SilentServer::start();
    for line in ["get a", "put a b", "endpoint health", "endpoint status", "member list"] {
        fail(&silent.endpoint, &format!("{line} --command-timeout 50ms"), 1);
    }

    let hint = format!(
        "no connection to {} (no response within the dial timeout; see the member's log)",
        silent.endpoint
    );
    let errors = time_out(&silent.endpoint, "get a --dial-timeout 50ms", &hint);
    assert!(errors.starts_with(TIMED_OUT), "{errors}");
}

#[test]
fn silent_servers_are_queried_in_parallel() {
    let servers = [(); 5].map(|()| SilentServer::start());
    let endpoints = servers.each_ref().map(|server| server.endpoint.as_str()).join(",");

    // Every server gets a connection although none has responded.
    let _status = Running::start(&kvctl(), &endpoints, "endpoint status");
    let _connections = servers.each_ref().map(SilentServer::accept);

    let errors = fail(&endpoints, "endpoint status --command-timeout 50ms", 1);
    assert_eq!(errors.matches("Failed to get the status of endpoint ").count(), servers.len());
}

#[tokio::test]
async fn a_save_replaces_the_file_of_an_interrupted_one() {
    let silent = SilentServer::start();
    let cluster = Cluster::start(1, &[]).await;
    let endpoint = &cluster.endpoints()[0];
    let directory = tempfile::tempdir().expect("create temp dir");
    let save = format!("snapshot save {}/db", directory.path().display());
    let files = || -> Vec<_> {
        let entries = fs::read_dir(&directory).expect("list the directory");
        entries.map(|entry| entry.expect("read an entry").file_name()).collect()
    };

    // A save creates its file before it connects.
    let mut interrupted = Running::start(&kvctl(), &silent.endpoint, &save);
    let _connection = silent.accept();
    assert!(fail(endpoint, &save, 5).contains("another process is writing"));
    interrupted.stop(Signal::TERM);
    assert_eq!(files(), ["db.part"]);

    run(endpoint, &save);
    assert_eq!(files(), ["db"]);
    fail(&silent.endpoint, &format!("{save} --command-timeout 50ms"), 5);
    assert_eq!(files(), ["db"]);
}

/// The length of the HTTP/2 connection preface, in bytes.
const PREFACE_BYTES: usize = 24;
/// The length of a frame's header, in bytes.
const HEADER_BYTES: usize = 9;
/// The type of a HEADERS frame, which begins a request.
const HEADERS: u8 = 1;
/// An empty SETTINGS frame.
const SETTINGS: [u8; HEADER_BYTES] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// A RST_STREAM frame for the first stream with the code REFUSED_STREAM.
const REJECTION: [u8; HEADER_BYTES + 4] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];

/// What a faulty server does with the first request of each connection.
#[derive(Clone, Copy)]
enum Behaviour {
    /// It closes the connection, as if its process was killed.
    Closes,
    /// It rejects the request.
    Rejects,
    /// It does not respond before the timeout.
    Hangs,
}

/// A faulty server, which counts its requests.
struct FaultyServer {
    endpoint: String,
    requests: Arc<AtomicUsize>,
}

impl FaultyServer {
    fn start(behaviour: Behaviour) -> FaultyServer {
        let listener = TcpListener::bind(ports::address()).expect("bind test address");
        let endpoint = listener.local_addr().expect("get local address").to_string();
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&requests);
        // The thread lives until the test process exits.
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // If the client disconnects early, the error does not matter.
                let _ = serve(stream, behaviour, &counted);
            }
        });
        FaultyServer { endpoint, requests }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

fn serve(
    mut stream: TcpStream,
    behaviour: Behaviour,
    requests: &AtomicUsize,
) -> std::io::Result<()> {
    stream.read_exact(&mut [0; PREFACE_BYTES])?;
    stream.write_all(&SETTINGS)?;
    loop {
        let mut head = [0; HEADER_BYTES];
        stream.read_exact(&mut head)?;
        let length = u64::from(u32::from_be_bytes([0, head[0], head[1], head[2]]));
        std::io::copy(&mut (&stream).take(length), &mut std::io::sink())?;
        if head[3] == HEADERS {
            requests.fetch_add(1, Ordering::SeqCst);
            match behaviour {
                Behaviour::Closes => return Ok(()),
                Behaviour::Rejects => stream.write_all(&REJECTION)?,
                Behaviour::Hangs => {}
            }
        }
    }
}

/// Runs a command whose first attempt goes to a faulty server, and returns its output.
fn run_after_fault(cluster: &mut Cluster, behaviour: Behaviour, line: &str) -> String {
    let faulty = FaultyServer::start(behaviour);
    let endpoints = format!("{},{}", faulty.endpoint, cluster.endpoints()[0]);

    // The client uses the first server that responds.
    cluster.process(0).pause().expect("pause node");
    let client = Running::start(&kvctl(), &endpoints, line);
    until_blocking("the first attempt", || faulty.requests() > 0);
    cluster.process(0).resume().expect("resume node");
    client.finish()
}

#[tokio::test]
async fn a_read_is_retried_on_the_next_server() {
    let mut cluster = Cluster::start(1, &[]).await;
    for line in ["get a", "get a --stream", "member list"] {
        run_after_fault(&mut cluster, Behaviour::Closes, line);
    }
}

#[test]
fn a_write_that_may_have_executed_is_not_retried() {
    let first = FaultyServer::start(Behaviour::Closes);
    let second = FaultyServer::start(Behaviour::Closes);
    let endpoints = format!("{},{}", first.endpoint, second.endpoint);
    for line in ["put cut off", "del cut", "compaction 1"] {
        let errors = fail(&endpoints, line, 1);
        let words = "Error: rpc error: code = Unavailable desc = the connection broke before the response arrived: ";
        assert!(errors.starts_with(words), "{line}: {errors}");
        assert!(errors.contains("kvctl: the write may have been applied"), "{line}: {errors}");
    }
    assert_eq!(first.requests() + second.requests(), 3);
}

#[tokio::test]
async fn a_write_that_certainly_did_not_execute_is_retried() {
    let mut cluster = Cluster::start(1, &[]).await;
    assert_eq!(run_after_fault(&mut cluster, Behaviour::Rejects, "put colour green"), "OK\n");
}

#[test]
fn a_timeout_has_a_hint() {
    let faulty = FaultyServer::start(Behaviour::Hangs);
    for (line, hint) in [
        ("put a b", "the write may have been applied, or may still be"),
        ("defrag", "continues the operation, and still accepts reads and writes"),
    ] {
        time_out(&faulty.endpoint, line, hint);
    }
}

/// A server that sends the same bytes to each client, and closes the connection.
fn server_that_sends(bytes: &'static [u8]) -> String {
    let listener = TcpListener::bind(ports::address()).expect("bind test address");
    let endpoint = listener.local_addr().expect("get local address").to_string();
    // The thread lives until the test process exits.
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| respond(stream, bytes)));
    endpoint
}

fn respond(mut stream: impl Read + Write, bytes: &[u8]) {
    // If the client disconnects early, the error does not matter.
    let _ = stream.read(&mut [0; 64]).and_then(|_| stream.write_all(bytes));
}

#[test]
fn other_protocols_are_recognized() {
    let tls = server_that_sends(b"\x15\x03\x01\x00\x02\x02\x46");
    let old = server_that_sends(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    let other = server_that_sends(b"220 mail.example ESMTP\r\n");
    let mute = server_that_sends(b"");
    let unused = ports::address();
    let refused = format!("connection refused: nothing is listening on port {}", unused.port());
    for (endpoint, words) in [
        (tls, "the server requires TLS: use https://"),
        (old, "the server speaks only HTTP/1: is this its client port?"),
        (other, "the server does not speak HTTP/2: is this its client port?"),
        (mute, "the server accepted the connection, then closed it"),
        (unused.to_string(), refused.as_str()),
    ] {
        let hint = format!("kvctl: no connection to {endpoint} ({words}");
        let errors = time_out(&endpoint, "get a", &hint);
        assert!(errors.starts_with(TIMED_OUT), "{errors}");
        let flag = if words.contains("TLS") { "see --cacert" } else { "set --endpoints" };
        assert!(errors.contains(flag), "{errors}");
    }
}

#[test]
fn a_server_on_a_unix_socket_is_reached() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let path = directory.path().join("a.sock");
    let listener = UnixListener::bind(&path).expect("bind socket");
    let http1 = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            respond(&stream, http1);
            // Closing the socket with unread data would make the client lose the response.
            let _ = std::io::copy(&mut &stream, &mut std::io::sink());
        }
    });
    let endpoint = format!("unix://{}", path.display());
    time_out(&endpoint, "get a", "a.sock (the server speaks only HTTP/1");
}

#[test]
fn a_malformed_endpoint_is_an_immediate_error() {
    for (endpoint, words) in [
        ("ftp://127.0.0.1:2379", "the scheme must be http, https, unix or unixs"),
        ("http://", "invalid endpoint"),
        ("127.0.0.1:port", "invalid endpoint"),
    ] {
        let errors = fail(endpoint, "get a", 128);
        assert!(errors.contains(words), "{endpoint}: {errors}");
        assert!(errors.contains("\nkvctl: "), "{endpoint}: {errors}");
    }
}

#[test]
fn endless_input_is_rejected() {
    let words = "Error: rpc error: code = ResourceExhausted desc = trying to send message larger than max (over 2097152 vs. 2097152)\n";
    for line in ["put a", "txn"] {
        let output = Command::new(kvctl())
            .env_clear()
            .args(line.split(' '))
            .arg(format!("--endpoints={}", ports::address()))
            .stdin(File::open("/dev/zero").expect("open /dev/zero"))
            .output()
            .expect("run kvctl");
        assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        assert!(output.stderr.starts_with(words.as_bytes()), "{line}: {output:?}");
    }
}

#[test]
fn an_unknown_setting_in_the_config_file_is_named() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let path = directory.path().join("config.yaml");
    std::fs::write(&path, "endpoints: 127.0.0.1:1\nhexx: true\n").expect("write config file");
    let output = Command::new(kvctl())
        .env_clear()
        .env("KVCTL_CONFIG", &path)
        .args(["get", "a"])
        .output()
        .expect("run kvctl");
    assert_eq!(output.status.code(), Some(128), "{output:?}");
    let words = format!("Error: {}, line 2: unknown key \"hexx\"\n", path.display());
    assert!(output.stderr.starts_with(words.as_bytes()), "{output:?}");
}

#[test]
fn each_shell_gets_a_completion_script() {
    for (shell, mark) in [
        ("bash", "complete -F _kvctl"),
        ("zsh", "#compdef kvctl"),
        ("fish", "complete -c kvctl"),
        ("powershell", "Register-ArgumentCompleter"),
    ] {
        let output = Command::new(kvctl())
            .env_clear()
            .args(["completion", shell])
            .output()
            .expect("run kvctl");
        assert!(output.status.success() && output.stderr.is_empty(), "{shell}: {output:?}");
        let script = String::from_utf8_lossy(&output.stdout);
        for word in [mark, "endpoints", "compaction"] {
            assert!(script.contains(word), "{shell} lacks {word:?}: {script}");
        }
    }
}

/// Only Balsa has these commands.
#[tokio::test]
async fn keys_are_listed_searched_and_shown_with_their_history() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let stdout = |line: &str| run(&node, line);
    for line in ["put app/db/host Alpha", "put app/db/port 5432", "put app/name one"] {
        stdout(line);
    }
    for line in ["put app/name two", "del app/name", "put app/name \x1b[2J", "put zoo alpha"] {
        stdout(line);
    }
    assert_eq!(stdout("ls"), "app/\nzoo\n");
    assert_eq!(stdout("ls app -l"), "       2 keys  app/db/\n          4 B  app/name\n");
    assert_eq!(stdout("ls app/ --rev 6"), "app/db/\n");
    assert_eq!(stdout("ls --limit 1 -w json"), "{\"key\":\"YXBwLw==\",\"keys\":3}\n");
    assert_eq!(stdout("find db/"), "app/db/host\napp/db/port\n");
    assert_eq!(stdout("find alpha --values"), "zoo\talpha\n");
    assert_eq!(stdout("find alpha app --values -i"), "app/db/host\tAlpha\n");
    let history = "revision 7\tversion 1\t4 B\t\"\\x1b[2J\"\nrevision 6\tdeleted\n\
                   revision 5\tversion 2\t3 B\ttwo\n";
    assert_eq!(stdout("history app/name --values --limit 3"), history);
    stdout("compaction 5");
    assert_eq!(stdout("history app/name --values"), history);
    assert!(fail(&node, "ls --rev 2", 1).contains("has been compacted"));
}

#[tokio::test]
async fn status_tells_a_member_that_waits_for_a_quorum_from_one_that_is_down() {
    let mut cluster = Cluster::unstarted(3, &[], &[]);
    cluster.process(0).start().expect("start a member");
    until_blocking("one member that is not ready", || {
        let errors = fail(&cluster.endpoints().join(","), "status --dial-timeout=1s", 1);
        if errors.matches("waiting for a leader").count() == 1 { Ok(()) } else { Err(errors) }
    });
}
