//! Tests restoring a core from its saved state. If the state is inconsistent, synced data was lost,
//! and the node refuses to start.

use balsa_raft_core::{
    Config, Effect, Effects, Entry, EntryKind, Event, HardState, Incarnation, Index, LogId,
    LogSummary, Membership, NodeId, PersistentState, Raft, RestoreError, SnapshotMeta, Term, Time,
    WriteOp,
};
use bytes::Bytes;

fn entry(index: u64) -> Entry {
    let term = Term(2);
    let index = Index(index);
    let kind = EntryKind::COMMAND;
    Entry { term, index, kind, format: 0, payload: Bytes::new(), request: None }
}

/// A log that begins after entry 2 of term 1, and holds the entries 3 and 4 of term 2. The state
/// has applied entry 3.
fn saved() -> PersistentState {
    let membership = Membership::from_voters([1, 2, 3].map(NodeId));
    let mut log = LogSummary::new(SnapshotMeta { position: LogId::new(1, 2), membership });
    [3, 4].map(entry).iter().for_each(|entry| log.append(entry).expect("append entry"));
    let hard_state = HardState { term: Term(2), vote: None };
    let applied = Index(3);
    let committed = Index(2);
    let snapshot = Index(2);
    PersistentState { hard_state, log, applied, committed, snapshot }
}

fn restore(change: impl Fn(&mut PersistentState)) -> Result<Raft, RestoreError> {
    let mut saved = saved();
    change(&mut saved);
    let mut config = Config::new(NodeId(1), Incarnation(1));
    config.limits.trailing_bytes = 0;
    Raft::restore(config, saved, Time(0))
}

#[track_caller]
fn rejects(error: RestoreError, change: impl Fn(&mut PersistentState)) {
    assert_eq!(restore(change).map(|raft| raft.status()), Err(error));
}

#[test]
fn a_consistent_state_is_accepted() {
    let status = restore(|_| ()).expect("restore core").status();
    assert_eq!((status.commit, status.applied), (Index(3), Index(3)));
    assert_eq!((status.base, status.last), (LogId::new(1, 2), LogId::new(2, 4)));
}

#[test]
fn known_commits_are_applied_at_once() {
    for (committed, commit_after_start) in [(2, 3), (3, 3), (4, 4), (9, 4)] {
        let mut raft = restore(|saved| saved.committed = Index(committed)).expect("restore core");
        assert_eq!(raft.status().commit, Index(commit_after_start));
        let mut effects = Effects::new();
        raft.step(Time(0), Event::Wakeup, &mut effects);
        let asked = effects.drain().find_map(|effect| match effect {
            Effect::Fetch { id, epoch, first, last, for_state: true, .. } => {
                Some((id, epoch, first, last))
            }
            _ => None,
        });
        // The state has applied entry 3, so no entry is read if the commit index is 3.
        let Some((id, epoch, first, last)) = asked else {
            assert_eq!(commit_after_start, 3, "committed up to {committed}");
            continue;
        };
        assert_eq!((first, last), (Index(4), Index(commit_after_start)));
        let read = Event::Fetched { id, epoch, entries: Some(vec![entry(4)]) };
        raft.step(Time(0), read, &mut effects);
        assert_eq!(effects.drain().next(), Some(Effect::Apply(vec![entry(4)])));
    }
}

#[test]
fn a_state_ahead_of_the_log_is_rejected() {
    let applied = Index(5);
    let last = Index(4);
    rejects(RestoreError::StateAheadOfLog { applied, last }, |saved| {
        saved.applied = applied;
    });
}

#[test]
fn a_gap_between_state_and_log_is_rejected() {
    let applied = Index(1);
    let first = Index(3);
    rejects(RestoreError::LogBeginsTooLate { applied, first }, |saved| saved.applied = applied);
}

#[test]
fn a_hard_state_with_a_lower_term_than_the_log_is_rejected() {
    rejects(RestoreError::HardStateBehindLog, |saved| saved.hard_state.term = Term(1));
}

#[test]
fn a_gap_between_the_newest_snapshot_and_the_log_is_rejected() {
    let snapshot = Index(1);
    let base = Index(2);
    rejects(RestoreError::NoSnapshotForLog { snapshot, base }, |saved| saved.snapshot = snapshot);
}

/// A snapshot is complete before the state is known to be durable up to it, so it can be ahead of
/// the state after a crash. An older snapshot then purges nothing.
#[test]
fn a_snapshot_ahead_of_the_state_is_accepted() {
    let mut raft = restore(|saved| saved.snapshot = Index(4)).expect("restore core");
    let membership = Membership::from_voters([1, 2, 3].map(NodeId));
    let older = SnapshotMeta { position: LogId::new(2, 3), membership };
    let mut effects = Effects::new();
    raft.step(Time(1), Event::SnapshotTaken(older), &mut effects);
    let is_purge = |effect: &Effect| matches!(effect, Effect::Persist(write) if matches!(write.op, WriteOp::Purge(_)));
    assert!(!effects.iter().any(is_purge), "unexpected purge: {effects:?}");
    assert_eq!(raft.status().snapshot, Index(4));
}

/// Nodes that start at the same time do not campaign at the same time.
#[test]
fn a_start_waits_for_a_leader_for_one_to_one_and_a_half_election_timeouts() {
    let waits = |incarnation| {
        let config = Config::new(NodeId(1), Incarnation(incarnation));
        let timeout = config.election_timeout.as_micros() as u64;
        let raft = Raft::restore(config, saved(), Time(70)).expect("restore core");
        (raft.next_wakeup().0 - 70) as f64 / timeout as f64
    };
    let all: Vec<f64> = (1..100).map(waits).collect();
    assert!(all.iter().all(|share| (1.0..1.5).contains(share)), "{all:?}");
    assert!(all.iter().any(|share| *share < 1.1) && all.iter().any(|share| *share > 1.4));
}

#[test]
fn errors_name_the_loss_and_the_remedy() {
    let message = |change: fn(&mut PersistentState)| {
        restore(change).expect_err("restore with lost data").to_string()
    };
    let ahead = message(|saved| saved.applied = Index(5));
    assert_eq!(
        ahead,
        "the state has applied entry 5 but the log ends at 4: synced entries are lost; \
         if the other members have a quorum, remove this member and add it again"
    );
    let hard_state = message(|saved| saved.hard_state.term = Term(1));
    assert!(hard_state.contains("the hard state is lost; if the other members"), "{hard_state}");
}
