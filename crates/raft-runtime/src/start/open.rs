//! Reads the data directory, and performs the steps of the [decision](super::decision) until the
//! node may run.

use std::sync::Arc;

use balsa_raft_core::{Incarnation, Index, NodeId, StopReason};
use balsa_raft_net::{Epoch, Identity, NodeReport, Peer};
use balsa_raft_storage::{DirectoryId, LogStore, RecoveredLog};

use super::decision::{
    Check, Deployment, DirectoryState, ForceAction, ForceRequest, Intent, Mode, Phase, Refusal,
    Reports, Step, Verdict, forces, next_step,
};
use super::initial_state::PreparedState;
use super::join::JoinTask;
use super::lost_tail::{self, LogEnd, LogRequest};
use super::port::PeerPort;
use super::rejoin::{self, Instance};
use super::{OpenedNode, address, checks, force_new_cluster, initial_members, join, sole_voter};
use crate::config::DEFAULT_PEER_URL;
use crate::damage::{DamageMonitor, Part, Replacement, peers_of_replaced_member};
use crate::directory::{Origin, Owner};
use crate::error::{ConfigError, ForceError, StartError};
use crate::identity::{self, ClusterRecord, Force, Record, Stage};
use crate::joining::GONE_TIMEOUTS;
use crate::membership::{self, InitialMember, peers, peers_of};
use crate::runtime::NodeRuntime;
use crate::set_aside::{self, Reason};
use crate::settings::Settings;
use crate::space;

/// A member whose log is open.
pub(crate) struct Member {
    pub owner: Owner,
    pub identity: Identity,
    pub record: ClusterRecord,
    pub recovered: RecoveredLog,
    pub phase: Phase,
}

/// The member that a node with an empty directory is about to become.
struct NewMember {
    owner: Owner,
    record: ClusterRecord,
    initial_state: Option<PreparedState>,
}

struct Start {
    settings: Settings,
    runtime: NodeRuntime,
    /// Identifies this run of the process.
    incarnation: Incarnation,
    directory: Directory,
}

/// The state of the data directory, and the results of the checks since the directory last changed.
struct Directory {
    state: DirectoryState,
    reports: Reports,
    /// The contents of the file `record` when the directory was read.
    record: Record,
    /// A random number from which a new data directory derives its storage id.
    seed: u64,
    deployment: Option<Deployment>,
    new_member: Option<NewMember>,
    member: Option<Member>,
    log: Option<(Box<dyn LogStore>, LogEnd)>,
    join_task: Option<JoinTask>,
}

/// Identifies the data directory, checks this node's identity with its peers, and opens the log and
/// the snapshots.
pub(crate) async fn open(
    mut settings: Settings,
    runtime: NodeRuntime,
) -> Result<OpenedNode, StartError> {
    settings.data_dir.check_format()?;
    space::free_space_for_start(&settings.data_dir, settings.storage.disk_reserve);
    settings.data_dir.sync_metadata()?;
    if !settings.cluster.join.is_empty() {
        let mut urls = peers_of_replaced_member(&settings.data_dir);
        urls.retain(|url| !settings.cluster.join.contains(url));
        settings.cluster.join.append(&mut urls);
    }
    let incarnation = Incarnation(settings.random()?);
    let mut start = Start { settings, runtime, incarnation, directory: Directory::default() };

    start.read_directory().await?;
    loop {
        match next_step(start.directory.state, start.intent(), &start.directory.reports) {
            Step::Check(check) => {
                let verdict = Box::pin(start.check(check)).await?;
                start.directory.reports.insert(check, verdict);
            }
            Step::Create => start.create_member().await?,
            Step::Discard => {
                let data_dir = start.settings.data_dir.clone();
                start.runtime.blocking(move || data_dir.discard_unfinished()).await?;
                start.read_directory().await?;
            }
            Step::Clear => {
                start.settings.data_dir.begin_clearing()?;
                start.read_directory().await?;
            }
            Step::SetAside => {
                // Dropping the old value closes the log, which must happen before the rename.
                start.directory = Directory::default();
                start.set_aside().await?;
                start.read_directory().await?;
            }
            Step::Dismiss(StopReason::Removed) if start.directory.deployment.is_some() => {
                identity::record_dismissal(&start.settings.data_dir, &StopReason::Removed)?;
                start.read_directory().await?;
            }
            Step::Dismiss(reason) => return Err(checks::dismiss(&start.settings, reason)),
            Step::Refuse(refusal) => return Err(start.error(refusal)?),
            Step::Run(force) => return start.finish(force).await,
        }
    }
}

impl Start {
    /// Reads the directory, and opens its log if it has one. Discards the results of all earlier
    /// checks.
    async fn read_directory(&mut self) -> Result<(), StartError> {
        let data_dir = self.settings.data_dir.clone();
        let record = Record::read(&data_dir)?;
        let stage = record.stage;
        self.directory = Directory { record, seed: self.settings.random()?, ..Default::default() };
        if let Stage::Unfinished(operation) = stage {
            self.directory.state = DirectoryState::Unfinished(operation);
            return Ok(());
        }

        let id = data_dir.identify()?;
        data_dir.check_log_is_own()?;
        if id.is_none() {
            data_dir.check_has_lost_no_log()?;
        }
        self.settings.complete_members(id.is_some() && stage != Stage::Restored)?;
        let Some(DirectoryId { node, cluster, .. }) = id else { return Ok(()) };
        let Some(record) = ClusterRecord::for_start(&self.directory.record, &self.settings)? else {
            self.directory.state = DirectoryState::Foreign;
            return Ok(());
        };

        let dismissal = identity::dismissal(&data_dir)?;
        let has_instance_id = Instance::new(&self.settings).is_some();
        let phase = match record.force {
            _ if dismissal == Some(StopReason::Removed) && has_instance_id => Phase::Removed,
            _ if dismissal.is_some() && self.settings.cluster.read_replica => {
                Phase::DismissedReplica
            }
            _ if dismissal.is_some() => Phase::Dismissed,
            Force::Begun => Phase::Forcing,
            Force::Done => Phase::Forced,
            Force::Off if stage == Stage::Restored => Phase::Restored,
            Force::Off => Phase::Started,
        };
        PeerPort::check_is_free(&self.runtime.handle(), &self.settings).await?;
        let owner = Owner { node, cluster, ..self.settings.bootstrap_owner()? };
        self.open_member(owner, record, phase).await
    }

    /// Opens or creates the log of a member.
    async fn open_member(
        &mut self,
        owner: Owner,
        record: ClusterRecord,
        phase: Phase,
    ) -> Result<(), StartError> {
        let request = LogRequest {
            data_dir: self.settings.data_dir.clone(),
            log_store: self.settings.storage.log_store.clone(),
            snapshots: self.settings.storage.snapshot_store.clone(),
            owner: owner.clone(),
            seed: self.directory.seed,
            is_read_replica: self.settings.cluster.read_replica,
            is_forced: forces(phase, self.intent_in(Some(record.epoch))),
            epoch_to_name: (phase == Phase::Forced).then_some(record.epoch),
        };
        let (log, log_end) = self.runtime.blocking(move || lost_tail::open_log(request)).await?;

        let storage_id = log_end.storage_id();
        let identity = Identity { storage_id, ..self.identity(&owner, &record) };
        let recovered = log.recovered().clone();
        let member = Member { owner, identity, record, recovered, phase };
        checks::check_role(&self.settings, &member)?;
        use_recorded_members(&mut self.settings, &member)?;

        let snapshots = self.settings.storage.snapshot_store.as_deref();
        let has_entries = member.recovered.log.last().index > Index::ZERO
            || self.settings.data_dir.newest_snapshot(snapshots)?.is_some();
        self.directory.state = DirectoryState::Member { phase, has_entries };
        self.directory.deployment =
            Instance::new(&self.settings).map(|instance| instance.deployment()).transpose()?;
        self.directory.reports.clear();
        self.directory.member = Some(member);
        self.directory.log = Some((log, log_end));
        Ok(())
    }

    fn intent(&self) -> Intent {
        self.intent_in(self.directory.member.as_ref().map(|member| member.record.epoch))
    }

    /// What the settings ask of a member in this epoch, or of a directory without a member.
    fn intent_in(&self, epoch: Option<Epoch>) -> Intent {
        let settings = &self.settings;
        Intent {
            mode: if settings.cluster.joins_by_itself() {
                Mode::Join
            } else if settings.cluster.join_existing {
                Mode::Existing
            } else {
                Mode::Bootstrap
            },
            force: match settings.cluster.force_from_epoch {
                _ if !settings.cluster.force_new_cluster => ForceRequest::None,
                None => ForceRequest::Plain,
                named if named == epoch => ForceRequest::CurrentEpoch,
                Some(_) => ForceRequest::OtherEpoch,
            },
            relocates: !settings.cluster.relocate.is_empty(),
            has_backup: settings
                .initial_state
                .as_ref()
                .is_some_and(|state| state.origin() == Origin::Backup),
            deployment: self.directory.deployment,
        }
    }

    async fn check(&mut self, check: Check) -> Result<Verdict, StartError> {
        let runtime = &self.runtime.handle();
        let settings = &self.settings;
        let member = self.directory.member.as_ref();
        let member = || member.expect("this check is for a directory with a member");

        match check {
            Check::Backup => {
                let backup = settings.initial_state.clone().expect("the settings name a backup");
                self.runtime.blocking(move || backup.verify()).await.map(|()| Verdict::Passed)
            }
            // A read replica may start even if its cluster was replaced: it will follow the new
            // cluster.
            Check::NotSuperseded if settings.cluster.read_replica => Ok(Verdict::Passed),
            Check::NotSuperseded => {
                let backup = settings.initial_state.clone().expect("the settings name a backup");
                let cluster = member().owner.cluster;
                let log = &member().recovered.log;
                let is_new = settings.is_bootstrap_member() && log.last() == log.base();
                self.runtime
                    .blocking(move || backup.confirm(cluster, is_new))
                    .await
                    .map(|()| Verdict::Passed)
            }
            Check::Bootstrap => {
                let owner = settings.bootstrap_owner()?;
                let others = peers(&owner.bootstrap.membership);
                self.prepare_member(owner, ClusterRecord::new(settings), others).await
            }
            Check::MemberList => {
                let (owner, cluster) = initial_members::wait_for_own_id(runtime, settings).await?;
                let others = peers_of(&cluster.members);
                self.prepare_member(owner, ClusterRecord::joining(&cluster), others).await
            }
            Check::Discovery => {
                let (owner, record) = join::find_owner(&self.runtime, settings).await?;
                self.prepare_member(owner, record, Vec::new()).await
            }
            Check::RestoredMembers => checks::check_restored_members(settings, member()),
            Check::NoCopy => checks::check_is_no_copy(runtime, settings, member()).await,
            Check::SoleVoter => sole_voter::check_before_start(runtime, settings, member()).await,
            Check::Admission => {
                let task = self.directory.join_task.insert(JoinTask::new(settings, member()));
                if !settings.cluster.read_replica {
                    return task.admit(runtime, settings).await;
                }

                // Respond to other nodes while waiting to be admitted. The voters may need this
                // replica's report before they can bootstrap.
                let report = NodeReport::ReadReplica(sole_voter::own_view(member()));
                let port = PeerPort::waiting(runtime, settings, report, drop).await?;
                let verdict = task.admit(runtime, settings).await;
                port.close().await?;
                verdict
            }
            Check::SameMember => {
                let identity = &member().identity;
                Ok(initial_members::check_is_same_member(runtime, settings, identity).await)
            }
            Check::Leader => rejoin::wait_for_leader(runtime, settings).await,
            Check::QuorumLost => {
                let Member { identity, recovered, .. } = member();
                let newest = settings
                    .data_dir
                    .newest_snapshot(settings.storage.snapshot_store.as_deref())?;
                let last = force_new_cluster::last_known(recovered, newest);
                force_new_cluster::check_quorum_is_lost(runtime, settings, identity, &last).await
            }
        }
    }

    /// Runs the checks that must pass before a new member is created. `others` are the peers to ask
    /// whether this member has run before with a different data directory.
    async fn prepare_member(
        &mut self,
        mut owner: Owner,
        mut record: ClusterRecord,
        others: Vec<Peer>,
    ) -> Result<Verdict, StartError> {
        let runtime = &self.runtime.handle();
        let settings = &self.settings;
        let initial_state =
            PreparedState::new(&self.runtime, settings, &mut owner, &mut record).await?;
        PeerPort::check_is_free(runtime, settings).await?;

        let identity = self.identity(&owner, &record);
        let (bootstrap_check, peer_check) = tokio::join!(
            initial_members::check_bootstrap(runtime, settings, &owner),
            initial_members::check_unknown_to_peers(runtime, settings, &identity, others)
        );
        bootstrap_check.and(peer_check)?;

        self.directory.new_member = Some(NewMember { owner, record, initial_state });
        Ok(Verdict::Passed)
    }

    async fn create_member(&mut self) -> Result<(), StartError> {
        let NewMember { owner, record, initial_state } =
            self.directory.new_member.take().expect("a check has prepared the member");
        let data_dir = self.settings.data_dir.clone();

        if let Some(state) = initial_state {
            let seed = self.directory.seed;
            if !state.create(&self.runtime, &self.settings, owner.clone(), seed).await? {
                return self.read_directory().await;
            }
        } else {
            identity::begin_member(&data_dir, &record)?;
        }
        if let Some(instance) = Instance::new(&self.settings) {
            instance.record(&self.runtime.handle()).await;
        }
        self.open_member(owner, record.clone(), Phase::Created).await?;
        // Saving the record erases the announced member id. If the node later loses its log, it
        // must then join under a new id.
        Ok(record.save(&data_dir)?)
    }

    /// Moves the member's data aside, so that the start continues with an empty directory.
    ///
    /// If the data cannot be moved, this logs why, waits for a while and returns `Ok`. The start
    /// then repeats its checks.
    async fn set_aside(&mut self) -> Result<(), StartError> {
        let Start { settings, runtime, .. } = &*self;
        let data_dir = settings.data_dir.clone();
        let reserve = settings.storage.disk_reserve;
        let find_obstacle = move || set_aside::find_obstacle(&data_dir, reserve);
        if let Some(obstacle) = runtime.blocking(find_obstacle).await? {
            tracing::error!(
                remedy = %obstacle,
                "this node must join again, but cannot keep its old data next to a new copy"
            );
            let pause = settings.raft.election_timeout * GONE_TIMEOUTS;
            return settings.wait(&runtime.handle(), pause).await;
        }

        let data_dir = settings.data_dir.clone();
        let has_linked_log =
            data_dir.files().real_path("member/log").is_some_and(|log| log.is_symlink());
        let reason = if settings.cluster.read_replica { Reason::Diverged } else { Reason::Removed };
        runtime.blocking(move || set_aside::set_aside(&data_dir, reason)).await?;
        if has_linked_log { Err(StartError::SetAside) } else { Ok(()) }
    }

    /// Builds the error that explains a refusal to start. Returns `Err` if the directory cannot be
    /// read.
    fn error(&self, refusal: Refusal) -> Result<StartError, StartError> {
        let Settings { data_dir, application, .. } = &self.settings;
        let directory = data_dir.display().to_string();
        let recorded = self.directory.record.cluster.clone();
        let recorded = recorded.unwrap_or_else(|| ClusterRecord::new(&self.settings));

        Ok(match refusal {
            Refusal::Unfinished(operation) => data_dir.unfinished_error(operation).into(),
            Refusal::OtherApplication => {
                let found = recorded.application;
                let expected = *application;
                ConfigError::OtherApplication { directory, found, expected }.into()
            }
            Refusal::ForceWithoutData => ForceError::NoData { directory }.into(),
            Refusal::RelocateWithoutData => ConfigError::RelocateWithoutData { directory }.into(),
            Refusal::OtherEpoch => ForceError::OtherEpoch { current: recorded.epoch }.into(),
            Refusal::Dismissed => match identity::dismissal(data_dir)? {
                Some(reason) => checks::dismissed(&self.settings, reason),
                None => data_dir.rejected("it has changed during the start: start again").into(),
            },
        })
    }

    /// Opens the snapshot store and everything else that a node needs besides its log.
    async fn finish(self, force: ForceAction) -> Result<OpenedNode, StartError> {
        let has_backup = self.intent().has_backup;
        let Start { mut settings, runtime, directory, .. } = self;
        let Directory { state, seed, member, log, mut join_task, .. } = directory;
        let (member, (log, log_end)) = member.zip(log).expect("only a member runs");
        if has_backup && !matches!(state, DirectoryState::Member { phase: Phase::Created, .. }) {
            tracing::warn!("ignoring the backup: this node already has data");
        }

        // The admission check is skipped when a new cluster is forced, and when a sole voter only
        // changes its address. Such a node still needs a join task to record its address once it
        // leads.
        if join_task.is_none()
            && (!settings.cluster.join.is_empty()
                || !settings.cluster.relocate.is_empty()
                || address::must_move(&settings, &member, force.takes_effect())?)
        {
            join_task = Some(JoinTask::new(&settings, &member));
        }

        let port = PeerPort::bind(&runtime.handle(), &settings).await?;
        // Saving the record clears the directory's `Restored` stage, and relabels a directory that
        // was taken over from a former application.
        member.record.save(&settings.data_dir)?;
        settings.data_dir.claim_log()?;

        let damage = Arc::new(DamageMonitor::open(&settings)?);

        let replacement = Replacement::new(&settings);
        let snapshots = match settings.storage.snapshot_store.take() {
            Some(snapshots) => snapshots,
            None => {
                let data_dir = settings.data_dir.clone();
                let reserve = settings.storage.disk_reserve;
                let damage = Arc::clone(&damage);
                // Do not tolerate a damaged snapshot if the log has lost its tail, as in a copy of
                // a running member. The snapshot may have been the only copy of the missing
                // entries.
                let has_whole_log = log_end.lost.is_none();
                let open = move || match data_dir.open_snapshots(reserve) {
                    Err(error) if error.is_damage() && has_whole_log => {
                        damage.report(Part::Snapshot, &error.without_advice());
                        data_dir.open_snapshots_for_repair(reserve)
                    }
                    opened => opened,
                };
                runtime.blocking(open).await?
            }
        };
        let log_base = member.recovered.log.base().index;
        let store = Arc::clone(&snapshots);
        let discard = move || log_end.discard_copied_state(&*store, log_base).map(|()| log_end);
        let log_end = runtime.blocking(discard).await?;

        let Member { owner, identity, record, .. } = member;
        Ok(OpenedNode {
            settings,
            runtime,
            owner,
            seed,
            identity,
            record,
            force,
            log_end,
            port,
            join_task,
            replacement,
            damage,
            log,
            snapshots,
        })
    }

    /// The identity of a member that has no log yet.
    fn identity(&self, owner: &Owner, record: &ClusterRecord) -> Identity {
        let lineage = record.lineage(owner.cluster);
        Identity {
            lineage,
            node: owner.node,
            incarnation: self.incarnation,
            storage_id: 0,
            is_read_replica: self.settings.cluster.read_replica,
        }
    }
}

impl Default for Directory {
    fn default() -> Directory {
        Directory {
            state: DirectoryState::Empty,
            reports: Reports::new(),
            record: Record::default(),
            seed: 0,
            deployment: None,
            new_member: None,
            member: None,
            log: None,
            join_task: None,
        }
    }
}

/// Fills in missing address settings from the membership in the member's log.
fn use_recorded_members(settings: &mut Settings, member: &Member) -> Result<(), StartError> {
    let log = &member.recovered.log;
    let members = membership::members(log.membership());
    let Some(own) = members.get(&member.owner.node) else { return Ok(()) };

    // Listen at the recorded URLs by default, so that a member that is restarted without its
    // address settings is still reachable.
    let has_address = settings.listens_at_own_urls && own.peer_urls != [DEFAULT_PEER_URL];
    if !settings.cluster.force_new_cluster && (members.len() > 1 || has_address) {
        settings.listen_by_default(&own.peer_urls)?;
    }

    // Rebuild the initial members from the log. Service discovery runs only for an empty directory,
    // but its result is still needed after a restart until the cluster has formed.
    if log.last().index == Index::ZERO && settings.cluster.omit_initial_names {
        let named = |(id, InitialMember { peer_urls, .. }): (NodeId, InitialMember)| {
            let is_own = id == member.owner.node;
            let name = if is_own { settings.name.clone() } else { peer_urls.join(",") };
            InitialMember { name, peer_urls }
        };
        settings.cluster.initial_members = members.into_iter().map(named).collect();
    }
    Ok(())
}
