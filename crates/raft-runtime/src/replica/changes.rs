//! Membership changes.
//!
//! Any node accepts a membership change and forwards it to the leader over the peer port. The
//! leader checks the change against the [rules], proposes it, and responds once it is committed. It
//! handles one change at a time, because two changes may be safe separately but not together. Each
//! change adds or removes at most one voter, so joint consensus is never needed.
//!
//! Growing a cluster from one voter to two is a special case. Committing the change needs both
//! voters, but the operator starts the second voter only after the change is acknowledged. So the
//! leader acknowledges this change as soon as it is durable in its own log, as etcd does. The
//! cluster then commits nothing until the second voter has joined.
//!
//! A leader that is asked to remove itself transfers leadership first, and the next leader removes
//! it. This spares the cluster an election timeout.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use balsa_panics::lock;
use balsa_raft_core::{
    Change, InvalidChange, LeaveMode, NodeId, Rejection, RoleName, Status, Step,
};
use balsa_raft_driver::request::{RejectReason, RequestError};
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::{
    ChangeFailure, ChangeOutcome, ChangeRejection, ClusterView, CommittedChange, JoinRequest,
    JoinStatus, MemberChange, MemberRecord, MemberService, ReplicaProgress, Target,
};
use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::handle::{DISK_POLL, MemberRecords, RETRY_BACKOFF, ReplicaHandle};
use crate::joining::credential::Clearance;
use crate::joining::{self, Decision};
use crate::membership::rules::{self, Cluster};
use crate::membership::{self, ChangePolicy, InitialMember, peers};
use crate::workers::CallError;

/// How long a name stays barred. It is twice Helm's default timeout for an upgrade.
const BAR_TIME: Duration = Duration::from_secs(600);
/// How many names may be barred at a time.
const MAX_BARRED: usize = 1000;

/// What a node needs to admit, change and remove members.
pub(crate) struct Admission {
    /// The cluster token.
    pub token: String,
    /// Whether the cluster was restored from a backup.
    pub is_restored: bool,
    /// Which membership changes this node accepts as the leader.
    pub policy: ChangePolicy,
    pub records: Arc<dyn MemberRecords>,
    /// Held by the leader during a membership change.
    pub lock: Mutex<()>,
    /// Whether any caller of the peer port may join, for example because it has shown a certificate.
    pub trusts_callers: bool,
    /// Until when each name may not join; see [`ReplicaHandle::bar_joins`].
    pub barred: std::sync::Mutex<BTreeMap<String, Instant>>,
}

impl Admission {
    /// Whether a node that the cluster does not expect may become this member.
    pub(crate) fn clearance(&self, member: NodeId, proof: &[u8]) -> Clearance {
        balsa_raft_core::planted!(AdmitsStrangers, return Clearance::Granted);
        if self.trusts_callers { Clearance::Granted } else { self.records.clearance(member, proof) }
    }
}

impl<R: Send + 'static> ReplicaHandle<R> {
    /// Sends a membership change to the leader. If an attempt fails and has certainly not made the
    /// change, it is retried until the request times out.
    ///
    /// # Errors
    ///
    /// [`ChangeFailure::Rejected`] if the leader does not allow the change,
    /// [`ChangeFailure::NotMade`] if no leader has taken it in time, and [`ChangeFailure::Unknown`]
    /// if it may have been made.
    pub async fn change(&self, change: MemberChange) -> ChangeOutcome {
        let start = Instant::now();
        loop {
            let left = self.timeout.saturating_sub(start.elapsed());
            match self.send_to_leader(&change, left).await {
                Err(ChangeFailure::NotMade)
                    if !self.workers.has_ended()
                        && start.elapsed() + RETRY_BACKOFF < self.timeout =>
                {
                    self.wait_for_leader_change().await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Keeps nodes with the `barred` names from joining or becoming voters for ten minutes, and ends
    /// that for the `admitted` names.
    ///
    /// A node that joins just before its machine is deleted would be a dead voter, and could cost
    /// the cluster its quorum. Only the leader's list has an effect, and the list is not stored. So
    /// call this on every member.
    ///
    /// # Errors
    ///
    /// If too many names would be barred. None is barred then, but the others are admitted.
    pub fn bar_joins(&self, barred: &[String], admitted: &[String]) -> Result<(), String> {
        let now = Instant::now();
        let mut names = lock(&self.admission.barred);
        names.retain(|_, until| now < *until);
        for name in admitted {
            names.remove(name);
        }

        let added = barred.iter().filter(|name| !names.contains_key(*name)).count();
        if names.len() + added > MAX_BARRED {
            return Err(format!(
                "at most {MAX_BARRED} names can be barred; bars end in ten minutes"
            ));
        }
        names.extend(barred.iter().map(|name| (name.clone(), now + BAR_TIME)));
        Ok(())
    }

    async fn send_to_leader(&self, change: &MemberChange, left: Duration) -> ChangeOutcome {
        let Some(leader) = self.workers.leadership().borrow().leader else {
            return Err(ChangeFailure::NotMade);
        };
        if leader == self.member {
            return self.change_as_leader(change, left).await;
        }

        let membership = self.workers.status().membership;
        let Some(leader) = peers(&membership).into_iter().find(|peer| peer.id == leader) else {
            return Err(ChangeFailure::NotMade);
        };

        let client = self.peers.clone();
        let lineage = self.lineage;
        let change = change.clone();
        let request = async move { client.change(&leader, lineage, change, left).await };
        self.runtime.spawn(request).await.unwrap_or(Err(ChangeFailure::Unknown))
    }

    /// Makes a membership change, if this node is the leader.
    async fn change_as_leader(&self, change: &MemberChange, timeout: Duration) -> ChangeOutcome {
        let start = Instant::now();
        // If another change is in progress, the caller retries.
        let _lock = self.queue_for_change().await.ok_or(ChangeFailure::NotMade)?;

        // Wait until all committed entries are applied here. They record which members have started
        // and which were removed.
        self.workers.read_index(timeout).await.map_err(|_| ChangeFailure::NotMade)?;
        let status = self.workers.status();
        if status.role != RoleName::Leader {
            return Err(ChangeFailure::NotMade);
        }

        let (member, step) = self.check(change, &status)?;
        let left = timeout.saturating_sub(start.elapsed());
        if *change == MemberChange::Remove(self.member) && status.membership.voters.len() > 1 {
            match self.workers.transfer_leadership(None, left).await {
                Ok(next) => {
                    tracing::info!(
                        next = format!("{next:x}"),
                        "transferred leadership before this member's removal"
                    );
                    // The caller retries, and reaches the next leader.
                    return Err(ChangeFailure::NotMade);
                }
                Err(error) => tracing::warn!(%error, "leader transfer failed"),
            }
        }

        tracing::info!(member = format!("{member:x}"), %change, "proposing membership change");
        let adds_second_voter =
            matches!(step, Step::AddVoter { .. }) && status.membership.voters.len() == 1;
        let steps = Change::Steps { steps: vec![step], leave: LeaveMode::Auto };
        let proposing = self.workers.change_membership(steps, left);
        let proposed = if adds_second_voter {
            tokio::select! {
                biased;
                proposed = proposing => proposed.map(drop),
                () = self.wait_until_durable(member) => Ok(()),
            }
        } else {
            proposing.await.map(drop)
        };
        if let Err(error) = proposed {
            convert_change_error(error)?;
        }

        let members = self.admission.records.members(&self.workers.status().membership);
        Ok(CommittedChange { member, members: members.map_err(|_| ChangeFailure::Unknown)? })
    }

    /// Handles a node's join request by making the membership changes that it needs. This works
    /// only on the leader.
    pub(crate) async fn join_as_leader(&self, mut request: JoinRequest) -> JoinStatus {
        let name = &request.name;
        let is_valid =
            (1..=rules::MAX_URL_BYTES).contains(&name.len()) && !name.contains(char::is_control);
        match rules::checked_urls(&request.peer_urls) {
            Ok(urls) if is_valid => request.peer_urls = urls,
            _ => return JoinStatus::Invalid,
        }

        if self.workers.leadership().borrow().role != RoleName::Leader {
            // A node that cannot answer challenges logs why it is refused only if no member tells
            // it to look for the leader.
            let is_refused =
                request.proof.is_none() && self.clearance(&request) == Clearance::Denied;
            return if is_refused { JoinStatus::NoCredential } else { JoinStatus::NotLeader };
        }
        // A read replica does not queue for the lock; it is told to retry instead. Otherwise a
        // crowd of read replicas could keep a voter from joining.
        let turn = if request.is_read_replica {
            self.admission.lock.try_lock().ok()
        } else {
            self.queue_for_change().await
        };
        let Some(_lock) = turn else { return JoinStatus::Busy };

        let own =
            InitialMember { name: request.name.clone(), peer_urls: request.peer_urls.clone() };
        // The first change may remove the member that has made the cluster expect this node, so the
        // node is checked only once.
        let mut clearance = None;
        loop {
            // The read confirms that this node still leads. It also waits until the state has all
            // names that members have published.
            let is_current = self.workers.read_index(self.election_timeout).await.is_ok();
            let status = self.workers.status();
            let (true, Ok(members)) =
                (is_current, self.admission.records.members(&status.membership))
            else {
                return JoinStatus::Busy;
            };

            match clearance.get_or_insert_with(|| self.clearance(&request)) {
                Clearance::Granted => {}
                Clearance::Undecided => return JoinStatus::Busy,
                Clearance::Denied => return JoinStatus::NoCredential,
            }

            let max_learners = self.admission.policy.max_learners;
            let recorded = membership::members(&status.membership).remove(&request.member);
            let is_unnamed = recorded.is_some_and(|member| member.name.is_empty());
            let cluster = joining::LeaderView {
                status: &status,
                token: &self.admission.token,
                members: &members,
                is_unnamed,
                max_learners,
                reports: &self.health.check().reports,
            };
            let steps = match joining::decide(&request, membership::encode(&own), cluster) {
                Decision::Respond(status) => return status,
                Decision::Change(steps) => steps,
            };
            let barred_until = lock(&self.admission.barred).get(&own.name).copied();
            if barred_until.is_some_and(|until| Instant::now() < until) {
                tracing::info!(
                    own.name,
                    "not admitting a node that a scale-down is about to delete"
                );
                return JoinStatus::Busy;
            }

            for step in &steps {
                let (change, member) = match step {
                    Step::AddLearner { id, .. } => ("add as learner", id),
                    Step::AddReadReplica { id, .. } => ("add as read replica", id),
                    Step::Promote(id) => ("promote", id),
                    Step::Remove(id) if request.replaces.is_some() => {
                        ("remove, since it is damaged", id)
                    }
                    Step::EvictDiverged(id) => {
                        ("evict, since its log differs from the voters' log", id)
                    }
                    Step::Remove(id) | Step::Evict(id) => {
                        ("remove, since it is gone and replaced", id)
                    }
                    Step::SetContext { id, .. } => ("set name and address", id),
                    _ => continue,
                };
                let member = format!("{member:x}");
                let urls = own.peer_urls.join(",");
                tracing::info!(
                    member,
                    change,
                    own.name,
                    urls,
                    "proposing change for a joining node"
                );
            }

            let change = Change::Steps { steps, leave: LeaveMode::Auto };
            if self.workers.change_membership(change, self.timeout).await.is_err() {
                return JoinStatus::Busy;
            }
        }
    }

    /// Whether the sender of a join request may be admitted, according to this node's state.
    fn clearance(&self, request: &JoinRequest) -> Clearance {
        let membership = self.workers.status().membership;
        match self.admission.records.members(&membership) {
            Ok(members) if joining::is_stranger(request, &membership, &members) => {
                self.admission.clearance(request.member, request.proof.as_deref().unwrap_or(&[]))
            }
            Ok(_) => Clearance::Granted,
            Err(_) => Clearance::Undecided,
        }
    }

    /// Evicts a read replica whose data differs from the voters' data. The replica then moves its
    /// data aside and joins again.
    ///
    /// This works only on the leader. A failure is logged but not retried, so call this again if
    /// the replica still differs at the next comparison.
    pub async fn evict_diverged(&self, replica: NodeId) {
        self.evict(&[replica], Step::EvictDiverged, "their data differs from the voters'").await;
    }

    pub(super) async fn evict(&self, replicas: &[NodeId], step: fn(NodeId) -> Step, why: &str) {
        let members = Vec::from_iter(replicas.iter().map(|id| format!("{id:x}"))).join(",");
        let steps = replicas.iter().copied().map(step).collect();
        let change = Change::Steps { steps, leave: LeaveMode::Auto };

        let _lock = self.admission.lock.lock().await;
        match self.workers.change_membership(change, self.timeout).await {
            Ok(_) => tracing::warn!(members, why, "read replicas evicted"),
            Err(error) => tracing::warn!(members, why, %error, "cannot evict read replicas"),
        }
    }

    /// Waits for the lock that serializes membership changes. Returns `None` if the change in
    /// progress holds the lock for too long.
    async fn queue_for_change(&self) -> Option<MutexGuard<'_, ()>> {
        tokio::select! {
            biased;
            lock = self.admission.lock.lock() => Some(lock),
            () = self.sleep(self.election_timeout.min(self.timeout) / 2) => None,
        }
    }

    /// What this node knows of its cluster.
    pub(crate) fn view(&self) -> ClusterView {
        let Status { commit, leader, membership, membership_index, .. } = self.workers.status();
        ClusterView {
            lineage: self.lineage,
            token: self.admission.token.clone(),
            responder: self.member,
            incarnation: self.links.own.sender.incarnation,
            commit,
            // If the state cannot be read, report no members. A joining node then tries another
            // member.
            members: self.admission.records.members(&membership).unwrap_or_default(),
            membership,
            membership_index,
            is_restored: self.admission.is_restored,
            has_leader: leader.is_some(),
        }
    }

    /// The storage id that this node's membership records for the data directory of `member`.
    pub(crate) fn recorded_storage_id(&self, member: NodeId) -> Option<u64> {
        self.workers.with_core(|core| core.membership().members.get(&member)?.storage_id)
    }

    /// Records this node's name in the membership. A member that was added with only an address has
    /// no name there until then.
    pub async fn publish_name(self: Arc<Self>, name: String) {
        while !self.workers.has_ended() && self.has_peer_port {
            let Status { membership, leader, .. } = self.workers.status();
            let members = membership::members(&membership);
            if members.get(&self.member).is_some_and(|own| !own.name.is_empty()) {
                return;
            }
            // Another member with this name is a conflict only if this node is a member too. While
            // it replays the log, a replacement node first sees memberships that list its
            // predecessor.
            let is_taken =
                members.iter().any(|(id, other)| *id != self.member && other.name == name);
            if is_taken && members.contains_key(&self.member) {
                return tracing::warn!(name, "another member has this node's name");
            }

            let storage_id = membership.members.get(&self.member).and_then(|own| own.storage_id);
            if let (Some(storage_id), Some(leader)) = (storage_id, leader) {
                let request = JoinRequest {
                    lineage: self.lineage,
                    token: self.admission.token.clone(),
                    log_end: None,
                    member: self.member,
                    storage_id,
                    name: name.clone(),
                    peer_urls: members[&self.member].peer_urls.clone(),
                    is_read_replica: self.is_read_replica(),
                    wants_vote: false,
                    is_relocated: false,
                    replaces: None,
                    progress: ReplicaProgress::default(),
                    proof: Some(Bytes::new()),
                };
                // Ignore the result. The next iteration checks whether the membership has the name.
                if leader == self.member {
                    self.join_as_leader(request).await;
                } else {
                    let timeout = self.election_timeout * 5;
                    let _ = self.peers.join(Target::Member(leader), request, timeout).await;
                }
            }

            self.sleep(self.election_timeout / 4).await;
        }
    }

    /// Waits until a membership that includes `member` is durable on this node.
    async fn wait_until_durable(&self, member: NodeId) {
        loop {
            let status = self.workers.status();
            let is_member = status.membership.members.contains_key(&member);
            if is_member && status.durable >= status.membership_index {
                return;
            }
            self.sleep(DISK_POLL).await;
        }
    }

    fn check(
        &self,
        change: &MemberChange,
        status: &Status,
    ) -> Result<(NodeId, Step), ChangeFailure> {
        let members = self.admission.records.members(&status.membership);
        let members = members.map_err(|_| ChangeFailure::NotMade)?;

        // Count a member with a damaged state as disconnected. Otherwise the rules would allow
        // removing the last voter that has intact data.
        let reports = self.health.check().reports;
        let is_connected = |id: NodeId| {
            self.handshake(id).is_some()
                && reports.get(&id).is_none_or(|report| !report.is_state_damaged)
        };
        let matched: BTreeMap<_, _> =
            status.peers.iter().map(|peer| (peer.id, peer.matched)).collect();
        let cluster = Cluster {
            own: self.member,
            membership: &status.membership,
            members: &members,
            last: status.last.index,
            matched,
            is_connected: &is_connected,
        };

        let now =
            self.runtime.environment().system_time().duration_since(UNIX_EPOCH).unwrap_or_default();
        let checked = rules::check(change, &cluster, self.admission.policy, now.as_secs());
        if let Err(rejection) = &checked {
            tracing::warn!(%change, %rejection, "membership change rejected");
        }
        Ok(checked?)
    }
}

/// Converts the error of a proposed membership change to a [`ChangeFailure`]. Returns `Ok` if the
/// error only says that the change was already made.
fn convert_change_error(error: CallError) -> Result<(), ChangeFailure> {
    let CallError::Request(error) = error else { return Err(ChangeFailure::NotMade) };
    let rejection = match error {
        RequestError::Unknown(_) => return Err(ChangeFailure::Unknown),
        RequestError::Rejected(RejectReason::Core(Rejection::InvalidChange(why))) => why,
        RequestError::Rejected(_) => return Err(ChangeFailure::NotMade),
    };

    Err(match rejection {
        // The member already has these URLs.
        InvalidChange::Empty => return Ok(()),
        InvalidChange::AlreadyMember(_) | InvalidChange::IdUsed(_) | InvalidChange::NodeZero => {
            ChangeRejection::MemberExists.into()
        }
        InvalidChange::NotMember(_) => ChangeRejection::MemberNotFound.into(),
        InvalidChange::AlreadyVoter(_)
        | InvalidChange::NotVoter(_)
        | InvalidChange::ReadReplica(_) => ChangeRejection::NotLearner.into(),
        InvalidChange::NoVoters => ChangeRejection::LastVoter.into(),
        // Another change is in progress.
        InvalidChange::Joint | InvalidChange::NotJoint => ChangeFailure::NotMade,
        // These errors come only from kinds of change that this function never sees.
        InvalidChange::OtherStorage(_) | InvalidChange::NotReadReplica(_) => ChangeFailure::NotMade,
    })
}

/// Serves membership requests on the peer port while the node exists.
pub(crate) struct NodeMemberService<R>(pub Weak<ReplicaHandle<R>>);

#[async_trait]
impl<R: Send + 'static> MemberService for NodeMemberService<R> {
    fn view(&self) -> Option<ClusterView> {
        Some(self.0.upgrade()?.view())
    }

    fn record(&self, member: NodeId) -> MemberRecord {
        let Some(node) = self.0.upgrade() else {
            return MemberRecord { storage_id: None, is_removed: false };
        };
        let storage_id = node.recorded_storage_id(member);
        MemberRecord { storage_id, is_removed: node.admission.records.is_removed(member) }
    }

    fn is_newer_than_own_record(&self, other: NodeId) -> bool {
        let Some(node) = self.0.upgrade() else { return false };
        node.workers.with_core(|core| {
            let members = &core.membership().members;
            let is_recorded = members.get(&node.member).is_some_and(|own| own.storage_id.is_some());
            // Require the membership to be committed. A legitimate leader may lack an uncommitted
            // membership, and must still be able to connect to this node.
            is_recorded && core.is_membership_committed() && !members.contains_key(&other)
        })
    }

    async fn join(&self, request: JoinRequest) -> JoinStatus {
        match self.0.upgrade() {
            Some(node) => node.join_as_leader(request).await,
            None => JoinStatus::NotLeader,
        }
    }

    fn challenge(&self) -> Bytes {
        self.0.upgrade().map(|node| node.admission.records.challenge()).unwrap_or_default()
    }

    async fn change(&self, change: MemberChange, timeout: Duration) -> ChangeOutcome {
        match self.0.upgrade() {
            Some(node) => node.change_as_leader(&change, timeout).await,
            None => Err(ChangeFailure::NotMade),
        }
    }
}
