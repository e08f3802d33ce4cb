//! Nodes that join by themselves, with the decisions of [`balsa_raft_driver::join`]: new machines,
//! machines that lost their disk, and second processes with a member's name.
//!
//! Requests and responses are function calls here, and are lost at random. The changes that they
//! cause go through the leader's log like any others.

use balsa_raft_core::{
    Change, Incarnation, Index, LeaveMode, Membership, NodeId, Random, RoleName, SnapshotMeta,
    Status, Time,
};
use balsa_raft_driver::join::{
    Decision, Discovery, JoinAction, Joiner, LeaderView, Probe, decide, find_cluster,
};
use balsa_raft_net::{ClusterView, EmptyNode, JoinRequest, JoinStatus, MemberStatus, NodeReport};

use super::nodes::DiskState;
use super::{Phase, World, WorldEvent};
use crate::counts::Counter;
use crate::node::lineage;

/// After this many requests, the operator takes over.
const MAX_ATTEMPTS: u32 = 60;
/// The cluster token of all nodes.
const TOKEN: &str = "sim";

/// A machine that starts with an empty directory.
#[derive(Debug)]
pub(super) struct JoinTask {
    name: String,
    /// The member that ran on this machine before its disk was wiped.
    former: Option<NodeId>,
    id: NodeId,
    has_directory: bool,
    joiner: Joiner,
    /// The leader's commit index at the last request.
    commit: Index,
    attempts: u32,
    rng: Random,
}

impl World {
    /// Starts a machine with a new name, or with that of `namesake`, which may be wiped.
    pub(super) fn begin_joining(&mut self, namesake: Option<NodeId>, rng: Random) {
        let id = self.next_id();
        let applicant = JoinTask {
            name: name_of(&self.committed_membership.1, namesake.unwrap_or(id)),
            former: namesake.filter(|id| self.is_wiped(*id)),
            id,
            has_directory: false,
            joiner: Joiner::new(self.setup.election_timeout, false),
            commit: Index(u64::MAX),
            attempts: 0,
            rng,
        };
        self.schedule_join_step(applicant);
    }

    fn schedule_join_step(&mut self, mut applicant: JoinTask) {
        let timeout_us = self.setup.election_timeout.as_micros() as u64;
        let at = Time(self.now.0 + applicant.rng.between(1, timeout_us));
        self.queue.push(at, WorldEvent::JoinStep { applicant: Box::new(applicant) });
    }

    pub(super) fn step_joining(&mut self, mut applicant: JoinTask) {
        if self.phase != Phase::Chaos {
            return;
        }

        applicant.attempts += 1;

        let goes_on = if applicant.has_directory {
            self.ask_to_join(&mut applicant)
        } else {
            self.discover(&mut applicant)
        };
        if goes_on && applicant.attempts < MAX_ATTEMPTS {
            self.schedule_join_step(applicant);
        } else if let Some(former) = applicant.former {
            self.schedule_replacement(former);
        }
    }

    /// Returns whether the applicant goes on.
    fn discover(&mut self, applicant: &mut JoinTask) -> bool {
        let machine = applicant.former.unwrap_or(applicant.id);
        let probe = |id: &NodeId| {
            let status = self.reachable_status(machine, *id, &mut applicant.rng)?;
            Some(NodeReport::Running(view(status)))
        };

        let mut probes: Vec<Probe> =
            self.committed_membership.1.members.keys().map(probe).collect();
        let node = EmptyNode {
            application: lineage().application,
            token: TOKEN.to_owned(),
            id: applicant.id,
            name: applicant.name.clone(),
            peer_urls: vec![applicant.id.to_string()],
        };
        probes.push(Some(NodeReport::Empty(node.clone())));

        match find_cluster(&node, true, &probes) {
            Discovery::NotFound | Discovery::Ambiguous => true,
            Discovery::Mistake(mistake) => panic!("all nodes have the same settings: {mistake:?}"),
            Discovery::Join { member, .. } if member == applicant.id => {
                self.trace_node(member, "joins", &format_args!("as {}", applicant.name));
                self.add_node(member, self.admin.bootstrap.clone());
                applicant.has_directory = true;
                true
            }
            // The remaining outcomes are bugs. They are carried out, for the checks to find.
            Discovery::Join { member, .. } => {
                if let Some(node) = self.nodes.get_mut(&member).filter(|node| node.is_wiped) {
                    node.is_wiped = false;
                    node.is_permanently_down = false;
                    node.disk_state = DiskState::Sound;
                    self.queue.push(self.now, WorldEvent::Boot { node: member });
                }
                applicant.former = None;
                false
            }
            Discovery::Bootstrap(_) => {
                let alone = Membership::from_voters([applicant.id]);
                self.add_node(applicant.id, SnapshotMeta::bootstrap(alone));
                false
            }
        }
    }

    /// Returns whether the applicant goes on.
    fn ask_to_join(&mut self, applicant: &mut JoinTask) -> bool {
        let id = applicant.id;
        let Some(node) = self.nodes.get(&id).filter(|node| !node.is_wiped) else { return false };
        let (Some(process), Some(own)) = (&node.process, &node.last_status) else { return true };

        let request = JoinRequest {
            lineage: lineage(),
            token: TOKEN.to_owned(),
            // A real node starts its replica only after its admission, so its log is empty until then.
            log_end: Some(Index::ZERO),
            member: id,
            storage_id: process.storage_id(),
            name: applicant.name.clone(),
            peer_urls: vec![id.to_string()],
            wants_vote: own.applied >= applicant.commit,
            is_relocated: false,
        };

        // This may be a deposed leader.
        let mut statuses =
            self.nodes.keys().filter_map(|to| self.reachable_status(id, *to, &mut applicant.rng));
        let leader = statuses.find(|status| status.role == RoleName::Leader).cloned();
        let response = leader.map_or(JoinStatus::NotLeader, |status| {
            applicant.commit = status.commit;
            let members = members(&status.membership);
            let is_unnamed =
                status.membership.members.get(&id).is_some_and(|it| it.context.is_empty());
            let cluster = LeaderView {
                status: &status,
                token: TOKEN,
                members: &members,
                is_unnamed,
                max_learners: 1,
            };

            match decide(&request, request.name.clone().into(), cluster) {
                Decision::Respond(response) => response,
                Decision::Change(steps) => {
                    self.change(status.id, Change::Steps { steps, leave: LeaveMode::Auto }, &[]);
                    JoinStatus::Busy
                }
            }
        });
        self.trace_node(id, "joins", &response);

        let counter = match applicant.joiner.on_response(self.now, response) {
            JoinAction::Wait | JoinAction::Run => return true,
            JoinAction::Done if applicant.former.is_some() => Counter::WipedRejoined,
            JoinAction::Done => Counter::JoinedByItself,
            JoinAction::Fail(_) => Counter::JoinRejected,
        };

        self.counts.add(counter);
        false
    }

    /// The status of a running node, unless the call to it is lost.
    fn reachable_status(&self, from: NodeId, to: NodeId, rng: &mut Random) -> Option<&Status> {
        let node = self.nodes.get(&to).filter(|node| node.is_up_unwiped())?;
        let arrives = self.network.connects(from, to) && !rng.one_in(3);
        node.last_status.as_deref().filter(|_| arrives)
    }
}

/// A member that joined by itself has its name as its context. The others are named after their id.
fn name_of(membership: &Membership, id: NodeId) -> String {
    match membership.members.get(&id).filter(|member| !member.context.is_empty()) {
        Some(member) => String::from_utf8_lossy(&member.context).into_owned(),
        None => id.to_string(),
    }
}

fn view(status: &Status) -> ClusterView {
    ClusterView {
        lineage: lineage(),
        token: TOKEN.to_owned(),
        responder: status.id,
        incarnation: Incarnation(0),
        commit: status.commit,
        membership: status.membership.clone(),
        membership_index: status.membership_index,
        members: members(&status.membership),
    }
}

fn members(membership: &Membership) -> Vec<MemberStatus> {
    let member = |&id: &NodeId| MemberStatus {
        id,
        name: name_of(membership, id),
        peer_urls: vec![id.to_string()],
        client_urls: Vec::new(),
        is_learner: membership.is_learner(id),
    };
    membership.members.keys().map(member).collect()
}
