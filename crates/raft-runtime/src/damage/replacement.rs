//! A member whose log or identity is damaged replaces itself (docs/adr/0027-repairs.md). Its node
//! has ended or has failed to start by then.
//!
//! ```text
//!   request     the leader removes the member and adds its successor, in one change
//!   set aside   `member` becomes `member.damaged`
//!   join        an ordinary start, with an empty directory and the successor's id
//!   delete      the successor is a voter; `member.damaged` goes
//! ```
//!
//! No step records progress. The successor's id follows from the member's, so after a crash the
//! same request finds out whether it was granted. A node that crashes right after the rename joins
//! under a random id, as any wiped member does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_raft_core::{Index, NodeId, StopReason};
use balsa_raft_driver::join::GONE_TIMEOUTS;
use balsa_raft_net::{
    ClusterView, JoinRequest, JoinStatus, Lineage, NodeReport, PeerAddress, PeerClient,
    ReplicaProgress, Target,
};
use balsa_raft_storage::files::{Files, OsFiles};
use balsa_raft_storage::{DirectoryId, StorageError};

use super::{
    DamageMonitor, Part, REPAIRED, has_returned, last_repair, record_repair, unix_time,
    unless_damaged,
};
use crate::directory::{DIVERGED, DataDir, LOG, MEMBER, SET_ASIDE, STATE, read_value};
use crate::environment::{BoxFuture, Executor};
use crate::error::StartError;
use crate::identity::{self, ClusterRecord, Record};
use crate::membership::{self, short_hash};
use crate::offline::Rescue;
use crate::replica::ReplicaHandle;
use crate::runtime::NodeRuntime;
use crate::settings::Settings;
use crate::space::DiskReserve;
use crate::start::{Survey, poll_interval};

/// The name of [`SET_ASIDE`] while it is being deleted.
const DELETED: &str = "member.deleted";
/// This file in [`SET_ASIDE`] names the history in which the member was replaced.
const REPLACED_IN: &str = "replaced-in";
/// This file in [`SET_ASIDE`] has the URLs of the other members, one on each line.
const PEERS: &str = "peers";

/// The result of [`Settings::replace_member`], which has logged the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacementOutcome {
    /// The member is removed, and its directory is set aside. Start the node again: it joins as a
    /// new member.
    Replaced,
    /// The cluster cannot do without the member now. Start the node again: it runs if its damage
    /// allows that, and otherwise fails as before.
    Postponed,
    /// The member is not damaged, or the operator must act.
    Declined,
}

impl Settings {
    /// Has a damaged member [replaced](crate::config::ClusterConfig::replace_if_damaged). Call this
    /// when a node has [failed to start](StartError::may_need_replacement) or has
    /// [ended](crate::NodeError::may_need_replacement), with the `damage` that its error reports.
    /// It takes up to ten election timeouts, or as long as necessary if the log is gone. It is safe
    /// to cancel.
    ///
    /// # Errors
    ///
    /// [`StartError::Storage`] if the directory cannot be read or changed, or
    /// [`StartError::Cancelled`].
    pub fn replace_member(
        self,
        damage: Option<String>,
    ) -> BoxFuture<Result<ReplacementOutcome, StartError>> {
        Box::pin(async move {
            let Some(mut replacement) = Replacement::new(&self) else {
                return Ok(ReplacementOutcome::Declined);
            };
            let monitor = DamageMonitor::open(&self)?;
            if let Some(what) = damage {
                monitor.report(Part::Unknown, &what);
            }
            if !monitor.is_damaged() {
                return Ok(ReplacementOutcome::Declined);
            }
            let found_at = monitor.findings.borrow().found_at;

            let runtime = NodeRuntime::new(&self.runtime.environment)?;
            runtime.blocking(move || monitor.save()).await?;
            let data_dir = self.data_dir.clone();
            let recorded =
                runtime.blocking::<_, StartError>(move || Ok(recorded_urls(&data_dir))).await?;
            replacement.add_urls(recorded);

            // The leader may first have to see that the member is gone.
            let environment = &self.runtime.environment;
            let deadline = environment.now() + self.raft.election_timeout * 2 * GONE_TIMEOUTS;
            // Another start would take an emptied directory for a new one, and could bootstrap a
            // cluster.
            let is_emptied = matches!(self.data_dir.identify(), Ok(None));
            while environment.now() < deadline || is_emptied {
                match replacement.request(&runtime.handle(), found_at).await {
                    // A reader of the node that has ended may still have the state open.
                    Response::Replaced(request) if !self.data_dir.is_in_use() => {
                        let data_dir = self.data_dir.clone();
                        let urls = replacement.join_urls;
                        runtime.blocking(move || set_aside(&data_dir, *request, &urls)).await?;
                        return Ok(ReplacementOutcome::Replaced);
                    }
                    Response::Never => return Ok(ReplacementOutcome::Declined),
                    Response::Replaced(_) | Response::NotNow => {}
                }
                self.wait(&runtime.handle(), poll_interval(self.raft.election_timeout)).await?;
            }
            Ok(ReplacementOutcome::Postponed)
        })
    }
}

/// Asks the leader to replace a member.
#[derive(Clone)]
pub(crate) struct Replacement {
    data_dir: DataDir,
    reserve: DiskReserve,
    /// The application and the token in the settings.
    configured: ClusterRecord,
    name: String,
    peer_urls: Vec<String>,
    is_read_replica: bool,
    asks_to_force: bool,
    /// The addresses through which the successor will look for the cluster.
    join_urls: Vec<String>,
    peers: PeerClient,
    election_timeout: Duration,
    /// Why the last request was not granted.
    logged: String,
}

/// The result of a request.
enum Response {
    /// This request is granted and committed.
    Replaced(Box<JoinRequest>),
    /// It may be granted later, or its response was lost.
    NotNow,
    /// Not before the operator has acted.
    Never,
}

/// What can still be read in a damaged directory.
#[derive(Debug, Default)]
pub(super) struct Remains {
    id: Option<DirectoryId>,
    record: Option<ClusterRecord>,
    dismissal: Option<StopReason>,
    /// When the last repair was finished, since the Unix epoch.
    repaired_at: Option<Duration>,
    has_replaced_member: bool,
    /// Whether renaming `member` moves everything, and leaves the successor the same disks.
    is_movable: bool,
    has_room_for_copy: bool,
}

/// Why a member cannot be repaired or replaced now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it needs a snapshot, but no intact member leads, or the leader lacks disk space")]
    NoIntactLeader,
    #[error(
        "it must be replaced, but too few other members are running and intact: take a backup now"
    )]
    Needed,
    #[error("it must be replaced: remove it from the cluster, and add it with an empty directory")]
    Disabled,
    #[error("no snapshot has arrived: check the logs of this member and of the leader")]
    NoSnapshot,
    #[error("it cannot open connections to all other members")]
    Firewall,
    #[error("its data directory cannot be read")]
    Unreadable,
    #[error("it knows no other member's address for joining")]
    Alone,
    #[error("its settings still force a new cluster: restart it without that")]
    Forced,
    #[error(
        "it was dismissed, or its cluster is no longer the running one, so its data may be unique"
    )]
    OtherHistory,
    #[error(
        "{SET_ASIDE} is left from an earlier repair: check the disk, then delete that directory"
    )]
    Unfinished,
    #[error(
        "the damage has returned within a day of a repair: check the disk, then delete \
         {MEMBER}/{REPAIRED}"
    )]
    Returned,
    #[error("the directory {MEMBER} cannot be renamed, or has symlinks or mount points")]
    NotMovable,
    #[error("the disk has no room for a second copy of the data")]
    NoRoom,
}

impl Replacement {
    /// `None` unless the settings allow replacements.
    pub(crate) fn new(settings: &Settings) -> Option<Replacement> {
        let cluster = &settings.cluster;
        let is_allowed = cluster.replace_if_damaged
            && !cluster.join.is_empty()
            && settings.storage.snapshot_store.is_none();
        is_allowed.then(|| Replacement {
            data_dir: settings.data_dir.clone(),
            reserve: settings.storage.disk_reserve,
            configured: ClusterRecord::new(settings),
            name: settings.name.clone(),
            peer_urls: cluster.addresses.clone(),
            is_read_replica: cluster.read_replica,
            asks_to_force: cluster.force_new_cluster,
            join_urls: settings.other_join_urls(),
            peers: settings.peer_client(),
            election_timeout: settings.raft.election_timeout,
            logged: String::new(),
        })
    }

    /// Checks that the settings and the directory allow a replacement for damage that was found at
    /// this time. This blocks.
    pub(super) fn check(&self, found_at: Duration) -> Result<Remains, Obstacle> {
        if self.asks_to_force {
            return Err(Obstacle::Forced);
        }
        let remains =
            Remains::read(&self.data_dir, self.reserve).map_err(|_| Obstacle::Unreadable)?;
        remains.obstacle(found_at).map_or(Ok(remains), Err)
    }

    /// The settings may name only this member, or members that are long gone.
    fn add_urls(&mut self, urls: Vec<String>) {
        for url in urls {
            if !self.join_urls.contains(&url) && !self.peer_urls.contains(&url) {
                self.join_urls.push(url);
            }
        }
    }

    /// Asks the leader once, unless the successor could not join afterwards.
    async fn request(&mut self, runtime: &Executor, found_at: Duration) -> Response {
        if self.join_urls.is_empty() {
            return self.log(Response::Never, Obstacle::Alone);
        }
        let replacement = self.clone();
        let remains = match runtime.spawn_blocking(move || replacement.check(found_at)).await {
            Ok(Ok(remains)) => remains,
            Ok(Err(obstacle)) => return self.log(Response::Never, obstacle),
            Err(_cancelled) => return Response::NotNow,
        };

        let survey = Survey::take(runtime, &self.peers, &self.join_urls).await;
        let views = survey.reports().filter_map(|report| match report {
            NodeReport::Running(view) => Some(view),
            NodeReport::Empty(_) | NodeReport::Waiting(_) | NodeReport::ReadReplica(_) => None,
        });
        let others = views.filter(|view| remains.id.is_none_or(|id| id.node != view.responder));
        let requests = others.map(|view| (self.request_to(view, &remains), view));
        match requests.max_by_key(|(request, view)| (request.is_some(), view.commit)) {
            None => self.log(Response::NotNow, format!("no other member runs: {survey}")),
            Some((None, _)) => self.log(Response::Never, Obstacle::OtherHistory),
            Some((Some(request), view)) => self.send(runtime, request, view).await,
        }
    }

    /// The request to a cluster; `None` if the directory does not belong to it.
    fn request_to(&self, cluster: &ClusterView, remains: &Remains) -> Option<JoinRequest> {
        let Remains { id, record, .. } = remains;
        let lineage = cluster.lineage;
        let is_own = lineage.application == self.configured.application
            && id.is_none_or(|id| id.cluster == lineage.cluster)
            && record.as_ref().is_none_or(|record| record.epoch == lineage.epoch);

        let namesake = || cluster.members.iter().find(|member| member.name == self.name);
        let damaged = id.map(|id| id.node).or_else(|| Some(namesake()?.id)).filter(|_| is_own)?;
        let parts = [b"successor".as_slice(), &damaged.0.to_be_bytes()];
        Some(JoinRequest {
            lineage,
            // The successor has no record, so it will present this token.
            token: self.configured.token.clone(),
            log_end: Some(Index::ZERO),
            member: NodeId(short_hash(parts.into_iter()).max(1)),
            storage_id: 0,
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            is_read_replica: self.is_read_replica,
            wants_vote: false,
            is_relocated: false,
            replaces: Some(damaged),
            progress: ReplicaProgress::default(),
        })
    }

    /// Tries the other members until one responds as the leader.
    async fn send(
        &mut self,
        runtime: &Executor,
        request: JoinRequest,
        cluster: &ClusterView,
    ) -> Response {
        let may_lead = cluster.members.iter().filter(|member| !member.is_read_replica);
        let urls = may_lead.flat_map(|member| &member.peer_urls);
        let urls: BTreeSet<_> = urls.chain(&self.join_urls).collect();
        let addresses: Vec<PeerAddress> = urls.iter().filter_map(|url| url.parse().ok()).collect();
        let timeout = self.peers.transport().handshake_timeout() + self.election_timeout;

        for address in addresses {
            let peers = self.peers.clone();
            let sent = request.clone();
            let ask = async move { peers.join(Target::Address(&address), sent, timeout).await };
            let Ok(Ok((status, _))) = runtime.spawn(ask).await else { continue };
            return match status {
                JoinStatus::NotLeader | JoinStatus::Busy => continue,
                JoinStatus::Learner | JoinStatus::Evicted | JoinStatus::Diverged => {
                    Response::Replaced(request.into())
                }
                JoinStatus::NoQuorum | JoinStatus::OtherLearners => {
                    self.log(Response::NotNow, status)
                }
                JoinStatus::InUse | JoinStatus::RecentlyInUse => {
                    self.log(Response::NotNow, JoinStatus::RecentlyInUse)
                }
                _ => self.log(Response::Never, status),
            };
        }
        self.log(Response::NotNow, JoinStatus::NotLeader)
    }

    /// Logs the reason for a response, if it is new.
    fn log(&mut self, response: Response, why: impl Display) -> Response {
        let why = why.to_string();
        match response {
            _ if why == self.logged => {}
            Response::Never => tracing::error!(why, "this member cannot replace itself"),
            _ => tracing::warn!(why, "waiting to replace this damaged member"),
        }
        self.logged = why;
        response
    }
}

impl Remains {
    /// This blocks.
    fn read(data_dir: &DataDir, reserve: DiskReserve) -> Result<Remains, StorageError> {
        let mut id = None;
        for part in [LOG, STATE] {
            if id.is_none() && data_dir.has(part)? {
                id = unless_damaged(DirectoryId::read(&*data_dir.part(part)?))?;
            }
        }

        let has_room = has_room_for_copy(data_dir.files(), reserve);
        Ok(Remains {
            id,
            record: unless_damaged(ClusterRecord::read(data_dir))?,
            dismissal: identity::dismissal(data_dir)?,
            repaired_at: last_repair(data_dir)?,
            has_replaced_member: has_replaced_member(data_dir),
            is_movable: is_movable(data_dir),
            has_room_for_copy: has_room.map_err(data_dir.failed("measure", MEMBER))?,
        })
    }

    /// What speaks against a repair of damage that was found at this time.
    fn obstacle(&self, found_at: Duration) -> Option<Obstacle> {
        match self.dismissal {
            // A request can only confirm a repair that has begun.
            Some(StopReason::Removed) => return None,
            Some(_) => return Some(Obstacle::OtherHistory),
            None => {}
        }

        let obstacles = [
            (Obstacle::Unfinished, self.has_replaced_member),
            (Obstacle::Returned, has_returned(self.repaired_at, found_at)),
            (Obstacle::NoRoom, !self.has_room_for_copy),
            (Obstacle::NotMovable, !self.is_movable),
        ];
        obstacles.into_iter().find_map(|(obstacle, holds)| holds.then_some(obstacle))
    }
}

/// Whether the directory of a replaced member is still there.
pub(crate) fn has_replaced_member(data_dir: &DataDir) -> bool {
    data_dir.files().exists(SET_ASIDE).unwrap_or(false)
}

/// The URLs through which the member that this node replaces has found its cluster. This blocks.
pub(crate) fn peers_of_replaced_member(data_dir: &DataDir) -> Vec<String> {
    let urls = read_value(data_dir.files(), &format!("{SET_ASIDE}/{PEERS}"));
    let urls: Vec<String> = urls.ok().flatten().unwrap_or_default();
    urls.into_iter().filter(|url| url.parse::<PeerAddress>().is_ok()).collect()
}

/// Finishes a repair, if there is one. Call this once the node is a voter or a read replica.
pub(crate) async fn delete_replaced_member<R: Send + 'static>(node: &ReplicaHandle<R>) {
    if node.wait_until_ready().await.is_err() {
        return;
    }

    let monitor = Arc::clone(&node.observer.damage);
    let lineage = node.lineage;
    let is_read_replica = node.is_read_replica();
    let delete = move || {
        let now = unix_time(&monitor.environment);
        if monitor.has_replaced_member {
            monitor.repaired_at_s.store(now.as_secs(), Ordering::Relaxed);
        }
        if is_read_replica {
            keep_set_aside(&monitor.data_dir, now)
        } else {
            delete_set_aside(&monitor.data_dir, lineage, now)
        }
    };
    if let Ok(Err(error)) = node.runtime.spawn_blocking(delete).await {
        tracing::warn!(%error, "cannot delete the damaged data");
    }
}

/// The URLs of the voters in the newest membership that can still be read. This blocks.
fn recorded_urls(data_dir: &DataDir) -> Vec<String> {
    let Some(recorded) = Rescue::open(data_dir).ok().and_then(|rescue| rescue.newest_membership())
    else {
        return Vec::new();
    };
    let voters =
        membership::members(&recorded).into_iter().filter(|(id, _)| recorded.is_voter(*id));
    voters.flat_map(|(_, voter)| voter.peer_urls).collect()
}

/// Leaves an empty directory for the successor in a granted request.
fn set_aside(
    data_dir: &DataDir,
    request: JoinRequest,
    urls: &[String],
) -> Result<(), StorageError> {
    let files = data_dir.files();
    let lock = data_dir.lock_member()?;
    // Another process with the same settings may have been faster.
    if !data_dir.has(super::DAMAGED)? && data_dir.has(LOG)? {
        return Err(data_dir.rejected("it has changed during the repair: start again"));
    }

    data_dir.write_metadata(REPLACED_IN, &history(request.lineage))?;
    data_dir.write_metadata(PEERS, &urls)?;
    files.rename(MEMBER, SET_ASIDE).map_err(data_dir.failed("rename", MEMBER))?;
    data_dir.sync("")?;
    drop(lock);

    tracing::warn!(
        path = files.describe(SET_ASIDE),
        "the damaged member is removed and its data is set aside; this node joins as a new member"
    );
    Record { announced: Some((request.member.0, request.name)), ..Record::default() }
        .write(data_dir)
}

/// No leader has compared a damaged read replica's history with its own, so it may have writes that
/// the voters have lost.
fn keep_set_aside(data_dir: &DataDir, now: Duration) -> Result<(), StorageError> {
    if !has_replaced_member(data_dir) {
        return Ok(());
    }

    record_repair(data_dir, now)?;
    let name = data_dir.next_set_aside_name(DIVERGED)?;
    data_dir.files().rename(SET_ASIDE, &name).map_err(data_dir.failed("rename", SET_ASIDE))?;
    let path = data_dir.files().describe(&name);
    tracing::warn!(path, "the repair is complete: delete the damaged data unless you need it");
    data_dir.sync("")
}

fn delete_set_aside(
    data_dir: &DataDir,
    lineage: Lineage,
    now: Duration,
) -> Result<(), StorageError> {
    let files = data_dir.files();
    let failed = data_dir.failed("delete", SET_ASIDE);

    let finish_deleting =
        || if files.exists(DELETED)? { files.remove_all(DELETED) } else { Ok(()) };
    // A power failure may have brought an earlier one back, which would block the rename.
    finish_deleting().map_err(&failed)?;

    // A cluster that was forced or restored meanwhile may lack what the old directory has.
    let replaced_in = unless_damaged(read_value(files, &format!("{SET_ASIDE}/{REPLACED_IN}")))?;
    if replaced_in == Some(history(lineage)) {
        record_repair(data_dir, now)?;
        let log = files.real_path(&format!("{SET_ASIDE}/{LOG}"));
        if let Some(target) =
            log.filter(|log| log.is_symlink()).and_then(|link| link.canonicalize().ok())
        {
            OsFiles::at(target).remove_all("").map_err(&failed)?;
        }

        files.rename(SET_ASIDE, DELETED).map_err(&failed)?;
        data_dir.sync("")?;
        tracing::info!("the repair is complete: deleting the damaged data");
    }

    finish_deleting().map_err(&failed)
}

fn history(lineage: Lineage) -> (u64, u64) {
    (lineage.cluster, lineage.epoch.0)
}

/// The log may be a symlink that the application has made, and makes again.
pub(crate) fn is_movable(data_dir: &DataDir) -> bool {
    let Some(root) = data_dir.path() else { return true };
    let device = root.metadata().map(|root| root.dev()).ok();
    let is_plain = |name: &str| match root.join(name).symlink_metadata() {
        Ok(found) if found.is_symlink() => name == "member/log",
        Ok(found) => Some(found.dev()) == device,
        Err(error) => error.kind() == ErrorKind::NotFound,
    };

    // Only an attempt tells whether the parent can be written.
    let files = data_dir.files();
    [MEMBER, "member/log", "member/snapshots", "member/state"].into_iter().all(is_plain)
        && files.create_dir(DELETED).and_then(|()| files.remove_all(DELETED)).is_ok()
}

/// Whether the disks could hold the log, the snapshots and the state a second time.
pub(crate) fn has_room_for_copy(files: &dyn Files, reserve: DiskReserve) -> io::Result<bool> {
    let log_bytes = size_bytes(files, &["member/log"])?;
    let mut member_bytes = size_bytes(files, &["member/snapshots", "member/state"])?;
    if !files.real_path("member/log").is_some_and(|log| log.is_symlink()) {
        member_bytes += log_bytes;
    }
    Ok(fits(files, reserve, "member/log", log_bytes)?
        && fits(files, reserve, MEMBER, member_bytes)?)
}

fn fits(files: &dyn Files, reserve: DiskReserve, directory: &str, bytes: u64) -> io::Result<bool> {
    let disk = if files.exists(directory)? { files.disk_space(directory)? } else { None };
    Ok(disk.is_none_or(|disk| {
        bytes.saturating_add(reserve.bytes(disk.total_bytes)) <= disk.free_bytes
    }))
}

/// The size of the files below some directories. Hard links with the same name count once.
fn size_bytes(files: &dyn Files, directories: &[&str]) -> io::Result<u64> {
    let mut pending: Vec<String> = directories.iter().map(|name| (*name).to_owned()).collect();
    let mut paths_by_name = BTreeMap::new();
    let mut bytes = 0;
    while let Some(path) = pending.pop() {
        match files.list(&path) {
            Ok(names) => pending.extend(names.iter().map(|name| format!("{path}/{name}"))),
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                let name = path.rsplit('/').next().unwrap_or_default().to_owned();
                // Closing RocksDB's lock file would release the lock of this process.
                let length = match files.real_path(&path) {
                    Some(real) => real.metadata().map(|file| file.len()),
                    None => files.open(&path).and_then(|file| file.length()),
                };
                let namesake = paths_by_name.insert(name, path.clone());
                if !namesake.is_some_and(|other| files.is_same_file(&other, &path).unwrap_or(false))
                {
                    bytes += length.unwrap_or(0);
                }
            }
            // A running node deletes files.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::damage::PROBATION;

    #[test]
    fn a_repair_waits_for_the_operator_if_it_could_do_harm() {
        let now = PROBATION * 10;
        let obstacle = |change: &dyn Fn(&mut Remains)| {
            let mut remains =
                Remains { is_movable: true, has_room_for_copy: true, ..Remains::default() };
            change(&mut remains);
            remains.obstacle(now)
        };

        assert_eq!(obstacle(&|_| {}), None);
        assert_eq!(obstacle(&|found| found.repaired_at = Some(now - PROBATION)), None);
        assert_eq!(
            obstacle(&|found| found.repaired_at = Some(now - PROBATION / 2)),
            Some(Obstacle::Returned)
        );
        assert_eq!(obstacle(&|found| found.has_replaced_member = true), Some(Obstacle::Unfinished));
        assert_eq!(obstacle(&|found| found.has_room_for_copy = false), Some(Obstacle::NoRoom));
        assert_eq!(
            obstacle(&|found| found.dismissal = Some(StopReason::Forked)),
            Some(Obstacle::OtherHistory)
        );
    }

    #[test]
    fn a_state_on_another_disk_is_not_moved() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(root.path());
        data_dir.part(LOG).unwrap();
        assert!(is_movable(&data_dir));

        std::os::unix::fs::symlink(root.path(), root.path().join("member/state")).unwrap();
        assert!(!is_movable(&data_dir));
    }

    #[test]
    fn the_old_directory_is_kept_in_another_history() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(root.path());
        let lineage = Lineage::new("test", 1);
        data_dir.write_metadata(REPLACED_IN, &history(lineage)).unwrap();
        data_dir.files().rename(MEMBER, SET_ASIDE).unwrap();

        delete_set_aside(&data_dir, Lineage::new("test", 2), Duration::ZERO).unwrap();
        assert!(has_replaced_member(&data_dir));
        delete_set_aside(&data_dir, lineage, Duration::ZERO).unwrap();
        assert_eq!(data_dir.files().list("").unwrap(), [MEMBER]);
    }

    #[test]
    fn a_relative_link_to_the_old_log_is_resolved_from_its_own_directory() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::from(root.path());
        let lineage = Lineage::new("test", 1);
        data_dir.write_metadata(REPLACED_IN, &history(lineage)).unwrap();
        data_dir.files().directory("old-log").unwrap().create("segment").unwrap();
        std::os::unix::fs::symlink("../old-log", root.path().join("member/log")).unwrap();
        data_dir.files().rename(MEMBER, SET_ASIDE).unwrap();

        delete_set_aside(&data_dir, lineage, Duration::ZERO).unwrap();
        assert!(!root.path().join("old-log/segment").exists());
    }
}
