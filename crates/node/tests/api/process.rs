//! Runs the `balsa` binary as a child process.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use testkit::process::loopback;
use tokio::net::TcpStream;

use super::support::{send_http, until};

/// A command that starts the binary, without the `ETCD_` variables of this process.
pub fn balsa() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_balsa"));
    for (variable, _) in std::env::vars_os() {
        if variable.as_encoded_bytes().starts_with(b"ETCD_") {
            command.env_remove(variable);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// Runs the binary until it exits. Returns its exit code, standard output and standard error.
pub fn run(flags: &[&str]) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = balsa().args(flags).output().expect("run balsa");
    let text = |bytes| String::from_utf8(bytes).expect("output is UTF-8");
    (status.code(), text(stdout), text(stderr))
}

/// A running `balsa` process: a node or a `balsa dev` cluster. Killed on drop.
pub struct Running {
    child: Child,
    log: PathBuf,
    /// The address reserved for this process.
    pub ip: Ipv4Addr,
}

impl Running {
    /// Starts a single node with its data in `directory`.
    pub fn node(directory: &Path, flags: &[&str]) -> Running {
        let ip = loopback();
        let (client, peer) = (format!("http://{ip}:2379"), format!("http://{ip}:2380"));
        let mut command = balsa();
        command
            .args(["--name", "n1", "--listen-client-urls", &client])
            .args(["--advertise-client-urls", &client, "--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(flags);
        Running::start(command, directory, ip)
    }

    /// Spawns a command in a directory and redirects its stderr to a file there.
    pub fn start(mut command: Command, directory: &Path, ip: Ipv4Addr) -> Running {
        let log = directory.join("stderr");
        let file = File::create(&log).expect("create log file");
        // A separate process group shields the child from the terminal's signals.
        command.current_dir(directory).stderr(file).process_group(0);
        let child = command.spawn().expect("spawn balsa");
        Running { child, log, ip }
    }

    /// The client address.
    pub fn client(&self) -> SocketAddr {
        SocketAddr::from((self.ip, 2379))
    }

    /// The child process.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The log so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the node serves reads and writes.
    pub async fn ready(&mut self) {
        let what = "node is ready";
        until(what, async || {
            let ended = self.child.try_wait().expect("poll process status");
            assert!(ended.is_none(), "process exited: {ended:?}\n{}", self.log());
            self.log().contains("ready to serve client requests")
        })
        .await;
    }

    /// Sends an HTTP request. Returns the response's head and body.
    pub async fn page(&self, path: &str) -> (String, String) {
        send_http(self.client(), &format!("GET {path} HTTP/1.0\r\n\r\n")).await
    }

    /// Whether the client address accepts connections.
    pub async fn listens(&self) -> bool {
        TcpStream::connect(self.client()).await.is_ok()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("send signal");
    }

    /// Waits for the process to exit.
    pub async fn ended(&mut self) -> ExitStatus {
        let mut status = None;
        until("process exits", async || {
            status = self.child.try_wait().expect("poll process status");
            status.is_some()
        })
        .await;
        status.expect("process has exited")
    }

    /// Sends SIGTERM. The process must exit with code 0 within seconds.
    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let ended = tokio::time::timeout(Duration::from_secs(8), self.ended()).await;
        let status = ended.expect("process exits in time");
        assert_eq!(status.code(), Some(0), "{}", self.log());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the log of the process:\n{}", self.log());
        }
    }
}
