//! Compares the majority functions with simple counting.

use std::collections::{BTreeMap, BTreeSet};

use balsa_raft_core::{Membership, NodeId, quorum};
use proptest::collection::btree_map;
use proptest::prelude::*;
use proptest::sample::subsequence;

/// The highest value that a majority has reached, found by trying each one.
fn naive_reached(voters: &BTreeSet<NodeId>, values: &BTreeMap<NodeId, u64>) -> u64 {
    let has = |least: u64| {
        let count = voters.iter().filter(|id| value(values, **id) >= least).count();
        count * 2 > voters.len()
    };
    (0..=20).rev().find(|least| has(*least)).unwrap_or(0)
}

fn value(values: &BTreeMap<NodeId, u64>, id: NodeId) -> u64 {
    values.get(&id).copied().unwrap_or(0)
}

/// A set of up to `max` nodes. All sizes are equally frequent.
fn voters(max: u64) -> impl Strategy<Value = BTreeSet<NodeId>> {
    let all: Vec<NodeId> = (1..=max).map(NodeId).collect();
    subsequence(all, 0..=max as usize).prop_map(BTreeSet::from_iter)
}

fn values(max: u64) -> impl Strategy<Value = BTreeMap<NodeId, u64>> {
    btree_map((1..=max).prop_map(NodeId), 0_u64..=20, 0..=max as usize)
}

properties! {
    #[test]
    fn reached_is_what_a_majority_has(voters in voters(20), values in values(20)) {
        let reached = quorum::reached(&voters, |id| value(&values, id));
        prop_assert_eq!(reached, naive_reached(&voters, &values));
    }

    #[test]
    fn agreement_is_more_than_half(voters in voters(20), yes in voters(20)) {
        let count = voters.intersection(&yes).count();
        let agrees = quorum::has_majority(&voters, |id| yes.contains(&id));
        prop_assert_eq!(agrees, count * 2 > voters.len());
    }

    #[test]
    fn a_joint_membership_needs_majorities_of_both_voter_sets(
        voters in voters(9), outgoing in voters(9), values in values(9),
    ) {
        let mut membership = Membership::from_voters(voters.union(&outgoing).copied());
        membership.voters = voters.clone();
        membership.outgoing = outgoing.clone();
        let reached = membership.reached(|id| value(&values, id));
        let mut naive = naive_reached(&voters, &values);
        if !outgoing.is_empty() {
            naive = naive.min(naive_reached(&outgoing, &values));
        }
        prop_assert_eq!(reached, naive);

        let has_majority = |set: &BTreeSet<NodeId>| {
            set.iter().filter(|id| values.contains_key(*id)).count() * 2 > set.len()
        };
        let agrees = membership.has_quorum(|id| values.contains_key(&id));
        prop_assert_eq!(
            agrees,
            has_majority(&voters) && (outgoing.is_empty() || has_majority(&outgoing))
        );
        let can_agree_without = membership.can_agree_without(|id| !values.contains_key(&id));
        prop_assert_eq!(can_agree_without, agrees);
    }
}
