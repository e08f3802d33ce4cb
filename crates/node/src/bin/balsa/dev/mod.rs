//! `balsa dev`: a local cluster for experiments.
//!
//! While the cluster runs, this command only reports what happens to the nodes. It does not restart
//! a node that the user has killed.
//!
//! The next `balsa dev` starts all nodes that its flags ask for, and keeps the cluster's data.
//! [`plan`] decides what to do with the existing data directories, [`directory`] carries that out,
//! and [`process`] runs each node.

mod demo;
mod directory;
mod plan;
mod process;

use std::io::{self, ErrorKind, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use self::directory::ClusterDirectory;
use self::process::{NodeProcess, State};
use crate::exit::EXIT_FAILURE;
use crate::flags::DevConfig;
use crate::help;
use crate::serve;

/// The cluster token of all nodes.
const TOKEN: &str = "balsa-dev";
/// `make run` puts its own command line into this variable, so that messages can suggest a `make`
/// command.
const MAKE_COMMAND: &str = "BALSA_DEV_MAKE_COMMAND";

/// How often to check the state of the child processes.
const POLL: Duration = Duration::from_millis(50);
/// How long to wait for the children of a killed `balsa dev` to stop.
const RELEASE_TIMEOUT: Duration = serve::STOP_TIMEOUT;
/// A node that is not ready after this time is reported, and the cluster goes on without it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the children may take to stop before they are killed. This is longer than their own
/// shutdown timeout.
const STOP_TIMEOUT: Duration = serve::STOP_TIMEOUT.saturating_add(Duration::from_secs(5));

/// Why the cluster could not start, or has stopped.
#[derive(Debug, thiserror::Error)]
enum DevError {
    #[error("{what}: {error}")]
    System { what: String, error: io::Error },
    #[error(
        "a cluster is already running in {directory} (process {process}); stop it, or start \
         this one with another --data-dir and another --base-port"
    )]
    Busy { directory: PathBuf, process: String },
    #[error("{0} is still running, perhaps because you have restarted it by hand; stop it first")]
    StillRunning(String),
    #[error(
        "cannot listen on {address}: the port is in use. Stop the program that has it, such as a \
         node that you have restarted by hand, or use other ports:\n\n  {command}"
    )]
    PortTaken { address: SocketAddr, command: String },
    #[error(
        "{0} is a member of a cluster that this command has not created; choose another --data-dir"
    )]
    Foreign(PathBuf),
    #[error(
        "the cluster has lost its quorum (voters: {voters}; with usable data: {intact}). To continue \
         with the data of {newest}, which may lack the latest writes, run:\n\n  {command}\n\n\
         For an empty cluster, delete {directory}."
    )]
    NoQuorum { intact: String, voters: usize, newest: String, command: String, directory: PathBuf },
    #[error("{0} and {1} belong to different clusters; move away the one that you do not want")]
    TwoClusters(PathBuf, PathBuf),
    #[error(
        "{0} and {1} are from copies of the cluster that have run separately, and each may have writes \
         that the other lacks; move away the directories of the copy that you do not want"
    )]
    TwoHistories(PathBuf, PathBuf),
    #[error(
        "cannot read {path}, and no other node has intact data: {error}. `balsa export` saves what \
         is left. For an empty cluster, delete the nodes' directories"
    )]
    Unreadable { path: PathBuf, error: String },
    #[error("cannot export the data of {path}, so nothing has been changed: {error}")]
    Export { path: PathBuf, error: String },
    #[error("cannot restore {backup}: {error}. The next start tries again")]
    Restore { backup: PathBuf, error: String },
    #[error("all nodes that this command started have ended")]
    AllEnded,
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
    // The signal handlers are not installed yet, so a signal kills the process at once. That is
    // safe, because the next start repeats these steps.
    let directory = ClusterDirectory::lock(settings)?;
    wait_for_release(settings, &directory).await?;
    directory.prepare()?;

    let no_signals = "cannot install signal handlers";
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system(no_signals))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(system(no_signals))?;

    let mut cluster = LocalCluster(Vec::new());
    let ended = tokio::select! {
        ended = cluster.run(settings) => ended,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    print_line("stopping");
    cluster.stop().await;
    ended
}

/// Checks that the data directories and the ports are free.
///
/// If a cluster has run in this directory before, the function waits for them to become free. The
/// nodes of a `balsa dev` that was just killed take a moment to stop.
async fn wait_for_release(
    settings: &DevConfig,
    directory: &ClusterDirectory<'_>,
) -> Result<(), DevError> {
    let is_port_taken =
        || try_ports(settings).is_err_and(|(_, error)| error.kind() == ErrorKind::AddrInUse);
    let is_free = || directory.check_is_stopped().is_ok() && !is_port_taken();
    if directory.is_used() && !is_free() {
        print_line("A port or a directory is in use. Waiting in case an earlier node is stopping.");
        let start = Instant::now();
        while !is_free() && start.elapsed() < RELEASE_TIMEOUT {
            sleep(POLL).await;
        }
    }

    directory.check_is_stopped()?;
    let Err((address, error)) = try_ports(settings) else { return Ok(()) };
    if error.kind() == ErrorKind::AddrInUse
        && let Some(free) = settings.on_other_ports().find(|other| try_ports(other).is_ok())
    {
        return Err(DevError::PortTaken { address, command: start_command(&free) });
    }
    Err(system(format!("cannot listen on {address}; check --host and --base-port"))(error))
}

/// Checks that the nodes can listen on their addresses. The error has the first address that fails.
fn try_ports(settings: &DevConfig) -> Result<(), (SocketAddr, io::Error)> {
    for node in 0..settings.members() {
        for port in [settings.client_port(node), settings.peer_port(node)] {
            let address = SocketAddr::new(settings.host, port);
            TcpListener::bind(address).map_err(|error| (address, error))?;
        }
    }
    Ok(())
}

struct LocalCluster(Vec<NodeProcess>);

impl LocalCluster {
    /// Starts the nodes, and reports changes in their state until all have exited.
    async fn run(&mut self, settings: &DevConfig) -> Result<(), DevError> {
        for index in 0..settings.members() {
            self.0.push(NodeProcess::start(settings, index)?);
        }
        self.wait_until_it_serves().await?;

        if settings.is_demo {
            let members: Vec<_> = self.nodes(State::Serving).map(|node| node.client).collect();
            if let Err(error) = demo::start(&members).await {
                print_line(&format!("The demo's load does not run: {error}"));
            }
        }
        print_line(&self.describe());

        loop {
            for name in self.poll().await? {
                print_line(&format!("\n{name} is ready now."));
            }
        }
    }

    /// Waits until all nodes are serving. After [`START_TIMEOUT`], one serving node is enough,
    /// since it proves that there is a quorum.
    async fn wait_until_it_serves(&mut self) -> Result<(), DevError> {
        let start = Instant::now();
        while self.nodes(State::Starting).count() > 0 && start.elapsed() < START_TIMEOUT {
            self.poll().await?;
        }

        for node in self.nodes(State::Starting) {
            print_line(&format!("\n{} is still starting. {}\n", node.name, node.describe_log()));
        }
        if self.nodes(State::Serving).count() == 0 {
            print_line("The nodes keep waiting for a majority of the voters. Ctrl-C stops them.");
        }
        while self.nodes(State::Serving).count() == 0 {
            self.poll().await?;
        }
        Ok(())
    }

    /// Sleeps briefly, then prints which nodes have exited. Returns the names of the nodes that
    /// have become ready.
    async fn poll(&mut self) -> Result<Vec<String>, DevError> {
        sleep(POLL).await;
        let mut ready = Vec::new();
        for node in &mut self.0 {
            if let Some(path) = node.poll_set_aside() {
                print_line(&format!(
                    "\n\
                     {} copies the data again, because its own copy is damaged or differs from \
                     the voters' data. Its old data is now in {}.",
                    node.name,
                    path.display()
                ));
            }
            match node.poll().await {
                Some(State::Ended(status)) => {
                    print_line(&format!("\n{}\n", node.describe_exit(status)))
                }
                Some(State::Serving) => ready.push(node.name.clone()),
                Some(State::Wiped) => print_line(&format!(
                    "\nThe data of {} is gone. Its process still has the files open, and may serve \
                     for a while. After a restart it copies the data from the others, if a majority \
                     still has it. Otherwise, try `kvctl snapshot save` now.",
                    node.name
                )),
                Some(State::Starting) | None => {}
            }
        }

        let have_ended = self.0.iter().all(|node| matches!(node.state, State::Ended(_)));
        if have_ended { Err(DevError::AllEnded) } else { Ok(ready) }
    }

    fn nodes(&self, state: State) -> impl Iterator<Item = &NodeProcess> {
        self.0.iter().filter(move |node| node.state == state)
    }

    /// Returns a text with the nodes' addresses and an example command. At least one node must be
    /// serving.
    fn describe(&self) -> String {
        let mut text = String::from("The cluster is ready.\n\n");
        for NodeProcess { name, client, log, child, state, .. } in &self.0 {
            let state = match state {
                State::Serving | State::Wiped => format!("process {}", child.id()),
                State::Starting => format!("process {} (still starting)", child.id()),
                State::Ended(_) => "not running".to_owned(),
            };
            text += &format!("  {name}  http://{client}  {state}  log {}\n", log.display());
        }

        if !help::HAS_ROCKSDB {
            text += "\nThis build has no RocksDB: writes are on disk, but the data must fit in memory.\n";
        }
        let endpoints: Vec<_> =
            self.nodes(State::Serving).map(|node| node.client.to_string()).collect();
        text += &format!("\nOpen the console at http://{}/console, or try:", endpoints[0]);
        text + &format!(
            "\n\n  kvctl --endpoints {} put colour green\n\nCtrl-C stops all nodes.",
            endpoints.join(",")
        )
    }

    /// Stops all nodes, and kills those that do not stop in time.
    async fn stop(&mut self) {
        // A node stops when its standard input closes.
        for node in &mut self.0 {
            node.child.stdin = None;
        }

        let start = Instant::now();
        for node in &mut self.0 {
            while node.exit_status().is_none() {
                if start.elapsed() > STOP_TIMEOUT {
                    print_line(&format!("{} did not stop in time; killing it", node.name));
                    // This fails only if the child is gone.
                    if node.child.kill().and_then(|()| node.child.wait()).is_err() {
                        break;
                    }
                }
                sleep(POLL).await;
            }
        }
    }
}

/// Builds the command that starts a cluster with these settings. It uses `make run` if this process
/// was started that way.
fn start_command(settings: &DevConfig) -> String {
    let flags = shell_line(&settings.to_flags());
    match std::env::var(MAKE_COMMAND) {
        Ok(make) => format!("{make} ARGS={}", shell_line(&[flags])),
        Err(_) => {
            let program = std::env::args().next().unwrap_or_default();
            format!("{} dev {flags}", shell_line(&[program]))
        }
    }
}

/// Quotes and joins the words of a command that the user may paste into a shell.
fn shell_line(words: &[impl AsRef<str>]) -> String {
    shlex::try_join(words.iter().map(AsRef::as_ref)).expect("paths and arguments contain no NUL")
}

/// Like `println!`, but does not panic on a closed pipe. Ctrl-C also kills the pipe's reader, and
/// this process must survive to stop the nodes.
fn print_line(text: &str) {
    let _ = writeln!(io::stdout(), "{text}");
}

fn system(what: impl Into<String>) -> impl FnOnce(io::Error) -> DevError {
    let what = what.into();
    |error| DevError::System { what, error }
}
