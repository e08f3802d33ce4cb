//! Cluster membership: voters, learners, read replicas and quorums.
//!
//! A membership entry holds the whole membership, not a difference. The current membership is the
//! one in the last such entry of the log, committed or not. If the log has no membership entry, the
//! membership that the log begins with is current ([`SnapshotMeta`](crate::SnapshotMeta)).
//! Memberships are stored only in the log's summary, so replacing a membership entry automatically
//! restores the previous membership (Raft paper, section 6).
//!
//! ```text
//!             change of two or more voters             leave
//!    {a b c} ───────────────────────────▶ {a d e}+{a b c} ─────▶ {a d e}
//!       │    change of one voter                  joint
//!       └──────────────────────▶ {a b}
//! ```
//!
//! In the joint phase (joint consensus), each decision needs a majority of the voters *and* a
//! majority of the outgoing voters. A single-voter change needs no joint phase, since any
//! majorities of the old and the new set overlap (thesis, section 4.1). Before any change, the
//! leader must have committed an entry of its own term.

mod change;
mod codec;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

pub use change::{Change, InvalidChange, Step};
pub use codec::MembershipDecodeError;
pub use status::{ChangeRejection, MemberStatus};

use crate::history::TermStart;
use crate::invariant::invariant;
use crate::types::NodeId;

/// The members of a cluster at one index of the log.
///
/// Invariants:
///
/// - The ids in `voters`, `outgoing` and `leaving` are members. The ids in `removed` are not.
/// - `leaving` is empty outside the joint phase.
/// - The ids in `read_replicas` are members without a vote.
/// - `evicted` is a subset of `removed`, and `diverged` is a subset of `evicted`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Membership {
    /// All members, with and without a vote.
    pub members: BTreeMap<NodeId, Member>,
    /// The voters. During a joint phase, this is the new set of voters.
    pub voters: BTreeSet<NodeId>,
    /// The old set of voters in the joint phase; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// The members that are removed when the joint phase ends.
    pub leaving: BTreeSet<NodeId>,
    /// The ids of removed members. They are never reused.
    pub removed: BTreeSet<NodeId>,
    /// The members that serve clients and never get a vote.
    pub read_replicas: BTreeSet<NodeId>,
    /// The read replicas that the cluster has removed automatically. Their nodes may rejoin under a
    /// new id without an operator; see [`Step::Evict`].
    pub evicted: BTreeSet<NodeId>,
    /// The evicted read replicas whose data differs from the voters'; see [`Step::EvictDiverged`].
    pub diverged: BTreeSet<NodeId>,
    /// The first log index of each recent leader, oldest first. A leader uses this list to verify
    /// that a read replica's log has not diverged from its own. The list is empty unless the
    /// cluster has read replicas or has evicted some.
    pub term_starts: Vec<TermStart>,
    /// How the joint phase ends.
    pub leave: LeaveMode,
}

/// One member's record in the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// The random id of the member's data directory, or `None` until it is known. If the member
    /// later connects with a different id, it has lost its old directory, and with it its votes and
    /// entries (docs/rules.md, rule 13).
    pub storage_id: Option<u64>,
    /// The caller's data about the member, for example its name and addresses. The core does not
    /// read it.
    pub context: Bytes,
}

/// How a joint phase ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LeaveMode {
    /// The leader leaves the joint phase as soon as the joint membership is committed.
    #[default]
    Auto,
    /// An operator must propose [`Change::LeaveJoint`].
    Explicit,
}

impl Membership {
    /// A membership in which these nodes are the voters, each with an empty [`Member`] record.
    pub fn from_voters(ids: impl IntoIterator<Item = NodeId>) -> Membership {
        Membership::new(ids.into_iter().map(|id| (id, Member::default())))
    }

    /// A membership in which every member is a voter, as in a new cluster.
    pub fn new(voters: impl IntoIterator<Item = (NodeId, Member)>) -> Membership {
        let members: BTreeMap<_, _> = voters.into_iter().collect();
        let voters = members.keys().copied().collect();
        Membership { members, voters, ..Membership::default() }
    }

    /// Whether this is the joint phase, with two sets of voters.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the node is a voter. During a joint phase, both the old and the new voters count.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether the node is a member that has no vote, but can be promoted.
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.members.contains_key(&id) && !self.is_voter(id) && !self.is_read_replica(id)
    }

    /// Whether the node is a read replica.
    pub fn is_read_replica(&self, id: NodeId) -> bool {
        self.read_replicas.contains(&id)
    }

    /// The members that have no vote, but can be promoted.
    pub fn learners(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied().filter(|id| self.is_learner(*id))
    }

    /// All voters, in order and without duplicates. During a joint phase, this includes both the
    /// old and the new voters.
    pub fn all_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.keys().copied().filter(|id| self.is_voter(*id))
    }

    /// The highest number that a quorum of the voters has reached or exceeded, where `value` gives
    /// each voter's number. For example, given match indexes, this is the last index that a quorum
    /// has stored. Returns 0 if there are no voters.
    pub fn reached(&self, value: impl Fn(NodeId) -> u64) -> u64 {
        let voters = quorum::reached(&self.voters, &value);
        if self.is_joint() { voters.min(quorum::reached(&self.outgoing, &value)) } else { voters }
    }

    /// Whether `yes` holds for a majority of each voter set.
    pub fn has_quorum(&self, yes: impl Fn(NodeId) -> bool) -> bool {
        quorum::has_majority(&self.voters, &yes)
            && (!self.is_joint() || quorum::has_majority(&self.outgoing, &yes))
    }

    /// Whether a quorum is still possible without the nodes for which `no` returns `true`.
    pub fn can_agree_without(&self, no: impl Fn(NodeId) -> bool) -> bool {
        self.has_quorum(|id| !no(id))
    }

    /// Asserts the invariants of the type.
    ///
    /// # Panics
    ///
    /// If an invariant is broken. The methods of this type never produce such a membership.
    pub fn assert_valid(&self) {
        invariant!(self.is_valid(), "membership breaks its invariants: {self}");
    }

    pub(crate) fn is_valid(&self) -> bool {
        let member = |id: &NodeId| self.members.contains_key(id);
        self.voters.iter().all(member)
            && self.outgoing.iter().all(member)
            && self.leaving.iter().all(member)
            && self.removed.iter().all(|id| !member(id))
            && self.read_replicas.iter().all(|id| member(id) && !self.is_voter(*id))
            && self.evicted.is_subset(&self.removed)
            && self.diverged.is_subset(&self.evicted)
            && (self.is_joint() || self.leaving.is_empty())
            && self.leaving.iter().all(|id| !self.voters.contains(id))
            && (!self.voters.is_empty() || self.members.is_empty())
            && !self.members.contains_key(&NodeId(0))
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn list<'a>(
            f: &mut fmt::Formatter<'_>,
            name: &str,
            ids: impl Iterator<Item = &'a NodeId>,
        ) -> fmt::Result {
            write!(f, "{name}")?;
            for (i, id) in ids.enumerate() {
                write!(f, "{}{id}", if i == 0 { "" } else { "," })?;
            }
            Ok(())
        }

        list(f, "voters=", self.voters.iter())?;
        if self.is_joint() {
            list(f, " outgoing=", self.outgoing.iter())?;
        }
        if self.learners().next().is_some() {
            let learners: Vec<_> = self.learners().collect();
            list(f, " learners=", learners.iter())?;
        }
        if !self.read_replicas.is_empty() {
            list(f, " read-replicas=", self.read_replicas.iter())?;
        }
        if !self.leaving.is_empty() {
            list(f, " leaving=", self.leaving.iter())?;
        }
        if !self.removed.is_empty() {
            list(f, " removed=", self.removed.iter())?;
        }
        if !self.evicted.is_empty() {
            list(f, " evicted=", self.evicted.iter())?;
        }
        if !self.diverged.is_empty() {
            list(f, " diverged=", self.diverged.iter())?;
        }
        if self.is_joint() && self.leave == LeaveMode::Explicit {
            f.write_str(" leave=explicit")?;
        }

        Ok(())
    }
}

/// Majorities, as pure functions of a set of voters.
pub mod quorum {
    use std::collections::BTreeSet;

    use crate::types::NodeId;

    /// How many of `voters` make a majority.
    pub fn majority(voters: u64) -> u64 {
        voters / 2 + 1
    }

    /// Whether `yes` holds for a majority of the voters. `false` without voters.
    pub fn has_majority(voters: &BTreeSet<NodeId>, yes: impl Fn(NodeId) -> bool) -> bool {
        let count = voters.iter().filter(|id| yes(**id)).count() as u64;
        !voters.is_empty() && count >= majority(voters.len() as u64)
    }

    /// The highest value that a majority of the voters has reached, or 0 if there are no voters.
    /// With five voters, for example, this is the third highest value:
    ///
    /// ```text
    ///   values 9 7 4 | 4 2      five voters, majority 3 → 4
    /// ```
    pub fn reached(voters: &BTreeSet<NodeId>, value: impl Fn(NodeId) -> u64) -> u64 {
        // Up to this many voters, the values fit on the stack.
        const INLINE: usize = 16;

        if voters.is_empty() {
            return 0;
        }

        let middle = (majority(voters.len() as u64) - 1) as usize;
        let descending = |values: &mut [u64]| {
            values.sort_unstable_by(|a, b| b.cmp(a));
            values[middle]
        };

        if voters.len() <= INLINE {
            let mut values = [0; INLINE];
            for (slot, id) in values.iter_mut().zip(voters) {
                *slot = value(*id);
            }
            descending(&mut values[..voters.len()])
        } else {
            descending(&mut voters.iter().map(|id| value(*id)).collect::<Vec<_>>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A joint phase from {1 2} to {1 3}, with learner 4. Node 2 is removed at its end.
    fn joint() -> Membership {
        let mut membership = Membership::from_voters([1, 2, 3, 4].map(NodeId));
        membership.voters = [1, 3].map(NodeId).into();
        membership.outgoing = [1, 2].map(NodeId).into();
        membership.leaving = [2].map(NodeId).into();
        membership.removed = [9].map(NodeId).into();
        membership
    }

    #[test]
    fn a_learner_is_a_member_without_a_vote() {
        let learners = (0..=9).map(NodeId).filter(|id| joint().is_learner(*id));
        assert_eq!(learners.collect::<Vec<_>>(), [NodeId(4)]);
    }

    #[test]
    fn each_broken_invariant_is_detected() {
        assert!(joint().is_valid());
        assert!(Membership::default().is_valid());
        let rejects = |what: &str, change: fn(&mut Membership)| {
            let mut membership = joint();
            change(&mut membership);
            assert!(!membership.is_valid(), "{what}: {membership}");
        };
        rejects("a voter is not a member", |joint| _ = joint.voters.insert(NodeId(5)));
        rejects("an outgoing voter is not a member", |joint| _ = joint.outgoing.insert(NodeId(5)));
        rejects("a leaving node is not a member", |joint| _ = joint.leaving.insert(NodeId(5)));
        rejects("a member was removed", |joint| _ = joint.removed.insert(NodeId(4)));
        rejects("a member is leaving outside a joint phase", |joint| joint.outgoing.clear());
        rejects("a voter is leaving", |joint| _ = joint.leaving.insert(NodeId(3)));
        rejects("there are members and no voters", |joint| joint.voters.clear());
        rejects("node 0 is a member", |joint| {
            _ = joint.members.insert(NodeId(0), Member::default())
        });
    }
}
