//! Tests `kvctl` against faulty servers, with real sockets and processes.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::node::{self, Node, address};

/// The result of running `kvctl`.
struct Run {
    /// The exit code.
    code: Option<i32>,
    stdout: String,
    stderr: String,
    /// How long it took.
    took: Duration,
}

impl From<(Output, Duration)> for Run {
    fn from((output, took): (Output, Duration)) -> Run {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Run {
            code: output.status.code(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
            took,
        }
    }
}

/// `kvctl` in an empty environment.
fn kvctl() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.env_clear().stdin(Stdio::null());
    command
}

/// Runs `kvctl` with these endpoints and the arguments in the line.
fn run(endpoints: &[String], line: &str) -> Run {
    let mut command = kvctl();
    command.arg("--endpoints").arg(endpoints.join(","));
    command.args(line.split_whitespace().map(OsStr::new));
    run_command(&mut command)
}

/// Runs a command to completion, relying on kvctl's timeouts.
fn run_command(command: &mut Command) -> Run {
    let began = Instant::now();
    let output = command.output().expect("run kvctl");
    Run::from((output, began.elapsed()))
}

/// The endpoint of the node at a host.
fn endpoint(host: &str) -> String {
    format!("{host}:{}", node::CLIENT_PORT)
}

/// Timeouts that are much longer than the command takes if it does not wait for a silent server.
const LONG_TIMEOUTS: &str = "--dial-timeout 30s --command-timeout 60s";
/// The time limit for such a command, with headroom for a busy machine.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// An address where the kernel accepts connections, but no process handles them.
fn silent_server() -> (TcpListener, String) {
    let listener = TcpListener::bind((address(), 2379)).expect("bind test address");
    let endpoint = listener.local_addr().expect("get local address").to_string();
    (listener, endpoint)
}

#[test]
fn a_silent_server_does_not_delay_a_command() {
    let (_listener, silent_server) = silent_server();
    let host = address();
    let mut node = Node::start(&host);
    let endpoints = [silent_server, endpoint(&host)];

    let put = run(&endpoints, &format!("put colour green {LONG_TIMEOUTS}"));
    assert_eq!((put.code, put.stdout.as_str()), (Some(0), "OK\n"), "{}", put.stderr);
    assert!(put.took < TIME_LIMIT, "{:?}", put.took);
    let get = run(&endpoints, &format!("get colour --print-value-only {LONG_TIMEOUTS}"));
    assert_eq!((get.code, get.stdout.as_str()), (Some(0), "green\n"), "{}", get.stderr);
    assert!(get.took < TIME_LIMIT, "{:?}", get.took);
    node.check();
}

#[cfg(feature = "etcd-tests")]
#[test]
fn top_reports_that_etcd_has_no_monitor_service() {
    let host = address();
    let mut node = Node::start(&host);
    let top = run(&[endpoint(&host)], "top --once");
    assert_eq!((top.code, top.stdout.as_str()), (Some(1), ""), "{}", top.stderr);
    assert!(top.stderr.starts_with("Error: the server is not Balsa"), "{}", top.stderr);
    let table = run(&[endpoint(&host)], "top -w fields");
    assert_eq!(table.code, Some(4), "{}", table.stderr);
    node.check();
}

/// `top` runs on a terminal that `script` provides.
#[cfg(feature = "etcd-tests")]
#[test]
fn top_runs_without_a_server_and_restores_the_terminal() {
    let (_listener, silent_server) = silent_server();
    let program = env!("CARGO_BIN_EXE_kvctl");
    let line = format!("stty cols 80 rows 24; {program} --endpoints {silent_server} top");
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("TERM", "xterm");
    let mut script =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn script");
    let (mut keys, mut screen) = (script.stdin.take(), script.stdout.take().expect("piped stdout"));
    let mut drawn = Vec::new();
    while !String::from_utf8_lossy(&drawn).contains("waiting") {
        let mut part = [0; 1024];
        let length = screen.read(&mut part).expect("read screen");
        assert_ne!(length, 0, "top exited early: {}", drawn.escape_ascii());
        drawn.extend_from_slice(&part[..length]);
    }
    keys.take().expect("piped stdin").write_all(b"q").expect("send key");
    screen.read_to_end(&mut drawn).expect("read screen");
    assert!(script.wait().expect("wait for script").success());
    let drawn = String::from_utf8_lossy(&drawn);
    let (opened, closed) = (drawn.find("\x1b[?1049h"), drawn.find("\x1b[?1049l"));
    assert!(opened.is_some() && opened < closed, "the screen is not restored: {drawn:?}");
}

#[test]
fn a_paused_node_does_not_delay_a_command() {
    let [paused_host, host] = [address(), address()];
    let paused = Node::start(&paused_host);
    let mut node = Node::start(&host);
    paused.process.pause().expect("pause node");
    let endpoints = [endpoint(&paused_host), endpoint(&host)];

    let put = run(&endpoints, &format!("put colour green {LONG_TIMEOUTS}"));
    assert_eq!((put.code, put.stdout.as_str()), (Some(0), "OK\n"), "{}", put.stderr);
    assert!(put.took < TIME_LIMIT, "{:?}", put.took);
    node.check();
}

#[test]
fn a_server_that_starts_late_is_found() {
    let (_listener, silent_server) = silent_server();
    let host = address();
    let endpoints = [silent_server, endpoint(&host)];
    let waiting = std::thread::spawn(move || run(&endpoints, &format!("get a {LONG_TIMEOUTS}")));
    let mut node = Node::start(&host);
    let get = waiting.join().expect("join thread");
    assert_eq!(get.code, Some(0), "{}", get.stderr);
    assert!(get.took < TIME_LIMIT, "{:?}", get.took);
    node.check();
}

#[test]
fn the_command_timeout_applies_to_everything() {
    let (_listener, silent_server) = silent_server();
    let endpoints = [silent_server.clone()];
    for line in ["get a", "put a b", "endpoint health", "endpoint status", "member list"] {
        let ended = run(&endpoints, &format!("{line} --dial-timeout 60s --command-timeout 500ms"));
        assert_eq!(ended.code, Some(1), "{line}: {}", ended.stderr);
        assert!(ended.took < TIME_LIMIT, "{line}: {:?}", ended.took);
    }
    let get = run(&endpoints, "get a --dial-timeout 100ms --command-timeout 500ms");
    assert!(get.stderr.starts_with("Error: context deadline exceeded\n"), "{}", get.stderr);
    let hint = format!(
        "no connection to {silent_server} (no response within the dial timeout; check its /readyz)"
    );
    assert!(get.stderr.contains(&hint), "{}", get.stderr);
}

#[test]
fn silent_servers_are_queried_in_parallel() {
    let listeners: Vec<_> = (0..20).map(|_| silent_server()).collect();
    let endpoints: Vec<String> = listeners.iter().map(|(_, endpoint)| endpoint.clone()).collect();
    let status = run(&endpoints, "endpoint status --command-timeout 2s");
    assert_eq!(status.code, Some(1), "{}", status.stderr);
    assert_eq!(status.stderr.matches("Failed to get the status of endpoint ").count(), 20);
    // Sequential queries would take 40 s.
    assert!(status.took < TIME_LIMIT, "{:?}", status.took);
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
        let listener = TcpListener::bind((address(), 2379)).expect("bind test address");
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

#[test]
fn a_read_is_retried_on_the_next_server() {
    let faulty = FaultyServer::start(Behaviour::Closes);
    let host = address();
    let _node = Node::start(&host);
    let endpoints = [faulty.endpoint.clone(), endpoint(&host)];
    for line in ["get a", "get a --stream", "member list"] {
        let before = faulty.requests();
        let read = run(&endpoints, &format!("{line} --command-timeout 30s"));
        assert_eq!(read.code, Some(0), "{line}: {}", read.stderr);
        assert_eq!(faulty.requests(), before + 1, "{line}");
    }
}

#[test]
fn a_write_that_may_have_executed_is_not_retried() {
    let faulty = FaultyServer::start(Behaviour::Closes);
    let host = address();
    let _node = Node::start(&host);
    let endpoints = [faulty.endpoint.clone(), endpoint(&host)];
    for line in ["put cut off", "del cut", "compaction 1"] {
        let write = run(&endpoints, &format!("{line} --command-timeout 30s"));
        assert_eq!(write.code, Some(1), "{line}: {}", write.stderr);
        let words = "Error: rpc error: code = Unavailable desc = the connection broke before the response arrived: ";
        assert!(write.stderr.starts_with(words), "{line}: {}", write.stderr);
        assert!(write.stderr.contains("kvctl: the write may have been applied"), "{line}");
    }
    assert_eq!(faulty.requests(), 3);
    let get = run(&endpoints[1..], "get cut");
    assert_eq!((get.code, get.stdout.as_str()), (Some(0), ""), "{}", get.stderr);
}

#[test]
fn a_write_that_certainly_did_not_execute_is_retried() {
    let faulty = FaultyServer::start(Behaviour::Rejects);
    let host = address();
    let _node = Node::start(&host);
    let endpoints = [faulty.endpoint.clone(), endpoint(&host)];
    let put = run(&endpoints, "put colour green --command-timeout 30s");
    assert_eq!((put.code, put.stdout.as_str()), (Some(0), "OK\n"), "{}", put.stderr);
    assert_eq!(faulty.requests(), 1);
}

#[test]
fn a_timeout_has_a_hint() {
    let faulty = FaultyServer::start(Behaviour::Hangs);
    let endpoints = [faulty.endpoint.clone()];
    for (line, words) in [
        ("put a b", "the write may have been applied, so read before retrying"),
        ("defrag", "continues the operation, and still accepts reads and writes"),
    ] {
        let ended = run(&endpoints, &format!("{line} --command-timeout 500ms"));
        assert_eq!(ended.code, Some(1), "{line}: {}", ended.stderr);
        assert!(ended.stderr.contains(words), "{line}: {}", ended.stderr);
    }
}

/// A server that sends the same bytes to each client, and closes the connection.
fn server_that_sends(bytes: &'static [u8]) -> String {
    let listener = TcpListener::bind((address(), 2379)).expect("bind test address");
    let endpoint = listener.local_addr().expect("get local address").to_string();
    // The thread lives until the test process exits.
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| respond(stream, bytes)));
    endpoint
}

fn respond(mut stream: impl Read + Write, bytes: &[u8]) {
    // If the client disconnects early, the error does not matter.
    let _ = stream.read(&mut [0; 64]).and_then(|_| stream.write_all(bytes));
}

fn get(endpoint: &str) -> Run {
    run(&[endpoint.to_owned()], "get a --command-timeout 1s")
}

#[test]
fn other_protocols_are_recognized() {
    let tls = server_that_sends(b"\x15\x03\x01\x00\x02\x02\x46");
    let old = server_that_sends(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    let other = server_that_sends(b"220 mail.example ESMTP\r\n");
    let mute = server_that_sends(b"");
    for (endpoint, words) in [
        (tls, "the server requires TLS: use https://"),
        (old, "the server speaks only HTTP/1: is this its client port?"),
        (other, "the server does not speak HTTP/2: is this its client port?"),
        (mute, "the server accepted the connection, then closed it"),
        (format!("{}:2379", address()), "connection refused: nothing is listening on port 2379"),
    ] {
        let get = get(&endpoint);
        assert_eq!(get.code, Some(1), "{}", get.stderr);
        assert!(get.stderr.starts_with("Error: context deadline exceeded\n"), "{}", get.stderr);
        let hint = format!("kvctl: no connection to {endpoint} ({words}");
        assert!(get.stderr.contains(&hint), "{words}: {}", get.stderr);
        let flag = if words.contains("TLS") { "see --cacert" } else { "set --endpoints" };
        assert!(get.stderr.contains(flag), "{}", get.stderr);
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
    let get = get(&format!("unix://{}", path.display()));
    assert!(get.stderr.contains("a.sock (the server speaks only HTTP/1"), "{}", get.stderr);
}

#[test]
fn a_malformed_endpoint_is_an_immediate_error() {
    for (endpoint, words) in [
        ("ftp://127.0.0.1:2379", "the scheme must be http, https, unix or unixs"),
        ("http://", "invalid endpoint"),
        ("127.0.0.1:port", "invalid endpoint"),
    ] {
        let get = run(&[endpoint.to_owned()], "get a --command-timeout 60s");
        assert_eq!(get.code, Some(128), "{endpoint}: {}", get.stderr);
        assert!(get.stderr.contains(words), "{endpoint}: {}", get.stderr);
        assert!(get.stderr.contains("\nkvctl: "), "{endpoint}: {}", get.stderr);
    }
}

#[test]
fn endless_input_is_rejected() {
    let endless = std::fs::File::open("/dev/zero").expect("open /dev/zero");
    let mut command = kvctl();
    command.args(["put", "a", "--endpoints", &format!("{}:2379", address())]);
    let also_endless = endless.try_clone().expect("clone descriptor");
    let put = run_command(command.stdin(Stdio::from(endless)));
    assert_eq!(put.code, Some(1), "{}", put.stderr);
    let words = "Error: rpc error: code = ResourceExhausted desc = trying to send message larger than max (over 2097152 vs. 2097152)\n";
    assert!(put.stderr.starts_with(words), "{}", put.stderr);

    let mut command = kvctl();
    command.args(["txn", "--endpoints", &format!("{}:2379", address())]);
    let txn = run_command(command.stdin(Stdio::from(also_endless)));
    assert_eq!(txn.code, Some(1), "{}", txn.stderr);
    assert!(txn.stderr.starts_with(words), "{}", txn.stderr);
}

#[test]
fn an_unknown_setting_in_the_config_file_is_named() {
    let directory = tempfile::tempdir().expect("create temp dir");
    let path = directory.path().join("config.yaml");
    std::fs::write(&path, "endpoints: 127.0.0.1:1\nhexx: true\n").expect("write config file");
    let get = run_command(kvctl().args(["get", "a"]).env("KVCTL_CONFIG", &path));
    assert_eq!(get.code, Some(128), "{}", get.stderr);
    let words = format!("Error: {}, line 2: unknown key \"hexx\"\n", path.display());
    assert!(get.stderr.starts_with(&words), "{}", get.stderr);
}

#[test]
fn each_shell_gets_a_completion_script() {
    for (shell, mark) in [
        ("bash", "complete -F _kvctl"),
        ("zsh", "#compdef kvctl"),
        ("fish", "complete -c kvctl"),
        ("powershell", "Register-ArgumentCompleter"),
    ] {
        let script = run_command(kvctl().args(["completion", shell]));
        assert_eq!((script.code, script.stderr.as_str()), (Some(0), ""), "{shell}");
        assert!(script.stdout.contains(mark), "{shell}: {}", script.stdout);
        assert!(script.stdout.contains("endpoints"), "{shell}");
        assert!(script.stdout.contains("compaction"), "{shell}");
    }
}

/// Only Balsa has these commands.
#[cfg(not(feature = "etcd-tests"))]
#[test]
fn keys_are_listed_searched_and_shown_with_their_history() {
    let host = address();
    let _node = Node::start(&host);
    let stdout = |line: &str| {
        let run = run(&[endpoint(&host)], line);
        assert_eq!(run.code, Some(0), "{line}: {}", run.stderr);
        run.stdout
    };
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
    assert!(run(&[endpoint(&host)], "ls --rev 2").stderr.contains("has been compacted"));
}
