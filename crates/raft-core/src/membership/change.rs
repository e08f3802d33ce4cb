//! Membership changes, and the membership that results from each (Raft paper, section 6).

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;

use super::{LeaveMode, Member, Membership};
use crate::types::NodeId;

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Change {
    /// Performs these steps together. If more than one voter changes, there is a joint phase.
    Steps {
        /// The steps, performed in this order.
        steps: Vec<Step>,
        /// How a joint phase ends, if there is one.
        leave: LeaveMode,
    },
    /// Ends the joint phase.
    LeaveJoint,
}

/// One step of a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    /// Adds a voter, or gives a learner a vote.
    AddVoter {
        /// The node.
        id: NodeId,
        /// The caller's data about the node. If the node is already a learner, it keeps its data
        /// and this field is ignored.
        context: Bytes,
    },
    /// Adds a member without a vote.
    AddLearner {
        /// The node.
        id: NodeId,
        /// The caller's data about the node, such as its name and addresses.
        context: Bytes,
    },
    /// Adds a member that never gets a vote.
    AddReadReplica {
        /// The node.
        id: NodeId,
        /// The caller's data about the node, such as its name and addresses.
        context: Bytes,
    },
    /// Gives a learner a vote.
    Promote(NodeId),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Removes a member. Its id is never reused.
    Remove(NodeId),
    /// Removes a read replica, and records that the cluster did so automatically and not at an
    /// operator's request. The replica's node may then discard its data, and join again under a new
    /// id.
    Evict(NodeId),
    /// Like [`Step::Evict`], for a read replica whose data differs from the voters'. Its node must keep
    /// that data, which may be the last copy of some writes.
    EvictDiverged(NodeId),
    /// Replaces the caller's data about a member.
    SetContext {
        /// The member.
        id: NodeId,
        /// The new data.
        context: Bytes,
    },
    /// Records the id of a member's data directory. The leader does this when it first learns the
    /// id.
    SetStorage {
        /// The member.
        id: NodeId,
        /// The directory's id.
        storage_id: u64,
    },
}

/// Why a [`Change`] is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InvalidChange {
    /// The change would leave the membership as it is.
    Empty,
    /// 0 is not a valid node id.
    NodeZero,
    /// The node is already a member.
    AlreadyMember(NodeId),
    /// The node is not a member.
    NotMember(NodeId),
    /// The node is already a voter.
    AlreadyVoter(NodeId),
    /// The node is not a voter.
    NotVoter(NodeId),
    /// The node is a read replica, and cannot get a vote.
    ReadReplica(NodeId),
    /// The node is not a read replica.
    NotReadReplica(NodeId),
    /// The id was removed earlier, and ids are never reused.
    IdUsed(NodeId),
    /// A different data directory is already recorded for the member.
    OtherStorage(NodeId),
    /// No voter would be left.
    NoVoters,
    /// The cluster is not in a joint phase.
    NotJoint,
    /// The cluster is in a joint phase, which has to end first.
    Joint,
}

impl Membership {
    /// Returns the membership that results from `change`.
    ///
    /// # Errors
    ///
    /// [`InvalidChange`] if the change is not possible with this membership.
    pub fn changed(&self, change: &Change) -> Result<Membership, InvalidChange> {
        let next = match change {
            Change::LeaveJoint => self.after_joint()?,
            Change::Steps { .. } if self.is_joint() => return Err(InvalidChange::Joint),
            Change::Steps { steps, leave } => self.after_steps(steps, *leave)?,
        };
        next.assert_valid();
        Ok(next)
    }

    /// Returns the membership that results from ending the joint phase.
    fn after_joint(&self) -> Result<Membership, InvalidChange> {
        if !self.is_joint() {
            return Err(InvalidChange::NotJoint);
        }
        let mut next = self.clone();
        next.outgoing.clear();
        next.leave = LeaveMode::Auto;
        next.remove_leaving();
        Ok(next)
    }

    fn after_steps(&self, steps: &[Step], leave: LeaveMode) -> Result<Membership, InvalidChange> {
        let mut next = self.clone();
        for step in steps {
            next.take_step(step)?;
        }

        if next == *self {
            return Err(InvalidChange::Empty);
        }
        if next.voters.is_empty() {
            return Err(InvalidChange::NoVoters);
        }

        if voters_changed(&self.voters, &next.voters) > 1 {
            next.outgoing = self.voters.clone();
            next.leave = leave;
        } else {
            next.remove_leaving();
        }

        Ok(next)
    }

    /// Applies one step of a change to this membership. `Step::Remove` only marks the member as
    /// `leaving`, and does not delete it yet.
    fn take_step(&mut self, step: &Step) -> Result<(), InvalidChange> {
        match step {
            Step::AddVoter { id, .. } if self.is_present(*id) => self.promote(*id),
            Step::AddVoter { id, context } => {
                self.add(*id, context)?;
                self.promote(*id)
            }
            Step::AddLearner { id, context } => self.add(*id, context),
            Step::AddReadReplica { id, context } => {
                self.add(*id, context)?;
                self.read_replicas.insert(*id);
                Ok(())
            }
            Step::Promote(id) => self.promote(*id),
            Step::Demote(id) => {
                self.member_mut(*id)?;
                if !self.voters.remove(id) {
                    return Err(InvalidChange::NotVoter(*id));
                }
                Ok(())
            }
            Step::Remove(id) => {
                self.member_mut(*id)?;
                self.voters.remove(id);
                self.leaving.insert(*id);
                Ok(())
            }
            Step::Evict(id) => {
                self.member_mut(*id)?;
                if !self.is_read_replica(*id) {
                    return Err(InvalidChange::NotReadReplica(*id));
                }
                self.remove(*id);
                self.evicted.insert(*id);
                Ok(())
            }
            Step::EvictDiverged(id) => {
                self.take_step(&Step::Evict(*id))?;
                self.diverged.insert(*id);
                Ok(())
            }
            Step::SetContext { id, context } => {
                self.member_mut(*id)?.context = context.clone();
                Ok(())
            }
            Step::SetStorage { id, storage_id } => {
                let member = self.member_mut(*id)?;
                if member.storage_id.is_some_and(|known| known != *storage_id) {
                    return Err(InvalidChange::OtherStorage(*id));
                }
                member.storage_id = Some(*storage_id);
                Ok(())
            }
        }
    }

    fn add(&mut self, id: NodeId, context: &Bytes) -> Result<(), InvalidChange> {
        if id == NodeId(0) {
            return Err(InvalidChange::NodeZero);
        }
        if self.removed.contains(&id) || self.leaving.contains(&id) {
            return Err(InvalidChange::IdUsed(id));
        }
        if self.members.contains_key(&id) {
            return Err(InvalidChange::AlreadyMember(id));
        }
        self.members.insert(id, Member { storage_id: None, context: context.clone() });
        Ok(())
    }

    fn promote(&mut self, id: NodeId) -> Result<(), InvalidChange> {
        self.member_mut(id)?;
        if self.is_read_replica(id) {
            return Err(InvalidChange::ReadReplica(id));
        }
        if !self.voters.insert(id) {
            return Err(InvalidChange::AlreadyVoter(id));
        }
        Ok(())
    }

    fn is_present(&self, id: NodeId) -> bool {
        self.members.contains_key(&id) && !self.leaving.contains(&id)
    }

    /// Looks up a member. Fails if the node is not a member, or if an earlier step of the same
    /// change has removed it.
    fn member_mut(&mut self, id: NodeId) -> Result<&mut Member, InvalidChange> {
        if !self.is_present(id) {
            return Err(InvalidChange::NotMember(id));
        }
        self.members.get_mut(&id).ok_or(InvalidChange::NotMember(id))
    }

    fn remove_leaving(&mut self) {
        for id in std::mem::take(&mut self.leaving) {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: NodeId) {
        self.members.remove(&id);
        self.read_replicas.remove(&id);
        self.removed.insert(id);
    }
}

/// How many voters are added or removed. A change of at most one voter needs no joint phase,
/// because every majority of the old set then overlaps with every majority of the new set.
fn voters_changed(old: &BTreeSet<NodeId>, new: &BTreeSet<NodeId>) -> usize {
    old.symmetric_difference(new).count()
}

impl fmt::Display for InvalidChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InvalidChange::Empty => f.write_str("nothing would change"),
            InvalidChange::NodeZero => f.write_str("0 is not a valid node id"),
            InvalidChange::AlreadyMember(id) => write!(f, "{id} is already a member"),
            InvalidChange::NotMember(id) => write!(f, "{id} is not a member"),
            InvalidChange::AlreadyVoter(id) => write!(f, "{id} is already a voter"),
            InvalidChange::NotVoter(id) => write!(f, "{id} is not a voter"),
            InvalidChange::ReadReplica(id) => write!(f, "{id} is a read replica"),
            InvalidChange::NotReadReplica(id) => write!(f, "{id} is not a read replica"),
            InvalidChange::IdUsed(id) => {
                write!(f, "{id} was removed, and ids are never reused")
            }
            InvalidChange::OtherStorage(id) => write!(f, "{id} has another data directory"),
            InvalidChange::NoVoters => f.write_str("no voter would be left"),
            InvalidChange::NotJoint => f.write_str("the cluster is not in a joint phase"),
            InvalidChange::Joint => f.write_str("a joint phase has to end first"),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AddVoter { id, .. } => write!(f, "add-voter {id}"),
            Step::AddLearner { id, .. } => write!(f, "add-learner {id}"),
            Step::AddReadReplica { id, .. } => write!(f, "add-read-replica {id}"),
            Step::Promote(id) => write!(f, "promote {id}"),
            Step::Demote(id) => write!(f, "demote {id}"),
            Step::Remove(id) => write!(f, "remove {id}"),
            Step::Evict(id) => write!(f, "evict {id}"),
            Step::EvictDiverged(id) => write!(f, "evict-diverged {id}"),
            Step::SetContext { id, .. } => write!(f, "set-context {id}"),
            Step::SetStorage { id, storage_id } => write!(f, "set-storage {id} {storage_id:x}"),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::LeaveJoint => f.write_str("leave-joint"),
            Change::Steps { steps, .. } => {
                for (i, step) in steps.iter().enumerate() {
                    write!(f, "{}{step}", if i == 0 { "" } else { ", " })?;
                }
                Ok(())
            }
        }
    }
}
