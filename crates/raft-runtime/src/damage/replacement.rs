//! Replaces a member whose log or identity is damaged with a new member, its *successor*, on the
//! same node (docs/adr/0027-repairs.md). This runs after the node has stopped or has failed to
//! start.
//!
//! ```text
//!   request     the leader removes the member and adds its successor, in one change
//!   set aside   `member` becomes `member.damaged`
//!   join        an ordinary start, with an empty directory and the successor's id
//!   delete      once the successor is a voter, `member.damaged` is deleted
//! ```
//!
//! The steps survive a crash without recording their progress. The successor's id is derived from
//! the damaged member's id, so after a restart the node sends the same request again, and learns
//! whether the leader has already granted it. If the node crashes right after the directory is
//! renamed, it joins under a random id, like any member whose disk was wiped.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_raft_core::{Index, NodeId, StopReason};
use balsa_raft_net::{
    ClusterView, JoinRequest, JoinResponse, JoinStatus, Lineage, NodeReport, PeerAddress,
    ReplicaProgress,
};
use balsa_raft_storage::files::{Files, OsFiles};
use balsa_raft_storage::{DirectoryId, StorageError};
use bytes::Bytes;

use super::{
    DamageMonitor, Part, REPAIRED, has_returned, last_repair, record_repair, unix_time,
    unless_damaged,
};
use crate::directory::{DIVERGED, DataDir, LOG, MEMBER, SET_ASIDE, STATE, read_value};
use crate::environment::{BoxFuture, Executor};
use crate::error::StartError;
use crate::identity::{self, ClusterRecord};
use crate::joining::GONE_TIMEOUTS;
use crate::joining::credential::{Applicant, Clearance};
use crate::joining::survey::{Survey, poll_interval};
use crate::membership::{self, short_hash};
use crate::offline::Rescue;
use crate::replica::{Admission, ReplicaHandle};
use crate::runtime::NodeRuntime;
use crate::set_aside::{
    DELETED, Immovable, PEERS, REPLACED_IN, Reason, find_obstacle, history, set_aside,
};
use crate::settings::Settings;
use crate::space::DiskReserve;

/// The result of [`Settings::replace_member`]. If a replacement was attempted and failed, the
/// reason is in the node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacementOutcome {
    /// The member is removed, and its directory is set aside. Start the node again: it joins as a
    /// new member.
    Replaced,
    /// The member cannot be replaced now, for example because the cluster needs it for a quorum.
    ///
    /// Start the node again. It will run if the damage is not too severe, and otherwise fail with
    /// the same error as before.
    Postponed,
    /// The member was not replaced, because it is not damaged or because an operator must
    /// intervene.
    Declined,
}

impl Settings {
    /// Asks the leader to [replace](crate::config::ClusterConfig::replace_if_damaged) this damaged
    /// member with a new one, and moves the damaged data aside.
    ///
    /// Call this when a node has [failed to start](StartError::may_need_replacement) or has
    /// [ended](crate::NodeError::may_need_replacement), and pass the `damage` that its error
    /// reports.
    ///
    /// The call retries for up to ten election timeouts, or indefinitely if the log is gone. It is
    /// safe to cancel.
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
            self.data_dir.check_format()?;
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
            let found_at = monitor.found_at();

            let runtime = NodeRuntime::new(&self.runtime.environment, &self.data_dir)?;
            runtime.wait_for_dropped_nodes().await;
            runtime.blocking(move || monitor.save()).await?;
            let data_dir = self.data_dir.clone();
            let recorded =
                runtime.blocking::<_, StartError>(move || Ok(recorded_urls(&data_dir))).await?;
            replacement.add_urls(recorded);

            // Allow time for the leader to notice that the member has stopped.
            let environment = &self.runtime.environment;
            let deadline = environment.now() + self.raft.election_timeout * 2 * GONE_TIMEOUTS;
            // If the log is gone, never give up. The next start would mistake the directory for a
            // new one, and could bootstrap a second cluster.
            let is_emptied = matches!(self.data_dir.identify(), Ok(None));
            while environment.now() < deadline || is_emptied {
                match replacement.request(&runtime.handle(), found_at).await {
                    // A read that outlived the stopped node may still have the state's files open.
                    Response::Replaced(request) if !self.data_dir.is_in_use() => {
                        let data_dir = self.data_dir.clone();
                        let reason = Reason::Damaged { request, urls: replacement.join_urls };
                        runtime.blocking(move || set_aside(&data_dir, reason)).await?;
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
    /// The application and the cluster token according to the settings, not the data directory.
    configured: ClusterRecord,
    name: String,
    peer_urls: Vec<String>,
    is_read_replica: bool,
    asks_to_force: bool,
    /// The addresses through which the successor will look for the cluster.
    join_urls: Vec<String>,
    applicant: Applicant,
    /// What the operator can do if the cluster demands a credential.
    credential_remedy: String,
    election_timeout: Duration,
    /// The most recently logged reason why the member was not replaced. It is kept to avoid logging
    /// the same reason twice in a row.
    logged: String,
}

/// The result of asking the leader to replace this member.
enum Response {
    /// The leader has granted the enclosed request, and the membership change is committed.
    Replaced(Box<JoinRequest>),
    /// The request may be granted later, or its response was lost. Try again.
    NotNow,
    /// The member cannot be replaced until an operator intervenes.
    Never,
}

/// What can still be read in a damaged directory.
#[derive(Debug, Default)]
pub(super) struct Remains {
    id: Option<DirectoryId>,
    record: Option<ClusterRecord>,
    dismissal: Option<StopReason>,
    /// When the last repair finished, as time since the Unix epoch.
    repaired_at: Option<Duration>,
    has_replaced_member: bool,
    /// What prevents setting the data aside; `None` if nothing does.
    immovable: Option<Immovable>,
}

/// Why a member cannot be repaired or replaced now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it needs a snapshot, but there is no leader with intact data and enough disk space")]
    NoIntactLeader,
    #[error(
        "it must be replaced, but too few other members are running and intact: take a backup now"
    )]
    Needed,
    #[error("it must be replaced: remove it from the cluster, and add it with an empty directory")]
    Disabled,
    #[error("no snapshot has arrived: check the logs of this member and of the leader")]
    NoSnapshot,
    #[error(
        "it must be replaced, but authentication is enabled, and its successor would be refused: \
         give this node the current root password, or remove it from the cluster and add it again"
    )]
    NoCredential,
    #[error("it cannot open connections to all other members")]
    Firewall,
    #[error("its data directory cannot be read")]
    Unreadable,
    #[error("it cannot join again, since it knows no other member's address")]
    Alone,
    #[error("its settings still force a new cluster: restart it without that setting")]
    Forced,
    #[error(
        "it may hold writes that the running cluster lacks, because its log conflicts with that \
         cluster, or a new cluster was forced or restored: export its data before you replace it"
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
    #[error(transparent)]
    Immovable(Immovable),
    #[error("the disk has no room for a second copy of the data")]
    NoRoom,
}

impl Replacement {
    /// Returns `None` if the settings do not allow automatic replacement.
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
            applicant: Applicant::new(settings),
            credential_remedy: settings.credential_remedy(),
            election_timeout: settings.raft.election_timeout,
            logged: String::new(),
        })
    }

    /// Checks that the settings and the data directory allow a replacement. This blocks.
    ///
    /// `found_at` is when the damage was found, which shows whether it has returned soon after a
    /// repair.
    pub(super) fn check(&self, found_at: Duration) -> Result<Remains, Obstacle> {
        if self.asks_to_force {
            return Err(Obstacle::Forced);
        }
        let remains =
            Remains::read(&self.data_dir, self.reserve).map_err(|_| Obstacle::Unreadable)?;
        remains.obstacle(found_at).map_or(Ok(remains), Err)
    }

    /// Whether the cluster would refuse a successor for lack of a credential, judging by this running
    /// member's own state. This blocks.
    pub(super) fn lacks_credential(&self, admission: &Admission) -> bool {
        // Any id will do, since a proof is checked against the id that it was made for.
        let successor = NodeId(1);
        let is_denied = |proof: &[u8]| admission.clearance(successor, proof) == Clearance::Denied;
        is_denied(&[])
            && is_denied(&self.applicant.prove(&admission.records.challenge(), successor))
    }

    /// Adds addresses at which to look for the cluster. The configured addresses may not suffice:
    /// they may name only this member, or members that were removed long ago.
    fn add_urls(&mut self, urls: Vec<String>) {
        for url in urls {
            if !self.join_urls.contains(&url) && !self.peer_urls.contains(&url) {
                self.join_urls.push(url);
            }
        }
    }

    /// Makes one attempt to have the leader replace this member. The request is sent only if the
    /// successor would be able to join afterwards.
    async fn request(&mut self, runtime: &Executor, found_at: Duration) -> Response {
        if self.join_urls.is_empty() {
            return self.log(Response::Never, Obstacle::Alone);
        }
        let replacement = self.clone();
        let remains = match runtime.spawn_blocking(move || replacement.check(found_at)).await {
            Ok(Ok(remains)) => remains,
            Ok(Err(passing @ Obstacle::Unreadable)) => return self.log(Response::NotNow, passing),
            Ok(Err(obstacle)) => return self.log(Response::Never, obstacle),
            Err(_cancelled) => return Response::NotNow,
        };

        let survey = Survey::take(runtime, &self.applicant.peers, &self.join_urls).await;
        let views = survey.reports().filter_map(|report| match report {
            NodeReport::Running(view) => Some(view),
            NodeReport::Empty(_) | NodeReport::Waiting(_) | NodeReport::ReadReplica(_) => None,
        });
        let others = views.filter(|view| remains.id.is_none_or(|id| id.node != view.responder));
        let requests = others.map(|view| (self.request_to(view, &remains), view));
        match requests.max_by_key(|(request, view)| (request.is_some(), view.commit)) {
            None => self.log(Response::NotNow, format!("no other member is running: {survey}")),
            Some((None, _)) => self.log(Response::Never, Obstacle::OtherHistory),
            Some((Some(request), view)) => self.send(runtime, request, view).await,
        }
    }

    /// Builds the replacement request for `cluster`. Returns `None` if the data directory does not
    /// belong to that cluster.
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
            // Use the configured token. The successor starts with an empty directory, so this is
            // the token that it will present.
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
            proof: Some(Bytes::new()),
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
        let timeout = self.applicant.peers.transport().handshake_timeout() + self.election_timeout;

        for address in addresses {
            let applicant = self.applicant.clone();
            let executor = runtime.clone();
            let sent = request.clone();
            let ask = async move { applicant.join(&executor, &address, sent, timeout).await };
            let Ok(Ok(JoinResponse { status, .. })) = runtime.spawn(ask).await else { continue };
            return match status {
                JoinStatus::NotLeader | JoinStatus::Busy => continue,
                JoinStatus::Learner | JoinStatus::Evicted | JoinStatus::Diverged => {
                    Response::Replaced(request.into())
                }
                JoinStatus::NoQuorum | JoinStatus::OtherLearners => {
                    self.log(Response::NotNow, status)
                }
                JoinStatus::NoCredential => {
                    self.log(Response::NotNow, format!("{status}: {}", self.credential_remedy))
                }
                JoinStatus::InUse | JoinStatus::RecentlyInUse => {
                    self.log(Response::NotNow, JoinStatus::RecentlyInUse)
                }
                _ => self.log(Response::Never, status),
            };
        }
        self.log(Response::NotNow, JoinStatus::NotLeader)
    }

    /// Logs `why`, unless it is the same as last time, and returns `response` unchanged.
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
    /// Reads whatever is still readable in a damaged data directory. This blocks.
    fn read(data_dir: &DataDir, reserve: DiskReserve) -> Result<Remains, StorageError> {
        let mut id = None;
        for part in [LOG, STATE] {
            if id.is_none() && data_dir.has(part)? {
                id = unless_damaged(DirectoryId::read(&*data_dir.part(part)?))?;
            }
        }

        Ok(Remains {
            id,
            record: unless_damaged(ClusterRecord::read(data_dir))?,
            dismissal: identity::dismissal(data_dir)?,
            repaired_at: last_repair(data_dir)?,
            has_replaced_member: has_replaced_member(data_dir),
            immovable: find_obstacle(data_dir, reserve)?,
        })
    }

    /// Returns what prevents replacing the member, if anything. One such obstacle is that the
    /// damage was found (at `found_at`) soon after the last repair.
    fn obstacle(&self, found_at: Duration) -> Option<Obstacle> {
        match self.dismissal {
            // The member is already removed, so a request cannot begin a new replacement. It can
            // only confirm one that the leader has granted earlier.
            Some(StopReason::Removed) => return None,
            Some(_) => return Some(Obstacle::OtherHistory),
            None => {}
        }

        if self.has_replaced_member {
            Some(Obstacle::Unfinished)
        } else if has_returned(self.repaired_at, found_at) {
            Some(Obstacle::Returned)
        } else {
            self.immovable.map(Obstacle::Immovable)
        }
    }
}

/// Whether the directory of a replaced member is still there.
pub(crate) fn has_replaced_member(data_dir: &DataDir) -> bool {
    data_dir.files().exists(SET_ASIDE).unwrap_or(false)
}

/// If this member replaces a damaged member, returns the URLs of the other members that were saved
/// during the replacement. This blocks.
pub(crate) fn peers_of_replaced_member(data_dir: &DataDir) -> Vec<String> {
    let urls = read_value(data_dir.files(), &format!("{SET_ASIDE}/{PEERS}"));
    let urls: Vec<String> = urls.ok().flatten().unwrap_or_default();
    urls.into_iter().filter(|url| url.parse::<PeerAddress>().is_ok()).collect()
}

/// Completes a replacement, if one is in progress, by cleaning up the damaged member's directory.
/// Call this once the node is a voter or a read replica.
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

/// Keeps the directory of a replaced read replica as `member.diverged-N`, instead of deleting it.
///
/// No leader has compared the damaged replica's history with its own, so the directory may hold
/// writes that the voters have lost.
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
    // A power failure may have undone an earlier deletion. The leftover directory would block the
    // rename below.
    finish_deleting().map_err(&failed)?;

    // Delete the old directory only if the cluster id and the epoch are unchanged. A cluster that
    // was forced or restored in the meantime may lack writes that the old directory has.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::damage::PROBATION;

    #[test]
    fn a_repair_waits_for_the_operator_if_it_could_do_harm() {
        let now = PROBATION * 10;
        let obstacle = |change: &dyn Fn(&mut Remains)| {
            let mut remains = Remains::default();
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
        assert_eq!(
            obstacle(&|found| found.immovable = Some(Immovable::NoRoom)),
            Some(Obstacle::Immovable(Immovable::NoRoom))
        );
        assert_eq!(
            obstacle(&|found| found.dismissal = Some(StopReason::Forked)),
            Some(Obstacle::OtherHistory)
        );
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
