//! `balsa dev`: a local cluster for experiments. Each node is a child process.
//!
//! Each child's standard input is a pipe from this process. When this process stops the children or
//! dies, the pipe closes and they stop.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::flags::{DevConfig, table};
use crate::serve::{EXIT_FAILURE, READY};
use crate::{demo, pid_file};

/// How often to check the children.
const POLL: Duration = Duration::from_millis(50);
/// How long to wait for ports that the children of a killed `balsa dev` still use.
const PORTS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the cluster may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the children may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Why the cluster is not running.
#[derive(Debug, thiserror::Error)]
enum DevError {
    #[error("{what}: {error}")]
    System { what: String, error: io::Error },
    #[error(
        "a cluster is already running in {directory} (process {process}); stop it, or start \
         this one with another --data-dir and another --base-port"
    )]
    Busy { directory: String, process: String },
    #[error(
        "{directory} holds the cluster {found}, but {asked} was requested. Start the existing \
         one:\n\n  balsa dev {found} --data-dir {directory}\n\nor name another directory with \
         --data-dir, or remove this one"
    )]
    Other { directory: String, found: String, asked: String },
    #[error(
        "{directory} holds nodes whose addresses are not recorded: name another directory with \
         --data-dir, or remove this one"
    )]
    Foreign { directory: String },
    #[error(
        "cannot listen on {address}: {error}; stop the process that uses it, such as a node that \
         you have restarted by hand, or choose other ports with --base-port"
    )]
    Taken { address: SocketAddr, error: io::Error },
    #[error("{name} ended ({status}); its log is {log}, and ends with:\n{last}")]
    Ended { name: String, status: ExitStatus, log: String, last: String },
    #[error("all nodes have ended")]
    AllEnded,
    #[error(
        "{name} is not ready after {} s; its log is {log}, and ends with:\n{last}",
        START_TIMEOUT.as_secs()
    )]
    TooSlow { name: String, log: String, last: String },
}

/// Runs a cluster until a signal stops it.
pub(crate) fn run(settings: DevConfig) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = match runtime {
        Ok(runtime) => runtime.block_on(run_cluster(&settings)),
        Err(error) => Err(system("cannot start the runtime")(error)),
    };

    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("balsa dev: {error}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

async fn run_cluster(settings: &DevConfig) -> Result<(), DevError> {
    let no_signals = "cannot install signal handlers";
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system(no_signals))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(system(no_signals))?;

    let directory = ClusterDirectory::lock(settings)?;
    let mut cluster = LocalCluster(Vec::new());

    let run = async {
        wait_for_ports(settings, &directory).await?;
        // Only now, so that a start that could not listen can be repeated with other addresses.
        directory.record_addresses(settings)?;
        for index in 0..settings.members() {
            cluster.0.push(NodeProcess::start(settings, index)?);
        }

        cluster.wait_until_it_serves().await?;
        if settings.is_demo {
            let members: Vec<_> = cluster.0.iter().map(|node| node.client).collect();
            demo::start(&members).await.map_err(system("cannot write the sample data"))?;
        }

        print_line(&cluster.describe());
        cluster.watch().await;
        Err(DevError::AllEnded)
    };

    let ended = tokio::select! {
        ended = run => ended,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };

    if !cluster.0.is_empty() {
        print_line("stopping");
        cluster.stop().await;
    }
    ended
}

/// Checks that the ports are free. The children of a killed `balsa dev` take a moment to stop, so
/// this waits for their ports. If no cluster has run in this directory yet, another program must be
/// using the ports, and this fails immediately.
async fn wait_for_ports(
    settings: &DevConfig,
    directory: &ClusterDirectory,
) -> Result<(), DevError> {
    let start = Instant::now();
    let ports = (0..settings.members())
        .flat_map(|node| [settings.client_port(node), settings.peer_port(node)]);

    for port in ports {
        let address = SocketAddr::new(settings.host, port);
        let mut is_reported = false;
        while let Err(error) = TcpListener::bind(address) {
            let may_end = error.kind() == ErrorKind::AddrInUse && directory.is_used;
            if !may_end || start.elapsed() > PORTS_TIMEOUT {
                return Err(DevError::Taken { address, error });
            }
            if !is_reported {
                print_line(&format!(
                    "waiting for {address}: a cluster that ran here may still be stopping"
                ));
                is_reported = true;
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

struct LocalCluster(Vec<NodeProcess>);

impl LocalCluster {
    async fn wait_until_it_serves(&mut self) -> Result<(), DevError> {
        let start = Instant::now();
        loop {
            for node in &mut self.0 {
                if let Some(status) = node.ended()? {
                    return Err(node.failed(status));
                }
            }

            let Some(node) = self.0.iter().find(|node| !node.serves()) else { return Ok(()) };
            if start.elapsed() > START_TIMEOUT {
                let name = node.name.clone();
                let log = node.log.display().to_string();
                return Err(DevError::TooSlow { name, log, last: node.last_lines() });
            }
            sleep(POLL).await;
        }
    }

    /// The addresses of the nodes, and a command to try.
    fn describe(&self) -> String {
        let mut text = String::from("The cluster is ready.\n\n");
        for node in &self.0 {
            text.push_str(&format!(
                "  {}  http://{}  process {}  log {}\n",
                node.name,
                node.client,
                node.child.id(),
                node.log.display()
            ));
        }

        let endpoints: Vec<String> = self.0.iter().map(|node| node.client.to_string()).collect();
        text.push_str(&format!(
            "\nOpen the console at http://{}/console, or try:\n\n  \
             kvctl --endpoints {} put colour green\n\nCtrl-C stops all nodes.",
            endpoints[0],
            endpoints.join(",")
        ));
        text
    }

    /// Reports each node that exits, until all have exited.
    async fn watch(&mut self) {
        let mut running = self.0.len();

        while running > 0 {
            sleep(POLL).await;
            for node in &mut self.0 {
                if node.has_ended {
                    // The user may have started it again by hand, and killed that process too.
                    pid_file::remove_if_stale(&node.pid_file);
                    continue;
                }

                let Ok(Some(status)) = node.ended() else { continue };
                running -= 1;
                // The log does not explain a kill.
                if status.signal() != Some(Signal::KILL.as_raw()) {
                    let log = node.log.display();
                    print_line(&format!("\nThe log {log} ends with:\n{}", node.last_lines()));
                }
                print_line(&format!(
                    "\n{} ended ({status}). To start it again, run this in another terminal, and \
                     stop it there when you are done:\n\n  {}",
                    node.name, node.command
                ));
            }
        }
    }

    /// Stops all nodes, and kills those that do not stop in time.
    async fn stop(&mut self) {
        // They stop when the pipe closes.
        for node in &mut self.0 {
            node.child.stdin = None;
        }

        let start = Instant::now();
        for node in &mut self.0 {
            while matches!(node.ended(), Ok(None)) {
                if start.elapsed() > STOP_TIMEOUT {
                    print_line(&format!("{} did not stop in time; killing it", node.name));
                    // This fails only if the child is gone.
                    let _ = node.child.kill();
                    let _ = node.child.wait();
                }
                sleep(POLL).await;
            }
        }
    }
}

/// Like `println!`, but does not panic if nobody reads: Ctrl-C also ends the reader of a pipe, and
/// the nodes must still be stopped.
fn print_line(text: &str) {
    let _ = writeln!(io::stdout(), "{text}");
}

/// Quotes a word of a command that the user may paste into a shell.
fn quote(word: &str) -> String {
    shlex::try_quote(word).expect("paths and arguments contain no NUL").into_owned()
}

fn system(what: impl Into<String>) -> impl FnOnce(io::Error) -> DevError {
    let what = what.into();
    |error| DevError::System { what, error }
}

const LOCK_FILE: &str = "lock";
const CLUSTER_FILE: &str = "cluster";

/// The directory of a cluster, locked by this process.
///
/// ```text
///   balsa-dev/
///     lock        locked while a cluster runs here; has the id of its process
///     cluster     the flags that the cluster was bootstrapped with
///     n1/ n2/ …   the data directories of the nodes; r1/ … for read replicas
///     n1.log …    their logs
///     n1.pid …    the process ids of those that are running
/// ```
///
/// Nodes keep the addresses they were bootstrapped with and would never find each other at
/// different ones, so a change is rejected before anything starts.
struct ClusterDirectory {
    /// Whether a cluster has run here before.
    pub is_used: bool,
    /// The lock is held while this is open. The children do not inherit it.
    _lock: File,
}

impl ClusterDirectory {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    ///
    /// If a cluster is running there, if it holds another cluster's data, or on an I/O error.
    pub(crate) fn lock(settings: &DevConfig) -> Result<ClusterDirectory, DevError> {
        let path = &settings.data_dir;
        let made = fs::create_dir_all(path);
        made.map_err(system(format!("cannot create the directory {}", path.display())))?;

        let lock = lock_dir(path)?;

        let record = path.join(CLUSTER_FILE);
        let is_used = record.exists();
        if is_used {
            let text = fs::read_to_string(&record);
            let text = text.map_err(system(format!("cannot read {}", record.display())))?;
            compare(settings, text.trim())?;
        } else if path.join(settings.name(0)).exists() {
            return Err(DevError::Foreign { directory: absolute(path) });
        }

        Ok(ClusterDirectory { is_used, _lock: lock })
    }

    /// Ties a new directory to the addresses in `settings`, before its first node starts.
    fn record_addresses(&self, settings: &DevConfig) -> Result<(), DevError> {
        if self.is_used {
            return Ok(());
        }

        let record = settings.data_dir.join(CLUSTER_FILE);
        let write_failed = || system(format!("cannot write {}", record.display()));
        // The rename ensures that the file is complete.
        let draft = record.with_extension("new");
        fs::write(&draft, settings.cluster_flags() + "\n").map_err(write_failed())?;
        fs::rename(&draft, &record).map_err(write_failed())
    }
}

fn lock_dir(directory: &Path) -> Result<File, DevError> {
    let path = directory.join(LOCK_FILE);
    let failed = || system(format!("cannot lock {}", path.display()));
    let opened = File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let mut file = opened.map_err(failed())?;

    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let process = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
            return Err(DevError::Busy { directory: absolute(directory), process });
        }
        Err(TryLockError::Error(error)) => return Err(failed()(error)),
    }

    file.set_len(0).map_err(failed())?;
    writeln!(file, "{}", std::process::id()).map_err(failed())?;
    Ok(file)
}

/// Rejects addresses that differ from the existing cluster's.
fn compare(settings: &DevConfig, found: &str) -> Result<(), DevError> {
    if found == settings.cluster_flags() {
        return Ok(());
    }
    let directory = quote(&absolute(&settings.data_dir));
    Err(DevError::Other { found: found.to_owned(), asked: settings.cluster_flags(), directory })
}

/// The absolute path of a directory that exists.
fn absolute(path: &Path) -> String {
    path.canonicalize().unwrap_or_else(|_| PathBuf::from(path)).display().to_string()
}

/// How many lines of a node's log are shown when it fails.
const LAST_LINES: usize = 10;

/// One node: a child process.
struct NodeProcess {
    pub name: String,
    pub client: SocketAddr,
    pub log: PathBuf,
    pid_file: PathBuf,
    /// The command to restart the node by hand.
    pub command: String,
    pub child: Child,
    pub has_ended: bool,
    /// The log offset at which this run starts.
    log_start: u64,
}

impl NodeProcess {
    pub(crate) fn start(settings: &DevConfig, index: u16) -> Result<NodeProcess, DevError> {
        let name = settings.name(index);
        let log = settings.data_dir.join(format!("{name}.log"));

        let opened = File::options().create(true).append(true).open(&log);
        let file = opened.map_err(system(format!("cannot open {}", log.display())))?;
        let log_start = file.metadata().map_or(0, |data| data.len());

        // After a power loss, the id in a leftover file may be that of another process.
        let pid_file = log.with_extension("pid");
        let _ = fs::remove_file(&pid_file);

        let program = std::env::current_exe().map_err(system("cannot find the balsa binary"))?;
        let line = flags(settings, index);
        let arguments: Vec<String> = line.iter().map(|word| quote(word)).collect();
        let command = format!("{} {}", quote(&program.to_string_lossy()), arguments.join(" "));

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
        Ok(NodeProcess { name, client, log, pid_file, command, child, has_ended: false, log_start })
    }

    /// The exit status, if the node has exited.
    pub(crate) fn ended(&mut self) -> Result<Option<ExitStatus>, DevError> {
        let status = self.child.try_wait();
        let status = status.map_err(system(format!("cannot get the status of {}", self.name)))?;
        if status.is_some() {
            self.has_ended = true;
            pid_file::remove_if_stale(&self.pid_file);
        }
        Ok(status)
    }

    /// Whether the node is ready, according to its log. A probe request could reach another program
    /// at the same address.
    pub(crate) fn serves(&self) -> bool {
        self.log_since_start().lines().any(|line| line.contains(READY))
    }

    /// The last log lines of this run.
    pub(crate) fn last_lines(&self) -> String {
        let log_since_start = self.log_since_start();
        let lines: Vec<&str> = log_since_start.lines().collect();
        lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
    }

    /// The error for a node that has exited.
    pub(crate) fn failed(&self, status: ExitStatus) -> DevError {
        DevError::Ended {
            name: self.name.clone(),
            status,
            log: self.log.display().to_string(),
            last: self.last_lines(),
        }
    }

    /// The log of this run; empty if it cannot be read.
    fn log_since_start(&self) -> String {
        let read = || -> std::io::Result<Vec<u8>> {
            let mut file = fs::File::open(&self.log)?;
            file.seek(SeekFrom::Start(self.log_start))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
    }
}

fn flags(settings: &DevConfig, index: u16) -> Vec<String> {
    let url = |port: u16| format!("http://{}", SocketAddr::new(settings.host, port));
    let client = url(settings.client_port(index));
    let peer = url(settings.peer_port(index));

    let is_replica = index >= settings.nodes;
    let voters = (0..settings.nodes).map(|voter| {
        let url = url(settings.peer_port(voter));
        if is_replica { url } else { format!("{}={url}", settings.name(voter)) }
    });
    let voters_flag = if is_replica { table::JOIN } else { table::INITIAL_CLUSTER };

    // Absolute, so that the command to restart the node works in any directory.
    let directory = format!("{}/{}", absolute(&settings.data_dir), settings.name(index));
    let flags = [
        (table::NAME, settings.name(index)),
        (table::PID_PATH, format!("{directory}.pid")),
        (table::DATA_DIR, directory),
        (table::LISTEN_CLIENT_URLS, client.clone()),
        (table::ADVERTISE_CLIENT_URLS, client),
        (table::LISTEN_PEER_URLS, peer.clone()),
        (table::INITIAL_ADVERTISE_PEER_URLS, peer),
        (voters_flag, voters.collect::<Vec<_>>().join(",")),
        (table::INITIAL_CLUSTER_TOKEN, "balsa-dev".to_owned()),
    ];
    // The demo's load would grow the history forever.
    let compaction = settings.is_demo.then(|| (table::AUTO_COMPACTION_RETENTION, "1h".to_owned()));

    flags
        .into_iter()
        .chain(compaction)
        .flat_map(|(flag, value)| [flag.to_string(), value])
        .chain(is_replica.then(|| table::READ_REPLICA.to_string()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(directory: &Path, line: &str) -> DevConfig {
        let words = line.split_whitespace().map(str::to_owned);
        let words = words.chain(["--data-dir".to_owned(), directory.display().to_string()]);
        DevConfig::read(words).expect("the flags are valid").expect("the flags do not ask for help")
    }

    #[test]
    fn only_one_cluster_can_use_a_directory() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let ours = settings(directory.path(), "--nodes 3");
        let taken = ClusterDirectory::lock(&ours).expect("lock an unused directory");
        assert!(!taken.is_used);
        taken.record_addresses(&ours).expect("record the addresses");
        let Err(DevError::Busy { process, .. }) = ClusterDirectory::lock(&ours) else {
            panic!("it is taken");
        };
        assert_eq!(process, std::process::id().to_string());
        drop(taken);
        assert!(ClusterDirectory::lock(&ours).expect("lock the released directory").is_used);
    }

    #[test]
    fn other_addresses_are_rejected() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let first = settings(directory.path(), "--nodes 3");
        let locked = ClusterDirectory::lock(&first).expect("lock an unused directory");
        locked.record_addresses(&first).expect("record the addresses");
        drop(locked);

        for line in ["--nodes 1", "--base-port 3379", "--host 127.0.0.2"] {
            let rejected = ClusterDirectory::lock(&settings(directory.path(), line)).err();
            let rejected = rejected.expect("another cluster is rejected").to_string();
            let command = "balsa dev --nodes 3 --host 127.0.0.1 --base-port 2379 --data-dir ";
            assert!(rejected.contains(command), "{rejected}");
        }
    }

    #[test]
    fn nodes_of_unknown_addresses_are_rejected() {
        let directory = tempfile::tempdir().expect("create temp dir");
        fs::create_dir(directory.path().join("n1")).expect("create temp dir");
        let rejected = ClusterDirectory::lock(&settings(directory.path(), "")).err();
        assert!(matches!(rejected, Some(DevError::Foreign { .. })));
    }
}
