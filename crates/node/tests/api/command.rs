//! Runs `balsa` with the command line under test, in an empty working directory.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Output};

use balsa_proto::etcdserverpb::kv_client::KvClient;
use balsa_testkit::ports;
use balsa_testkit::process::{NO_ELECTIONS, Process, Spec};
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::support::send_http;

const BALSA: &str = env!("CARGO_BIN_EXE_balsa");
pub(crate) const READY: &str = "ready to serve client requests";

/// Runs the binary until it exits. Returns its exit code, standard output and standard error.
pub(crate) fn run(flags: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(BALSA).env_clear().args(flags).output();
    let Output { status, stdout, stderr } = output.expect("run balsa");
    let text = |bytes| String::from_utf8(bytes).expect("output is UTF-8");
    (status.code(), text(stdout), text(stderr))
}

/// A [`Process`] with a working directory, and with addresses for its flags.
pub(crate) struct Balsa {
    pub process: Process,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    directory: TempDir,
}

impl Balsa {
    pub(crate) fn unstarted() -> Balsa {
        let directory = tempfile::tempdir().expect("create temp dir");
        let process = Process::new(Spec {
            name: "balsa".to_owned(),
            program: BALSA.into(),
            args: Vec::new(),
            env: Vec::new(),
            log: directory.path().join("output"),
        });
        Balsa { process, client: ports::address(), peer: ports::address(), directory }
    }

    /// Starts a single node with these extra flags.
    pub(crate) fn node(flags: &str) -> Balsa {
        let mut node = Balsa::unstarted();
        node.start_node(flags);
        node
    }

    /// The flags of a single node named n1. Later flags override them.
    pub(crate) fn node_flags(&self) -> String {
        let Balsa { client, peer, .. } = self;
        format!(
            "--name n1 {NO_ELECTIONS} \
             --listen-client-urls http://{client} --advertise-client-urls http://{client} \
             --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}"
        )
    }

    /// Starts the process with [`Balsa::node_flags`] and these.
    pub(crate) fn start_node(&mut self, flags: &str) {
        self.start_with(&format!("{} {flags}", self.node_flags()), |command| command);
    }

    /// Starts the process with only these arguments, and with an empty log.
    pub(crate) fn start_with(
        &mut self,
        args: &str,
        adjust: impl FnOnce(&mut Command) -> &mut Command,
    ) {
        fs::write(&self.process.spec().log, "").expect("clear the log");
        let started = self.process.start_with(|command| {
            adjust(command.current_dir(&self.directory).args(args.split_whitespace()))
        });
        started.expect("start balsa");
    }

    /// A path in the working directory.
    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.directory.path().join(relative)
    }

    /// Standard output and standard error since the last start.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.process.spec().log).expect("read the log")
    }

    /// Waits for a text in the log, and fails if the process exits first.
    pub(crate) fn wait_for_log(&mut self, text: &str) {
        until_blocking(&format!("{text:?} in the log"), || {
            self.process.check().expect("the process is running");
            self.log().contains(text)
        });
    }

    /// Waits until the node serves reads and writes.
    pub(crate) fn ready(&mut self) {
        self.wait_for_log(READY);
    }

    /// A client of the `KV` service.
    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        KvClient::connect(format!("http://{}", self.client)).await.expect("connect to node")
    }

    /// Sends an HTTP request. Returns the response's head and body.
    pub(crate) async fn page(&self, path: &str) -> (String, String) {
        send_http(self.client, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
    }

    /// Whether the client address accepts connections.
    pub(crate) fn listens(&self) -> bool {
        TcpStream::connect(self.client).is_ok()
    }

    /// Waits for the process to exit.
    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        self.process.wait(STEP_TIMEOUT).expect("the process exits").code()
    }

    /// Sends SIGTERM. The process must exit with code 0.
    pub(crate) fn stop(&mut self) {
        assert_eq!(self.process.stop(STEP_TIMEOUT).expect("the process exits").code(), Some(0));
    }
}

impl Drop for Balsa {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the log ends with:\n{}", self.process.log_end());
        }
    }
}
