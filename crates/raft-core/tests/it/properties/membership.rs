//! Tests membership changes and the encoding of memberships.

use balsa_raft_core::{Change, LeaveMode, Membership, NodeId, Step};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

fn id() -> impl Strategy<Value = NodeId> {
    (0_u64..=6).prop_map(NodeId)
}

fn step() -> impl Strategy<Value = Step> {
    let context = vec(any::<u8>(), 0..3).prop_map(Bytes::from);
    prop_oneof![
        (id(), context.clone()).prop_map(|(id, context)| Step::AddVoter { id, context }),
        (id(), context.clone()).prop_map(|(id, context)| Step::AddLearner { id, context }),
        (id(), context.clone()).prop_map(|(id, context)| Step::AddReadReplica { id, context }),
        id().prop_map(Step::Evict),
        id().prop_map(Step::Promote),
        id().prop_map(Step::Demote),
        id().prop_map(Step::Remove),
        (id(), context).prop_map(|(id, context)| Step::SetContext { id, context }),
        (id(), 0_u64..3).prop_map(|(id, storage_id)| Step::SetStorage { id, storage_id }),
    ]
}

fn change() -> impl Strategy<Value = Change> {
    let leave = prop_oneof![Just(LeaveMode::Auto), Just(LeaveMode::Explicit)];
    prop_oneof![
        3 => (vec(step(), 0..4), leave).prop_map(|(steps, leave)| Change::Steps { steps, leave }),
        1 => Just(Change::LeaveJoint),
    ]
}

/// The memberships after a sequence of changes to three voters. Invalid changes are skipped.
fn history() -> impl Strategy<Value = Vec<Membership>> {
    vec(change(), 1..12).prop_map(|changes| {
        let mut all = vec![Membership::from_voters([1, 2, 3].map(NodeId))];
        for change in changes {
            let next = all[all.len() - 1].changed(&change);
            all.extend(next.ok());
        }
        all
    })
}

/// Whether `old` and `new` have disjoint quorums.
fn can_have_disjoint_quorums(old: &Membership, new: &Membership) -> bool {
    (0_u32..1 << 7).any(|set| {
        let inside = |id: NodeId| set & (1 << id.0) != 0;
        old.has_quorum(inside) && new.has_quorum(|id| !inside(id))
    })
}

properties! {
    #[test]
    fn quorums_of_successive_memberships_overlap(history in history()) {
        for pair in history.windows(2) {
            let old = &pair[0];
            let new = &pair[1];
            prop_assert!(!can_have_disjoint_quorums(old, new), "{old} → {new}");
        }
    }

    #[test]
    fn changes_keep_the_invariants(history in history()) {
        for pair in history.windows(2) {
            let old = &pair[0];
            let new = &pair[1];
            new.assert_valid();
            prop_assert!(!new.voters.is_empty());
            prop_assert!(new.removed.is_superset(&old.removed), "forgot a removed id: {new}");
            let gone = old.members.keys().filter(|id| !new.members.contains_key(id));
            for id in gone {
                prop_assert!(new.removed.contains(id), "{id} is not recorded as removed");
            }
            prop_assert!(!(old.is_joint() && new.is_joint()), "a joint phase has to end first");
            prop_assert_ne!(old, new);
        }
    }

    #[test]
    fn the_encoding_round_trips(history in history()) {
        for membership in history {
            let bytes = membership.encode();
            let back = Membership::decode(Membership::FORMAT, &bytes);
            prop_assert_eq!(back.as_ref(), Ok(&membership));
            for cut in 0..bytes.len() {
                prop_assert!(Membership::decode(Membership::FORMAT, &bytes[..cut]).is_err());
            }
        }
    }

    #[test]
    fn a_membership_decoded_from_random_bytes_is_valid(
        history in history(),
        flips in vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        noise in vec(any::<u8>(), 0..40),
    ) {
        let mut bytes = history[history.len() - 1].encode().to_vec();
        for (place, value) in flips {
            let place = place.index(bytes.len());
            bytes[place] = value;
        }
        for bytes in [bytes, noise] {
            if let Ok(membership) = Membership::decode(Membership::FORMAT, &bytes) {
                membership.assert_valid();
            }
        }
    }
}
