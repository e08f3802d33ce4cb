//! Replicas that apply the same log are identical.

use balsa_kv_statemachine::{CompactRequest, KvView, LeaseId, Operation, PutRequest, Revision};
use balsa_raft_core::{Entry, EntryKind, Index, Random};
use balsa_raft_storage::{RawStateMachine, StateStore};
use bytes::Bytes;

use crate::support::{Node, correct_lease_index, membership, random};

/// One replica applies entries one at a time. The other applies batches of random length, with
/// removals and restarts in between, and is sometimes replaced by a replica that installs its
/// snapshot. Both must return the same replies and end with the same hash.
#[test]
fn batches_restarts_and_snapshots_make_no_difference() {
    compare_replicas(40);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn batches_restarts_and_snapshots_make_no_difference_long() {
    compare_replicas(150);
}

fn compare_replicas(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = Random::new(seed);
        let log = random_log(&mut rng, 120);
        let mut single = Node::new();
        let mut expected = Vec::new();
        let mut hashes = Vec::new();
        for entry in &log {
            expected.extend(single.apply(std::slice::from_ref(entry)).unwrap());
            hashes.push(single.view().state_hash().unwrap());
        }
        single.finish_compaction();
        let end = *hashes.last().unwrap();
        assert_eq!(
            single.view().state_hash().unwrap(),
            end,
            "seed {seed}: the removal changed the hash"
        );

        let mut batched = Node::new();
        let pace = 1 + rng.below(20) as u32;
        let mut replies = Vec::new();
        let mut rest = log.as_slice();
        while !rest.is_empty() {
            batched.machine.set_removal_pace(pace);
            // Deferred responses are read after the later entries of their batch.
            batched.machine.set_read_bytes(seed % 2 * 300);
            let (batch, later) = rest.split_at(rest.len().min(1 + rng.below(9) as usize));
            rest = later;
            replies.extend(batched.apply(batch).unwrap());
            let hash = batched.view().state_hash().unwrap();
            assert_eq!(hash, hashes[replies.len() - 1], "seed {seed} after {}", replies.len());
            batched.assert_sizes_match_rows(&format!("seed {seed} after {}", replies.len()));
            match rng.below(6) {
                0 => batched = batched.restart().unwrap(),
                1 => batched.finish_compaction(),
                2 => {
                    let mut other = Node::new();
                    other.apply(&log[..rng.below(5) as usize]).unwrap();
                    batched.send_snapshot(&mut other).unwrap();
                    assert!(other.machine.install_unfinished());
                    other.machine.finish_install().unwrap();
                    assert!(!other.machine.install_unfinished());
                    assert_eq!(other.machine.applied(), batched.machine.applied());
                    assert_eq!(other.machine.durable().unwrap(), batched.index());
                    batched = other;
                }
                _ => {}
            }
        }
        assert_eq!(replies, expected, "seed {seed}");
        assert_eq!(batched.machine.applied(), single.machine.applied(), "seed {seed}");
        batched.finish_compaction();
        assert_eq!(batched.rows(), single.rows(), "seed {seed}: removals end differently");
        let size = |node: &Node| node.machine.reader().logical_bytes();
        assert_eq!(size(&batched), size(&single), "seed {seed}");
        let batched = batched.view();
        let single = single.view();
        let hash = |view: &KvView| view.hash_kv(0).unwrap();
        assert_eq!(hash(&batched), hash(&single), "seed {seed}");
        assert_eq!(batched.key_count(), single.key_count(), "seed {seed}");
        assert_eq!(batched.keyspace_bytes(), single.keyspace_bytes(), "seed {seed}");
    }
}

/// A replica with a slow log applies entries ahead of it, as far as it agrees to. Its readers see the
/// same states as those of any other replica, while its store never gets ahead of the log.
#[test]
fn entries_applied_ahead_of_the_log_are_visible_but_not_stored() {
    let mut declined = 0;
    for seed in 0..40 {
        let mut rng = Random::new(seed);
        let log = random_log(&mut rng, 120);
        let mut single = Node::new();
        let mut expected = Vec::new();
        let mut hashes = vec![single.view().state_hash().unwrap()];
        for entry in &log {
            expected.extend(single.apply(std::slice::from_ref(entry)).unwrap());
            hashes.push(single.view().state_hash().unwrap());
        }

        let mut slow = Node::new();
        slow.machine.set_commit_bytes(rng.below(4) as usize * 2000);
        let mut replies = Vec::new();
        let mut synced = 0;
        while synced < log.len() {
            let applied = replies.len();
            let batch = &log[applied..log.len().min(applied + rng.below(6) as usize)];
            replies.extend(slow.apply_ahead(batch));
            declined += applied + batch.len() - replies.len();
            assert_eq!(slow.index().0 as usize, replies.len(), "seed {seed}");

            if rng.one_in(3) {
                slow.idle();
            }
            if rng.one_in(2) {
                synced = log.len().min(synced + rng.below(9) as usize);
                slow.machine.log_synced(Index(synced as u64)).unwrap();
                if synced > replies.len() {
                    replies.extend(slow.apply(&log[replies.len()..synced]).unwrap());
                }
            }

            slow.machine.flush().unwrap();
            assert!(slow.machine.durable().unwrap().0 as usize <= synced, "seed {seed}");
            assert_eq!(slow.view().state_hash().unwrap(), hashes[replies.len()], "seed {seed}");
        }

        assert_eq!(replies, expected, "seed {seed}");
        single.finish_compaction();
        slow.finish_compaction();
        assert_eq!(slow.rows(), single.rows(), "seed {seed}");
    }
    assert!(declined > 0, "no entry was too large to be applied ahead");
}

#[test]
fn removing_compacted_history_leaves_room_to_apply_entries_ahead() {
    let put = || Operation::Put(PutRequest::new("key", ""));
    let mut node = Node::new();
    node.run_all((0..40_000).map(|_| put()));

    let revision = Revision(node.view().revision());
    node.apply_ahead(&[node.entry(Operation::Compact(CompactRequest { revision }))]);
    node.finish_compaction();
    assert!(!node.view().is_compaction_finished(), "the removal waits for the log");
    assert_eq!(node.apply_ahead(&[node.entry(put())]).len(), 1);

    while !node.view().is_compaction_finished() {
        node.machine.log_synced(node.index()).unwrap();
        node.finish_compaction();
    }
}

/// With small commits, many of them end in the middle of an entry. A replica that starts from any
/// of them has the state after some entry, and continues like one that never crashed.
#[test]
fn a_crash_after_any_commit_leaves_whole_entries() {
    crash_after_each_commit(12);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn a_crash_after_any_commit_leaves_whole_entries_long() {
    crash_after_each_commit(200);
}

fn crash_after_each_commit(seeds: u64) {
    let hash = |node: &Node| node.view().state_hash().unwrap();
    let mut rollbacks = 0;
    for seed in 0..seeds {
        let mut rng = Random::new(seed);
        let log = random_log(&mut rng, 60);
        let mut whole = Node::new();
        let mut hashes = vec![hash(&whole)];
        let mut expected = Vec::new();
        for entry in &log {
            expected.extend(whole.apply(std::slice::from_ref(entry)).unwrap());
            hashes.push(hash(&whole));
        }
        whole.finish_compaction();

        let mut in_parts = Node::recover(&[]);
        in_parts.machine.set_commit_bytes(rng.below(4) as usize * 1000);
        assert_eq!(in_parts.apply(&log).unwrap(), expected, "seed {seed}");

        let commits = in_parts.store.commits();
        for kept in 1..=commits.len() {
            let at = format!("seed {seed}, after {kept} commits");
            let mut recovered = Node::recover(&commits[..kept]);
            let applied = recovered.index().0 as usize;
            assert_eq!(hash(&recovered), hashes[applied], "{at}");
            recovered.assert_sizes_match_rows(&at);
            if recovered.store.commits().len() == kept {
                continue;
            }

            rollbacks += 1;
            let mut sender = Node::recover(&commits[..kept]);
            for batch in &commits[..kept] {
                sender.store.commit(batch.clone()).unwrap();
            }
            let mut receiver = Node::new();
            sender.send_snapshot(&mut receiver).unwrap();
            assert_eq!(receiver.rows(), recovered.rows(), "{at}: a snapshot with these commits");

            let mut never_began = Node::new();
            never_began.apply(&log[..applied]).unwrap();
            never_began.finish_compaction();
            recovered.finish_compaction();
            assert_eq!(recovered.rows(), never_began.rows(), "{at}");

            assert_eq!(recovered.apply(&log[applied..]).unwrap(), expected[applied..], "{at}");
            recovered.finish_compaction();
            assert_eq!(recovered.rows(), whole.rows(), "{at}");
        }
    }
    assert!(rollbacks > seeds, "only {rollbacks} commits ended in the middle of an entry");
}

/// Response data is read only if a client is waiting, which must not affect the state.
#[test]
fn the_state_does_not_depend_on_waiting_clients() {
    for seed in 0..50 {
        let log = random_log(&mut Random::new(seed), 120);
        let mut awaited = Node::new();
        let mut unawaited = Node::new();
        awaited.apply(&log).unwrap();
        unawaited.apply_for(&log, &|_| false).unwrap();
        assert_eq!(awaited.rows(), unawaited.rows(), "seed {seed}");
        let hash = |node: &Node| node.view().state_hash().unwrap();
        assert_eq!(hash(&awaited), hash(&unawaited), "seed {seed}");
    }
}

/// Each of these states must have a different hash.
#[test]
fn every_part_of_the_state_changes_the_hash() {
    use balsa_kv_statemachine::{
        Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, DeleteRangeRequest,
        GrantLeaseRequest, KeyRange, LeaseTimeEvent, LeaseTimeRequest, MemberAttributes, Operation,
        PutRequest,
    };
    let put = |key: &'static str, value: &'static str| Operation::Put(PutRequest::new(key, value));
    let delete = |key: &'static str| {
        Operation::DeleteRange(DeleteRangeRequest { range: KeyRange::single(key), prev_kv: false })
    };
    let compact = |revision| Operation::Compact(balsa_kv_statemachine::CompactRequest { revision });
    let name = |name: &str| Operation::SetMemberAttributes {
        member: balsa_raft_core::NodeId(1),
        attributes: MemberAttributes { name: name.to_owned(), client_urls: Vec::new() },
    };
    let alarm = |member, source| {
        let alarm = Alarm { kind: AlarmKind::NO_SPACE, member: balsa_raft_core::NodeId(member) };
        Operation::Alarm(AlarmRequest { action: AlarmAction::Raise, alarm, source })
    };
    let grant =
        |lease, ttl_seconds| Operation::GrantLease(GrantLeaseRequest { lease, ttl_seconds });
    let event = LeaseTimeEvent::Ticked { ticks: 1 };
    let tick = Operation::LeaseTime(LeaseTimeRequest { term: balsa_raft_core::Term(1), event });
    let logs = [
        vec![],
        vec![put("a", "1")],
        vec![put("b", "1")],
        vec![put("a", "2")],
        vec![put("a", "1"), put("a", "1")],
        vec![put("a", "1"), put("b", "1")],
        vec![put("b", "1"), put("a", "1")],
        vec![put("a", "1"), delete("a")],
        vec![put("a", "1"), delete("a"), put("a", "1")],
        vec![put("a", "1"), put("a", "1"), put("a", "1")],
        vec![put("a", "1"), compact(Revision(1))],
        vec![put("a", "1"), compact(Revision(2))],
        vec![put("a", "1"), name("x")],
        vec![put("a", "1"), name("y")],
        vec![put("a", "1"), alarm(1, AlarmSource::Member)],
        vec![put("a", "1"), alarm(1, AlarmSource::Operator)],
        vec![put("a", "1"), alarm(2, AlarmSource::Member)],
        vec![put("a", "1"), grant(LeaseId(1), 5)],
        vec![put("a", "1"), grant(LeaseId(2), 5)],
        vec![put("a", "1"), grant(LeaseId(1), 6)],
        vec![grant(LeaseId(1), 5), put("a", "1")],
        vec![
            grant(LeaseId(1), 5),
            Operation::Put(PutRequest { lease: LeaseId(1), ..PutRequest::new("a", "1") }),
        ],
        vec![put("a", "1"), tick],
    ];
    let mut hashes: Vec<_> = logs
        .into_iter()
        .map(|log| {
            let mut node = Node::new();
            log.into_iter().for_each(|operation| {
                node.run(operation).outcome.expect("apply command");
            });
            node.view().state_hash().unwrap()
        })
        .collect();
    let all = hashes.len();
    hashes.sort();
    hashes.dedup();
    assert_eq!(hashes.len(), all, "two different states have one hash");
}

/// A crash loses unflushed data and its position together. Replaying the log restores both.
#[test]
fn a_crash_and_the_log_give_the_same_state() {
    for seed in 0..100 {
        let mut rng = Random::new(seed);
        let log = random_log(&mut rng, 60);
        let mut whole = Node::new();
        whole.apply(&log).unwrap();

        let mut node = Node::new();
        let mut flushed = 0;
        while node.index().0 < 60 {
            let next = node.index().0 as usize;
            node.apply(&log[next..60.min(next + 1 + rng.below(5) as usize)]).unwrap();
            if rng.one_in(4) {
                node.machine.flush().unwrap();
                flushed = node.index().0;
            }
            if rng.one_in(6) {
                assert_eq!(node.machine.durable().unwrap().0, flushed, "seed {seed}");
                node = node.crash();
                assert_eq!(node.index().0, flushed, "seed {seed}");
            }
        }
        let hash = |node: &Node| node.view().state_hash().unwrap();
        assert_eq!(hash(&node), hash(&whole), "seed {seed}");
        assert_eq!(node.machine.applied(), whole.machine.applied(), "seed {seed}");
    }
}

/// Commands, no-ops and memberships.
fn random_log(rng: &mut Random, length: u64) -> Vec<Entry> {
    // This replica applies the entries too, so that later entries can refer to existing leases.
    let mut replica = Node::new();
    let mut log: Vec<Entry> = Vec::new();
    for index in 1..=length {
        let entry = match rng.below(15) {
            0 => replica.entry_of(EntryKind::NOOP, 0, Bytes::new()),
            1 => {
                let mut membership = membership();
                membership.members.entry(balsa_raft_core::NodeId(9)).or_default();
                let format = balsa_raft_core::Membership::FORMAT;
                replica.entry_of(EntryKind::MEMBERSHIP, format, membership.encode())
            }
            2 => replica.entry_of(
                EntryKind::COMMAND,
                balsa_kv_statemachine::codec::FORMAT,
                Bytes::from_static(b"\xff"),
            ),
            // About as many revisions as entries.
            _ => {
                let operation = random::operation(rng, index as i64 * 2 / 3 + 1);
                replica.entry(correct_lease_index(operation, &replica.view(), rng))
            }
        };
        replica.apply(std::slice::from_ref(&entry)).unwrap();
        log.push(entry);
    }
    log
}
