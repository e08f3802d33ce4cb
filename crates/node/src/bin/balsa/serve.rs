//! Runs a node until a signal stops it.
//!
//! [`start`] has the steps from a prepared data directory to a server that listens for clients.
//! That server holds requests back until the node is ready, which [`announce`] then reports.
//! [`run_until_stopped`] waits for the end, and shuts both down.
//!
//! Sometimes the node must start over: after a repair, after an interrupted rebuild, or when a read
//! replica must join again. The program then calls `exec` on itself. That discards all state of the
//! old node, keeps the process id, and needs no supervisor.

use std::mem::ManuallyDrop;
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use balsa_node::api::{Listener, Listeners, Metrics, ServeError, Server, StartupProbes};
use balsa_node::config::{Encryption, ListenAddress, PortSharing, Tls, TlsError};
use balsa_node::replica::{DataDir, ReplacementOutcome, Restart};
use balsa_node::{Client, Node, NodeStartError};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::exit::{EXIT_FAILURE, REMEDY, RunError, exit_code};
use crate::flags::{FLAGS, Settings, Sockets};
use crate::pid_file::PidFile;
use crate::signals::StopRequests;
use crate::systemd::notify_systemd;
use crate::{discovery, help, ignored, log, wal_dir};

/// The log message when the node serves reads and writes.
pub(crate) const READY: &str = "ready to serve client requests";
/// The shutdown timeout. A longer shutdown means that a disk is hanging.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to retry the data directory's lock while waiting for another process to exit.
const LOCK_POLL: Duration = Duration::from_millis(20);
/// How often a node that is not ready reports its status to systemd.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// `OPEN_MAX` of macOS. It is used if the hard limit on open files is unlimited, because macOS
/// rejects an unlimited soft limit.
const MACOS_OPEN_FILES: u64 = 10_240;
/// The listen backlog.
const BACKLOG: u32 = 4096;

pub(crate) fn run(config: Settings) -> ExitCode {
    #[cfg(target_os = "linux")]
    disable_huge_pages();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(RunError::Runtime).and_then(|runtime| {
        let ended = runtime.block_on(serve_and_repair(config));
        // A DNS lookup cannot be cancelled, and must not delay the exit.
        runtime.shutdown_background();
        ended
    });
    ended.unwrap_or_else(RunError::report)
}

async fn serve_and_repair(mut config: Settings) -> Result<ExitCode, RunError> {
    // Get the program's path now. It cannot be determined after an upgrade has replaced the file.
    let program = env::current_exe();
    raise_file_limit();

    // The signal handlers are not installed yet, so a signal kills the process at once. That is
    // safe, because the next start repeats these steps.
    let prepared = prepare_data_dir(&mut config);
    let mut stop = StopRequests::new(config.stop_with_stdin).map_err(RunError::Signals)?;
    let served = match prepared {
        Ok(()) => serve(&mut config, &mut stop).await,
        Err(error) => Err(error),
    };
    let Err(error) = served else { return served };
    match error.restart(&config.cluster) {
        None => return Err(error),
        Some(Restart::AtOnce) => return Ok(restart(program)),
        Some(Restart::AfterReplacement) => {}
    }

    let repaired = async {
        let outcome = repair(&mut config, error.damage()).await;
        // Flush the log while signals are still handled, since flushing may take a while. A signal
        // that arrives between the last check and the `exec` is lost.
        log::flush();
        tokio::task::yield_now().await;
        outcome
    };
    let outcome = tokio::select! {
        biased;
        why = stop.requested() => {
            tracing::info!(why, "stopped during a repair");
            return Ok(ExitCode::SUCCESS);
        }
        outcome = repaired => outcome,
    };

    match outcome {
        Ok(ReplacementOutcome::Replaced | ReplacementOutcome::Postponed) => Ok(restart(program)),
        Ok(ReplacementOutcome::Declined) => Err(error),
        Err(failure) => {
            tracing::error!(error = %failure, "the repair has failed: start this node again");
            Ok(ExitCode::from(EXIT_FAILURE))
        }
    }
}

/// Executes the program again. This returns only if that fails.
fn restart(program: io::Result<PathBuf>) -> ExitCode {
    log::flush();
    // Keep `argv[0]`. It may be the name of a symlink, such as `etcd`, and identifies the program
    // in the journal.
    let mut args = env::args_os();
    let name = args.next().unwrap_or_default();
    let exec = |program| Command::new(program).arg0(name).args(args).exec();
    let error = program.map_or_else(|error| error, exec);
    tracing::error!(%error, "the process cannot restart itself: start this node again");
    ExitCode::from(EXIT_FAILURE)
}

fn prepare_data_dir(config: &mut Settings) -> Result<(), RunError> {
    choose_data_dir(config)?;
    DataDir::from(&config.data_dir).check_format().map_err(NodeStartError::from)?;
    config.cluster.replace_if_damaged =
        !config.cluster.join.is_empty() && !wal_dir::has_foreign_link(&config.data_dir);

    let inherited = wal_dir::inherited(&config.data_dir).filter(|_| config.wal_dir.is_none());
    if inherited.is_none() {
        wal_dir::place_log(&config.data_dir, config.wal_dir.as_deref())?;
    }
    config.node().adopt_etcd_data(config.wal_dir.as_deref())?;
    // This comes last, so that an adoption that is refused changes nothing.
    if let Some(directory) = inherited {
        wal_dir::place_log(&config.data_dir, Some(&directory))?;
    }
    Ok(())
}

/// Asks the cluster to replace this damaged member, and responds to health probes meanwhile.
async fn repair(
    config: &mut Settings,
    damage: Option<String>,
) -> Result<ReplacementOutcome, RunError> {
    if let Some(error) = &damage {
        tracing::error!(
            error,
            if_that_fails = REMEDY,
            "this member is damaged, and asks to be replaced"
        );
        notify_systemd("STATUS=the data is damaged; asking to be replaced");
    }

    let client_tls = load_tls(config)?;
    let sharing = config.grpc.port_sharing;
    // Repair even if the ports for the probes are not free yet.
    let listeners = bind("metrics", &config.listen_metrics, client_tls.as_ref(), sharing);
    let _probes = StartupProbes::serve(listeners.unwrap_or_default(), &Handle::current());
    Ok(config.node().replace_member(damage).await?)
}

/// Loads the certificates of the client port and the peer port. Returns the client port's TLS
/// configuration.
fn load_tls(config: &mut Settings) -> Result<Option<Tls>, TlsError> {
    let [client_tls, peer_tls] = [&config.client_tls, &config.peer_tls]
        .map(|port| port.as_ref().map(|port| port.load(&config.data_dir)).transpose());
    let client_tls = client_tls?;
    config.grpc.tls = peer_tls?;
    Ok(client_tls)
}

async fn wait_until_unused(path: &Path) {
    let data_dir = DataDir::from(path);
    if data_dir.is_in_use() {
        tracing::warn!("another process uses the data directory; waiting for it to exit");
    }
    while data_dir.is_in_use() {
        tokio::time::sleep(LOCK_POLL).await;
    }
}

async fn serve(config: &mut Settings, stop: &mut StopRequests) -> Result<ExitCode, RunError> {
    match start(config, stop).await? {
        ControlFlow::Continue(running) => run_until_stopped(running, config, stop).await,
        ControlFlow::Break(code) => Ok(code),
    }
}

/// A node and the server of its clients.
struct Running {
    node: Node,
    server: Server,
    pid_file: Option<PidFile>,
}

/// Starts the node and its server. A request to stop ends this early, with an exit code.
async fn start(
    config: &mut Settings,
    stop: &mut StopRequests,
) -> Result<ControlFlow<ExitCode, Running>, RunError> {
    // With `--socket-reuse-port`, a new process may start before the old one stops, as with etcd.
    // It binds its ports only after the old one has released the data directory. Otherwise it would
    // receive connections that it cannot serve.
    if config.grpc.port_sharing == PortSharing::Shared {
        tokio::select! {
            () = wait_until_unused(&config.data_dir) => {}
            _ = stop.requested() => return Ok(ControlFlow::Break(ExitCode::SUCCESS)),
        }
    }

    tokio::select! {
        found = discovery::find_initial_members(config) => found?,
        why = stop.requested() => {
            tracing::info!(why, "stopped during discovery");
            return Ok(ControlFlow::Break(ExitCode::SUCCESS));
        }
    }

    let client_tls = load_tls(config)?;
    let sharing = config.grpc.port_sharing;
    let clients = bind("clients", &config.listen_client, client_tls.as_ref(), sharing)?;
    let http = bind("clients", &config.listen_http, client_tls.as_ref(), sharing)?;
    let bind_metrics = || bind("metrics", &config.listen_metrics, client_tls.as_ref(), sharing);

    let probes =
        StartupProbes::serve(bind_metrics()?, &Handle::current()).map_err(ServeError::Socket)?;

    log_build(config);
    if let Some(address) = config.grpc.local_address {
        tracing::info!(%address, "setting member local address");
    }

    let metrics = Metrics::new(&config.name, config.metrics_level)
        .with_traces(log::traces())
        .with_lost_log_lines(log::lost_lines)
        .with_tls("client", client_tls.as_ref())
        .with_tls("peer", config.grpc.tls.as_ref());
    let metrics = Arc::new(metrics);

    let cancel = CancellationToken::new();
    let builder = config.node().runtime(|runtime| {
        runtime.observer = metrics.clone();
        runtime.cancel_start = cancel.clone();
    });
    notify_systemd("STATUS=opening the data or joining the cluster; the log has the details");
    let uploads = crate::upload::refuse_unused(config);
    let mut starting = Box::pin(builder.launch());
    let node = tokio::select! {
        node = &mut starting => node?,
        why = stop.requested() => {
            tracing::info!(why, "stopping before the node is up");
            cancel.cancel();
            let code = stop_in_time(stop_after_start(starting), stop).await;
            return Ok(ControlFlow::Break(code.unwrap_or(EXIT_FAILURE.into())));
        }
    };

    uploads.has_data();
    ignored::warn(config, &node.client()).await;

    probes.close().await;
    let started = bind_metrics().and_then(|for_metrics| {
        // The file exists only while the node has the data directory locked, so a second process
        // with the same flags neither replaces nor removes it.
        let pid_file = config.pid_file.as_deref().map(PidFile::create).transpose();
        let pid_file = pid_file.map_err(RunError::PidFile)?;

        let listeners = Listeners { clients, http, metrics: for_metrics };
        Ok((Server::start(listeners, node.client(), metrics, &config.api)?, pid_file))
    });
    match started {
        Ok((server, pid_file)) => Ok(ControlFlow::Continue(Running { node, server, pid_file })),
        Err(error) => {
            let _ = node.stop().await;
            Err(error)
        }
    }
}

/// Serves until the node ends or is asked to stop, and then shuts it down.
async fn run_until_stopped(
    Running { node, server, pid_file }: Running,
    config: &Settings,
    stop: &mut StopRequests,
) -> Result<ExitCode, RunError> {
    let traffic = if config.listen_http.is_empty() { "grpc+http" } else { "grpc" };
    let encryptions = config.listen_client.iter().map(|(_, encryption)| *encryption);
    let clients = server.addresses().iter().cloned().zip(encryptions).collect();
    let announcing = tokio::spawn(announce(node.client(), clients, traffic));

    let ended = tokio::select! {
        ended = node.wait() => Some(ended),
        why = stop.requested() => {
            tracing::info!(why, "stopping");
            None
        }
    };

    let whole_cluster_stops = stop.has_lost_parent;
    announcing.abort();
    drop(pid_file);
    // Do not send `STOPPING=1` if the process may restart itself, because systemd would then kill
    // it.
    let may_restart =
        matches!(&ended, Some(Err(error)) if error.restart(&config.cluster).is_some());
    if !may_restart {
        notify_systemd("STOPPING=1");
    }

    let stopping = async {
        server.shutdown().await;
        let stopped = if whole_cluster_stops {
            node.stop_without_transfer().await
        } else {
            node.stop().await
        };
        if let Some(traces) = log::traces() {
            traces.shutdown().await;
        }
        match ended.unwrap_or(stopped) {
            Err(error) if may_restart => Err(RunError::Ended(error)),
            result => Ok(exit_code(&result)),
        }
    };
    stop_in_time(stopping, stop).await.unwrap_or(Ok(EXIT_FAILURE.into()))
}

/// Chooses the data directory if `--data-dir` is not set.
///
/// The default is `NAME.balsa`. etcd's default, `NAME.etcd`, is used instead in two cases: if
/// `NAME.etcd` exists and `NAME.balsa` does not, or if `NAME.etcd` holds Balsa's data, as it does
/// after an adoption or after `etcdutl snapshot restore`.
fn choose_data_dir(config: &mut Settings) -> Result<(), RunError> {
    let has_data = |path: &Path| Ok::<_, NodeStartError>(DataDir::from(path).identify()?.is_some());

    let Some(other) = &config.etcd_data_dir else { return Ok(()) };
    // A member that joins a cluster must not adopt data that etcd has left in that directory.
    let joins = config.cluster.join_existing || !config.cluster.join.is_empty();

    let is_only_one = !joins && other.is_dir() && !config.data_dir.exists();
    if !is_only_one && !has_data(other)? {
        return Ok(());
    }

    if has_data(&config.data_dir)? {
        let [one, other] = [&config.data_dir, other].map(|path| path.display().to_string());
        return Err(RunError::TwoDataDirs(one, other));
    }

    config.data_dir = other.clone();
    Ok(())
}

/// Warns about a development build. Logs the build, and whether the state is on disk or in memory.
fn log_build(config: &Settings) {
    if cfg!(debug_assertions) {
        tracing::warn!(
            "this is a development build, not for production or benchmarks; install a release \
             build with the feature `production`"
        );
    }

    let build = help::BUILD;
    if !help::HAS_ROCKSDB {
        tracing::warn!(
            build,
            "the state is kept in memory, because this build lacks RocksDB. This build cannot be \
             in one cluster with the full build, but the full build can take over its data \
             directory \
             (https://github.com/balsa-kv/balsa/blob/main/docs/install.md). \
             Acknowledged writes are still on disk"
        );
    } else if config.state_in_memory {
        tracing::info!(
            build,
            "the state is kept in memory: it must fit in memory, and each start rebuilds it from \
             the snapshot and the log. Acknowledged writes are still on disk"
        );
    } else {
        tracing::info!(build, "the state is kept on disk and may be larger than memory");
    }
}

/// Handles a request to stop that arrives during startup: waits for startup to finish, then stops
/// the node. The wait is needed because the process must not exit while one of its threads is
/// opening or closing the state store.
async fn stop_after_start(
    starting: impl Future<Output = Result<Node, NodeStartError>>,
) -> ExitCode {
    match starting.await {
        Ok(node) => {
            let _ = node.stop().await;
        }
        Err(error) => {
            tracing::warn!(
                error = error.explain(&FLAGS),
                "startup failed while the node was being stopped"
            )
        }
    }
    tracing::info!("stopped");
    ExitCode::SUCCESS
}

/// Waits for shutdown to finish, unless it times out or a second signal arrives.
async fn stop_in_time<T>(shutdown: impl Future<Output = T>, stop: &mut StopRequests) -> Option<T> {
    // Leak an unfinished shutdown. Dropping it would drop the node, and the process would then wait
    // at its exit until the node has closed its files.
    let mut shutdown = ManuallyDrop::new(Box::pin(shutdown));
    tokio::select! {
        outcome = shutdown.as_mut() => Some(outcome),
        () = tokio::time::sleep(STOP_TIMEOUT) => {
            tracing::error!("shutdown timed out, perhaps because a disk hangs; exiting");
            None
        }
        why = stop.next_signal() => {
            tracing::warn!(why, "second signal received; exiting immediately");
            None
        }
    }
}

/// Waits until the node serves reads and writes, then logs that and notifies systemd.
async fn announce(client: Client, sockets: Sockets, traffic: &'static str) {
    loop {
        match tokio::time::timeout(STATUS_INTERVAL, client.wait_until_ready()).await {
            Ok(Ok(())) => break,
            Ok(Err(_stopped)) => return,
            Err(_elapsed) => {
                if let Err(reason) = client.check_ready() {
                    notify_systemd(&format!("STATUS={reason}"));
                }
            }
        }
    }

    tracing::info!("{READY}");
    for (address, encryption) in sockets {
        let how = match encryption {
            Encryption::Required => "securely",
            Encryption::Optional | Encryption::Off => "insecurely; this is strongly discouraged!",
        };
        tracing::info!(traffic, %address, "serving client traffic {how}");
    }
    notify_systemd(&format!("READY=1\nSTATUS={READY}"));
}

fn bind(
    whom: &'static str,
    sockets: &Sockets,
    tls: Option<&Tls>,
    sharing: PortSharing,
) -> Result<Vec<Listener>, RunError> {
    let bind = |(address, encryption): &(ListenAddress, Encryption)| {
        let listener = address
            .bind(sharing)
            .and_then(|socket| socket.listen(BACKLOG)?.with_tls(tls, *encryption));
        listener.map_err(|error| RunError::Listen { whom, address: address.clone(), error })
    };
    sockets.iter().map(bind).collect()
}

/// Raises the soft limit on open files to the hard limit. The default is often much lower, for
/// compatibility with old programs.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current: current @ Some(_), maximum } = getrlimit(Resource::Nofile) else {
        return;
    };
    let current = maximum.or(Some(MACOS_OPEN_FILES)).max(current);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Disables transparent huge pages for the process.
///
/// If the kernel uses them by default, a single byte in use can keep 2 MiB resident, which the
/// node's memory budgets do not count. Unlike jemalloc's `thp:never`, this setting also covers the
/// threads' stacks.
#[cfg(target_os = "linux")]
fn disable_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::warn!(%error, "failed to disable transparent huge pages");
    }
}
