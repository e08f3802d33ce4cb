//! Records which data directory each member has.

use std::collections::BTreeMap;

use balsa_raft_core::{Change, Index, LeaveMode, Membership, NodeId, Step, Time};

/// The ids of the members' data directories, which the leader records in the membership.
///
/// A member whose disk was wiped has lost its votes and entries, and must not rejoin under its old
/// node id (docs/rules.md, rule 13). The leader therefore records each member's storage id when it
/// first learns it. From then on, the handshake rejects the member if it has a different directory.
#[derive(Debug, Default)]
pub(super) struct StorageIds {
    known: BTreeMap<NodeId, u64>,
    /// One membership change step for each storage id that this node knows and that is not in the
    /// membership yet.
    unrecorded: Vec<Step>,
    /// A change was proposed, and the core has not replied yet.
    is_proposed: bool,
    /// When to retry after the core has rejected the change. The retry happens earlier if the
    /// commit index advances.
    retry_at: Time,
    /// The commit index when the last change was proposed. Once the commit index exceeds this
    /// index, a rejected change is retried without waiting for `retry_at`.
    proposed_at: Index,
}

impl StorageIds {
    /// Adds the storage id of a member, which may be this node.
    ///
    /// If a different id is already known for the member, the member's directory was wiped in the
    /// meantime. The first id is kept. Once it is recorded in the membership, handshakes with the
    /// wiped member fail.
    pub(super) fn learn(&mut self, node: NodeId, id: u64, membership: &Membership) {
        self.known.entry(node).or_insert(id);
        self.update_unrecorded(membership);
    }

    /// Recomputes `unrecorded`, the storage ids that are known but not in the membership yet.
    pub(super) fn update_unrecorded(&mut self, membership: &Membership) {
        let missing = |node: &NodeId| {
            membership.members.get(node).is_some_and(|member| member.storage_id.is_none())
        };
        let unrecorded = self.known.iter().filter(|(node, _)| missing(node));
        let step = |(id, storage_id): (&NodeId, &u64)| Step::SetStorage {
            id: *id,
            storage_id: *storage_id,
        };
        self.unrecorded =
            if membership.is_joint() { Vec::new() } else { unrecorded.map(step).collect() };
    }

    /// Returns the change that a leader must propose now, if any. The caller proposes it
    /// immediately.
    ///
    /// The core rejects a new leader's first attempt, because the leader has not committed an entry
    /// yet. The change is retried right after that commit, without a backoff, because recording the
    /// ids is urgent. Without them, a member cannot tell its real peers from peers that were wiped
    /// and have bootstrapped a new cluster.
    pub(super) fn take_change(&mut self, now: Time, commit: Index) -> Option<Change> {
        let is_due = now >= self.retry_at || commit > self.proposed_at;
        if self.unrecorded.is_empty() || self.is_proposed || !is_due {
            return None;
        }

        self.is_proposed = true;
        self.proposed_at = commit;
        Some(Change::Steps { steps: self.unrecorded.clone(), leave: LeaveMode::Auto })
    }

    /// Records that the core has accepted or rejected the proposed change. Storage ids that are
    /// still missing are proposed again at `retry_at`, or earlier if the commit index advances.
    pub(super) fn on_reply(&mut self, retry_at: Time) {
        self.is_proposed = false;
        self.retry_at = retry_at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrecorded_storage_ids_are_proposed_again_only_after_a_reply() {
        let mut membership = Membership::from_voters([NodeId(1), NodeId(2)]);
        let mut ids = StorageIds::default();
        assert_eq!(ids.take_change(Time(0), Index(0)), None);
        ids.learn(NodeId(2), 22, &membership);
        ids.learn(NodeId(2), 23, &membership);
        ids.learn(NodeId(9), 99, &membership);
        let step = Step::SetStorage { id: NodeId(2), storage_id: 22 };
        let change = Change::Steps { steps: vec![step], leave: LeaveMode::Auto };
        assert_eq!(
            ids.take_change(Time(0), Index(0)),
            Some(change.clone()),
            "the first id, and none of a non-member"
        );
        assert_eq!(ids.take_change(Time(0), Index(0)), None, "a reply is pending");
        ids.on_reply(Time(5));
        assert_eq!(ids.take_change(Time(4), Index(0)), None);
        assert_eq!(ids.take_change(Time(5), Index(0)), Some(change.clone()));
        ids.on_reply(Time(6));
        membership = membership.changed(&change).expect("apply membership change");
        ids.update_unrecorded(&membership);
        assert_eq!(ids.take_change(Time(6), Index(0)), None);
    }
}
