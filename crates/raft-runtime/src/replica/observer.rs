//! The built-in observer that every node has. It logs and counts events, and updates the
//! transport's list of peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use balsa_panics::lock;
use balsa_raft_core::{Membership, NodeId};
use balsa_raft_driver::Worker;
use balsa_raft_driver::queues::Notice;
use balsa_raft_net::{
    Epoch, HandshakeError, Peer, PeerAddress, TermLeader, Transport, member_label,
};

use crate::damage::{DamageMonitor, Part, Scrub};
use crate::directory::DataDir;
use crate::environment::watch;
use crate::error::NodeError;
use crate::identity::record_dismissal;
use crate::membership::{InitialMember, peers};
use crate::settings::{SettingNames, Settings};
use crate::space::SpaceMonitor;
use crate::telemetry::MemberSpan;
use crate::telemetry::{EventMetrics, Registry, StatusMetrics};
use crate::workers::Observer;

/// Logs and counts the replica's notices, updates the transport's peers, and forwards each notice to
/// the user's observer.
pub(crate) struct NodeObserver {
    link: Mutex<Link>,
    member: NodeId,
    pub(crate) span: MemberSpan,
    is_read_replica: bool,
    /// The known names of members. They come from the state machine at startup, and later from each
    /// new membership.
    names: Mutex<BTreeMap<NodeId, String>>,
    pub(crate) space: Arc<SpaceMonitor>,
    pub(crate) damage: Arc<DamageMonitor>,
    /// The scrub, which is owned by its own task. The observer clears it when the node ends, so
    /// that the scrub releases the stores.
    pub(crate) scrub: OnceLock<Weak<Mutex<Option<Scrub>>>>,
    /// The duration of the slowest log write since the health monitor last took this value.
    pub(crate) longest_sync: Mutex<Option<Duration>>,
    /// The members that this node contacts although its log does not name them yet.
    pub(crate) contacts: Mutex<Vec<Peer>>,
    pub(crate) event_metrics: EventMetrics,
    pub(crate) status_metrics: StatusMetrics,
    /// The user's observer.
    user_observer: Arc<dyn Observer>,
    setting_names: &'static SettingNames,
    /// The members' new addresses, as given in the `relocate` setting. The membership may still
    /// have the old addresses.
    relocated: Vec<InitialMember>,
    /// The data directory, in which the observer records that the member must not run again.
    data_dir: DataDir,
    /// The epoch of the last peer that rejected this node because a new cluster was forced;
    /// [`Epoch::FIRST`] if no peer has done so.
    pub(crate) later_epoch: watch::Sender<Epoch>,
    /// The last peer that rejected this node because it remembers a different data directory for
    /// this member, and the storage id of that directory.
    pub(crate) other_directory: watch::Sender<Option<(NodeId, u64)>>,
    /// The leaders of recent terms; empty until the node has learned of a new one.
    pub(crate) term_leaders: watch::Sender<Vec<TermLeader>>,
    /// The peers that have run apart from this member, so that each is logged once.
    apart: Mutex<BTreeSet<NodeId>>,
}

/// The observer's access to the transport, which is not available yet when the observer is created.
enum Link {
    /// There is no transport yet. Holds the last membership that was reported.
    Awaited(Option<Membership>),
    /// The transport, and the members in the log.
    Connected(Arc<dyn Transport>, Vec<Peer>),
}

impl NodeObserver {
    /// Creates an observer that has no transport yet. `names` maps member ids to the names that log
    /// messages use.
    pub(crate) fn new(
        member: NodeId,
        names: BTreeMap<NodeId, String>,
        settings: &Settings,
        space: Arc<SpaceMonitor>,
        damage: Arc<DamageMonitor>,
    ) -> NodeObserver {
        let registry = Arc::new(Registry::new(&settings.name));
        NodeObserver {
            link: Mutex::new(Link::Awaited(None)),
            member,
            span: MemberSpan::new(&settings.name),
            is_read_replica: settings.cluster.read_replica,
            names: Mutex::new(names),
            space,
            damage,
            scrub: OnceLock::new(),
            longest_sync: Mutex::new(None),
            contacts: Mutex::default(),
            event_metrics: EventMetrics::new(Arc::clone(&registry)),
            status_metrics: StatusMetrics::new(registry),
            user_observer: Arc::clone(&settings.runtime.observer),
            setting_names: settings.names,
            relocated: settings.cluster.relocate.clone(),
            data_dir: settings.data_dir.clone(),
            later_epoch: watch::Sender::new(Epoch::FIRST),
            other_directory: watch::Sender::new(None),
            term_leaders: watch::Sender::new(Vec::new()),
            apart: Mutex::default(),
        }
    }

    /// Sets the transport, and keeps its list of peers up to date from now on.
    ///
    /// The list starts with the last membership that the workers have reported. If they have not
    /// reported any yet, it starts with `found`, the node's membership at the time of the call.
    pub(crate) fn connect(&self, transport: Arc<dyn Transport>, found: &Membership) {
        let mut link = lock(&self.link);
        let Link::Awaited(last_reported) = &*link else { panic!("a node has one transport") };
        let members = self.peers(last_reported.as_ref().unwrap_or(found));
        transport.set_peers(members.clone());
        *link = Link::Connected(transport, members);
        let names = lock(&self.names);
        for InitialMember { name, peer_urls } in &self.relocated {
            if names.values().any(|known| known == name) {
                tracing::info!(name, ?peer_urls, "using the new address of a member")
            } else {
                tracing::warn!(
                    name,
                    "{} names no member that this node knows yet",
                    self.setting_names.relocate
                )
            }
        }
    }

    /// Sets additional peers for the transport to connect to, besides the members in the log.
    pub(crate) fn set_contacts(&self, contacts: Vec<Peer>) {
        *lock(&self.contacts) = contacts;
        if let Link::Connected(transport, members) = &*lock(&self.link) {
            transport.set_peers(self.with_contacts(members));
        }
    }

    /// Merges the members from the log with the `contacts`. If a member appears in both, the
    /// contact is used, because its addresses are more recent.
    fn with_contacts(&self, members: &[Peer]) -> Vec<Peer> {
        let contacts = lock(&self.contacts);
        let is_missing = |member: &&Peer| contacts.iter().all(|contact| contact.id != member.id);
        members.iter().filter(is_missing).chain(&*contacts).cloned().collect()
    }

    /// Converts the members to [`Peer`]s for the transport, and fills in their names where they are
    /// known.
    fn peers(&self, membership: &Membership) -> Vec<Peer> {
        let mut names = lock(&self.names);
        let mut peers = peers(membership);
        for peer in &mut peers {
            let name = names.entry(peer.id).or_default();
            if name.is_empty() {
                name.clone_from(&peer.name);
            }
            peer.name.clone_from(name);

            let relocated = self.relocated.iter().filter(|member| member.name == peer.name);
            let mut addresses: Vec<PeerAddress> = relocated
                .flat_map(|member| &member.peer_urls)
                .filter_map(|url| url.parse().ok())
                .collect();
            // Try the addresses from `relocate` first, but keep the recorded addresses as a
            // fallback. The setting may be left over from an earlier move.
            peer.addresses.retain(|recorded| !addresses.contains(recorded));
            addresses.append(&mut peer.addresses);
            peer.addresses = addresses;
        }

        self.add_unassigned_addresses(&mut peers);
        if self.is_read_replica {
            peers.retain(|peer| peer.id == self.member || !membership.is_read_replica(peer.id));
        }
        peers
    }

    /// Handles entries of the `relocate` setting that name no known member. Their addresses are
    /// added to every member that `relocate` does not list, since any of those members may be
    /// meant.
    ///
    /// A name can be unknown because it is in a log entry that cannot be committed until the
    /// members have found each other. Dialing a wrong address is safe, because the handshake
    /// verifies which member responds.
    fn add_unassigned_addresses(&self, peers: &mut [Peer]) {
        let is_unknown =
            |member: &&InitialMember| peers.iter().all(|peer| peer.name != member.name);
        let urls = self.relocated.iter().filter(is_unknown).flat_map(|member| &member.peer_urls);
        let unassigned: Vec<PeerAddress> = urls.filter_map(|url| url.parse().ok()).collect();

        for peer in peers {
            let is_assigned = self.relocated.iter().any(|member| member.name == peer.name);
            if !is_assigned {
                let is_new = |address: &&PeerAddress| !peer.addresses.contains(address);
                let new: Vec<PeerAddress> = unassigned.iter().filter(is_new).cloned().collect();
                peer.addresses.extend(new);
            }
        }
    }

    /// Formats a member's name and id for log messages.
    fn label(&self, id: NodeId) -> String {
        member_label(id, lock(&self.names).get(&id).map_or("", String::as_str))
    }

    fn labels(&self, ids: impl Iterator<Item = NodeId>) -> String {
        ids.map(|id| self.label(id)).collect::<Vec<_>>().join(", ")
    }
}

impl Observer for NodeObserver {
    #[warn(clippy::wildcard_enum_match_arm)]
    fn notice(&self, notice: &Notice) {
        // The Raft worker also runs on the threads of callers. A round of reads is too frequent to
        // enter the span for, and is never logged.
        let _member = (!matches!(notice, Notice::RoundBegun(_))).then(|| self.span.enter());
        match notice {
            Notice::RoleChanged { role, term, leader } => {
                let leader = leader.map(|leader| self.label(leader));
                tracing::info!(%role, term = term.0, leader, "role changed");
            }
            Notice::LeadersLearned(leaders) => self.term_leaders.send_replace(leaders.clone()),
            Notice::RanApart { peer, term } => {
                let is_news = lock(&self.apart).insert(*peer);
                if is_news {
                    tracing::error!(
                        peer = self.label(*peer),
                        term = term.0,
                        "this member and a peer know different leaders for one term, so one of them \
                         runs on an older copy of its data. They do not vote for or follow each \
                         other \
                         (https://github.com/balsa-kv/balsa/blob/main/docs/operations/members.md#mistakes)"
                    );
                }
            }
            Notice::SteppedDown { reason, other } => {
                let other = other.map(|other| self.label(other));
                tracing::warn!(%reason, other, "leader stepping down");
            }
            Notice::TransferFailed { to, reason } => {
                tracing::warn!(%reason, next = self.label(*to), "leader transfer failed");
            }
            Notice::MembershipChanged { index, membership } => {
                let peers = self.peers(membership);
                let voters = self.labels(membership.voters.iter().copied());
                let learners = self.labels(membership.learners());
                let read_replicas = Some(membership.read_replicas.len()).filter(|count| *count > 0);
                tracing::info!(
                    index = index.0,
                    voters,
                    learners,
                    read_replicas,
                    "membership changed"
                );
                match &mut *lock(&self.link) {
                    Link::Awaited(last_reported) => *last_reported = Some(membership.clone()),
                    Link::Connected(transport, members) => {
                        *members = peers;
                        transport.set_peers(self.with_contacts(members));
                    }
                }
            }
            Notice::Ignored { from, reason } => {
                let from = from.map(|from| format!("{from:x}"));
                tracing::debug!(from, ?reason, "input ignored");
            }
            Notice::PeerRejected {
                by_peer: true,
                error: HandshakeError::Epoch { expected, found },
                ..
            } if found.supersedes(*expected) => {
                self.later_epoch.send_replace(*found);
            }
            Notice::PeerRejected {
                peer,
                error: HandshakeError::OwnStorage { expected, .. },
                ..
            } => {
                self.other_directory.send_replace(Some((*peer, *expected)));
            }
            Notice::PeerRejected { .. } | Notice::RoundBegun(_) => {}
            Notice::SnapshotTaken(meta) => {
                tracing::info!(position = %meta.position, "snapshot taken");
            }
            Notice::SnapshotInstalled(meta) => {
                tracing::info!(position = %meta.position, "snapshot installed");
            }
            Notice::SnapshotOffered { fits } => self.space.on_snapshot_offer(*fits),
            Notice::NeedsAnotherSnapshot(member) => {
                tracing::warn!(
                    member = self.label(*member),
                    "a member was catching up, but the log after its snapshot has grown beyond \
                     {}: the member needs another snapshot",
                    self.setting_names.catch_up_log_bytes
                );
            }
            Notice::SnapshotAborted(member) => {
                tracing::warn!(
                    member = self.label(*member),
                    "a read replica must begin its snapshot again, since this member cannot spare the \
                     disk space to keep it: give the voters more space, or the replica a faster link"
                );
            }
            // The repair logs any damage.
            Notice::StateFailed(_) | Notice::LogDamaged(_) | Notice::SnapshotDamaged(_) => {}
            Notice::LogSuspended(error) if error.is_damage() => {}
            Notice::LogSuspended(error) => {
                let what = "restore the log's files";
                tracing::warn!(what, %error, "operation failed, will retry");
            }
            Notice::LogResumed { restored: Some(error) } => tracing::warn!(
                error,
                "a file of the log was damaged, and is written again: find the program that has \
                 touched it"
            ),
            Notice::LogResumed { .. } | Notice::SnapshotChunkStored => {}
            Notice::SnapshotFailed(error) => {
                tracing::warn!(what = "take a snapshot", %error, "operation failed, will retry");
            }
            Notice::Failed { what, error } => {
                tracing::warn!(what, %error, "operation failed, will retry");
            }
            _ => {}
        }
        self.damage.notice(notice);
        self.event_metrics.notice(notice);
        self.user_observer.notice(notice);
    }

    fn worker_ran(&self, worker: Worker, took: Duration) {
        if worker == Worker::Log {
            let mut longest = lock(&self.longest_sync);
            *longest = (*longest).max(Some(took));
        }
        self.event_metrics.worker_ran(worker, took);
        self.user_observer.worker_ran(worker, took);
    }

    fn ended(&self, error: Option<&NodeError>) {
        match error {
            None => {}
            Some(reason @ NodeError::Dismissed(_)) => tracing::warn!(%reason, "node ended"),
            Some(error) => {
                tracing::error!(error = error.explain(self.setting_names), "node failed")
            }
        }

        if let Some(NodeError::Dismissed(reason)) = error
            && let Err(error) = record_dismissal(&self.data_dir, reason)
        {
            tracing::error!(%error, "cannot record that this member must not start again");
        }

        if let Some(scrub) = self.scrub.get().and_then(Weak::upgrade) {
            lock(&scrub).take();
        }
        if let Some(what) = error.and_then(NodeError::damage) {
            self.damage.report(Part::Unknown, &what);
        }
        if let Err(error) = self.damage.save() {
            tracing::error!(%error, "cannot record that this member is damaged");
        }

        self.space.close();
        self.status_metrics.ended();
        self.user_observer.ended(error);
    }

    fn member(&self) -> &str {
        self.status_metrics.registry.member().unwrap_or_default()
    }
}
