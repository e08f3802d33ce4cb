//! One node of the cluster: a child process.
//!
//! Its standard input is a pipe from this process. When this process stops the node or dies, the
//! pipe closes and the node stops.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use balsa_node::replica::directory::{DataDir, is_set_aside, member_dir};
use balsa_node::replica::identity::dismissal;
use balsa_raft_core::StopReason;
use rustix::process::Signal;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{DevError, TOKEN, shell_line, system};
use crate::flags::{DevConfig, table};
use crate::pid_file;
use crate::serve::READY;

/// How many lines of a node's log are shown when it fails.
const LAST_LINES: usize = 5;
/// The name of the readiness check that is polled to see whether a node serves. It is the last
/// check that a joining node passes.
///
/// The node logs every failed check. To keep that noise out of `describe_log`, log lines that
/// contain this name are skipped there.
const PROBE: &str = "non_learner";
/// How long to wait for the response to a probe. A paused node would never respond.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Starting,
    Serving,
    /// The process is running, but its data directory was deleted.
    Wiped,
    Ended(ExitStatus),
}

pub(super) struct NodeProcess {
    pub name: String,
    pub client: SocketAddr,
    pub log: PathBuf,
    pub child: Child,
    pub state: State,
    data_dir: PathBuf,
    /// The command to restart the node by hand.
    command: String,
    /// The offset in the log file at which the output of this process starts.
    log_start: u64,
    /// The old data directories that the node has renamed in order to start over.
    set_aside: Vec<PathBuf>,
}

impl NodeProcess {
    pub(super) fn start(settings: &DevConfig, index: u16) -> Result<NodeProcess, DevError> {
        let name = settings.name(index);
        let log = settings.data_dir.join(format!("{name}.log"));
        // Absolute, so that the command to restart the node works in any directory.
        let data_dir = std::path::absolute(settings.data_dir.join(&name));
        let data_dir = data_dir.map_err(system("cannot find the working directory"))?;

        let opened = File::options().create(true).append(true).open(&log);
        let file = opened.map_err(system(format!("cannot open {}", log.display())))?;
        let log_start = file.metadata().map_or(0, |data| data.len());

        // Remove a leftover pid file. After a power loss, its id may belong to another process.
        let _ = fs::remove_file(data_dir.with_extension("pid"));

        let program = std::env::current_exe().map_err(system("cannot find the balsa binary"))?;
        let line = flags(settings, index, &data_dir);
        let command = format!("{} {}", shell_line(&[program.to_string_lossy()]), shell_line(&line));

        let mut child = Command::new(program);
        child.args(line).arg("--stop-with-stdin").stdin(Stdio::piped());
        child.stdout(Stdio::null()).stderr(file);
        // Ctrl-C in the terminal must reach only this process, which then stops the children.
        child.process_group(0);
        for (variable, _) in std::env::vars_os() {
            if variable.as_encoded_bytes().starts_with(b"ETCD_") {
                child.env_remove(variable);
            }
        }

        let child = child.spawn().map_err(system(format!("cannot start {name}")))?;
        let client = SocketAddr::new(settings.host, settings.client_port(index));
        let state = State::Starting;
        let set_aside = list_set_aside(&data_dir);
        Ok(NodeProcess { name, client, log, child, state, data_dir, command, log_start, set_aside })
    }

    /// Returns the directory that the node has set aside since the last call, if any. Such a node
    /// starts over with an empty directory, so its state is reset to starting.
    pub(super) fn poll_set_aside(&mut self) -> Option<PathBuf> {
        let known = std::mem::replace(&mut self.set_aside, list_set_aside(&self.data_dir));
        let new = self.set_aside.iter().find(|path| !known.contains(path))?;
        if !matches!(self.state, State::Ended(_)) {
            self.state = State::Starting;
        }
        Some(new.clone())
    }

    /// Checks on the node's process and its data directory. Returns the new `State` if it has
    /// changed since the last check.
    pub(super) async fn poll(&mut self) -> Option<State> {
        let before = self.state;
        if let Some(status) = self.exit_status() {
            self.state = State::Ended(status);
        } else if before != State::Starting && !member_dir(&self.data_dir).join("log").exists() {
            self.state = State::Wiped;
        } else if before != State::Serving && self.serves().await {
            self.state = State::Serving;
        }
        (self.state != before).then_some(self.state)
    }

    /// The exit status, if the node has exited.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok()??;
        // Remove the pid file only if its process is gone, since the user may have restarted the
        // node by hand.
        pid_file::remove_if_stale(&self.data_dir.with_extension("pid"));
        Some(status)
    }

    /// Says why the node has exited, and how to bring it back.
    pub(super) fn describe_exit(&self, status: ExitStatus) -> String {
        let NodeProcess { name, command, .. } = self;
        match dismissal(&DataDir::from(&self.data_dir)) {
            Ok(Some(StopReason::Removed)) => {
                return format!(
                    "{name} ended, because it was removed. It joins as a new member when you restart \
                     the cluster, or when you run this in another terminal:\n\n  rm -rf {} && {command}",
                    shell_line(&[self.data_dir.to_string_lossy()])
                );
            }
            // Its directory may have writes that the others lack.
            Ok(Some(_)) => {
                return format!(
                    "{}\n\n{name} ended, and cannot run with this directory again. Restarting the \
                     cluster sets the directory aside, and lets {name} join as a new member.",
                    self.describe_log()
                );
            }
            Ok(None) | Err(_) => {}
        }

        let was_stopped = status.success() || status.signal() == Some(Signal::KILL.as_raw());
        let log = if was_stopped { String::new() } else { self.describe_log() + "\n\n" };
        format!(
            "{log}{name} ended ({status}). To start it again, run this in another terminal, and stop \
             it there when you are done. If a majority has lost its data, restart the whole cluster \
             instead, which tells you how to recover.\n\n  {command}"
        )
    }

    /// Returns a message with the last lines that the node has logged since it was started.
    pub(super) fn describe_log(&self) -> String {
        let log = self.log_since_start();
        let lines = log.lines().filter(|line| !line.contains(PROBE));
        let mut lines: Vec<String> = lines.rev().take(LAST_LINES).map(readable).collect();
        lines.reverse();
        format!("The log {} ends with:\n  {}", self.log.display(), lines.join("\n  "))
    }

    /// Whether the node serves requests.
    ///
    /// The ready line in the log proves that this process, and not another, owns the port. The
    /// probe is needed too, because a joining node logs that line while it is still a learner,
    /// which rejects most requests.
    async fn serves(&self) -> bool {
        let is_promoted = async {
            let mut stream = TcpStream::connect(self.client).await?;
            stream.write_all(format!("GET /readyz/{PROBE} HTTP/1.0\r\n\r\n").as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            io::Result::Ok(response.split(' ').nth(1) == Some("200"))
        };
        self.log_since_start().contains(READY)
            && matches!(timeout(PROBE_TIMEOUT, is_promoted).await, Ok(Ok(true)))
    }

    /// The log of this run; empty if it cannot be read.
    fn log_since_start(&self) -> String {
        let read = || -> io::Result<Vec<u8>> {
            let mut file = File::open(&self.log)?;
            file.seek(SeekFrom::Start(self.log_start))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
    }
}

fn flags(settings: &DevConfig, index: u16, data_dir: &Path) -> Vec<String> {
    let client = format!("http://{}", SocketAddr::new(settings.host, settings.client_port(index)));
    let voters: Vec<_> = (0..settings.nodes).map(|voter| settings.peer_url(voter)).collect();
    let is_replica = index >= settings.nodes;

    let mut flags = vec![
        (table::NAME, settings.name(index)),
        (table::PID_PATH, data_dir.with_extension("pid").display().to_string()),
        (table::DATA_DIR, data_dir.display().to_string()),
        (table::LISTEN_CLIENT_URLS, client.clone()),
        (table::ADVERTISE_CLIENT_URLS, client),
        (table::INITIAL_ADVERTISE_PEER_URLS, settings.peer_url(index)),
        (table::JOIN, voters.join(",")),
        // Without this, each node would keep a ballast file of up to 128 MiB, all on the same disk.
        (table::DISK_RESERVE_BYTES, "0".to_owned()),
        (table::INITIAL_CLUSTER_TOKEN, TOKEN.to_owned()),
    ];
    if index == 0 {
        flags.push((table::BOOTSTRAP_MEMBER, settings.name(index)));
    }
    // Without compaction, the demo's load would grow the history forever.
    if settings.is_demo {
        flags.push((table::AUTO_COMPACTION_RETENTION, "1h".to_owned()));
    }

    let words = flags.into_iter().flat_map(|(flag, value)| [flag.to_string(), value]);
    // This command has no password to give to a new node.
    let open_join = settings.host.is_loopback().then_some(table::OPEN_JOIN);
    let switches = [open_join, is_replica.then_some(table::READ_REPLICA)];
    words.chain(switches.into_iter().flatten().map(|flag| flag.to_string())).collect()
}

/// Turns a JSON line of the log into its level, its message and its fields.
fn readable(line: &str) -> String {
    let Ok(mut fields) = serde_json::from_str::<Map<_, _>>(line) else { return line.to_owned() };
    let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let [level, message, ..] = ["level", "msg", "ts", "caller"]
        .map(|name| fields.remove(name).map(text).unwrap_or_default());
    let fields = fields.into_iter().map(|(name, value)| format!("; {name}: {}", text(value)));
    format!("{level}: {message}{}", fields.collect::<String>())
}

fn list_set_aside(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir).into_iter().flatten().flatten();
    let set_aside = entries.filter(|entry| is_set_aside(&entry.file_name().to_string_lossy()));
    set_aside.map(|entry| entry.path()).collect()
}
