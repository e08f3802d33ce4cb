//! Lease deadlines on the leader, and the limit on a lease's keys. A lease with a TTL above 60 s is
//! long: it is renewed through the log and also measured by the replicated clock.

use std::time::Duration;

use balsa_kv_statemachine::background::leases::{
    LeaseCall, LeaseKeeper, LeaseResponse, LeaseTiming,
};
use balsa_kv_statemachine::limits::MAX_TOUCHED_BYTES;
use balsa_kv_statemachine::{
    Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, GrantLeaseRequest, KvError, LeaseId,
    LeaseTimeEvent, LeaseTimeRequest, Operation, PutRequest, RequestOp, Revision, TxnRequest,
};
use balsa_raft_core::{Entry, EntryKind, NodeId, Term, Time};
use balsa_raft_storage::{Keyspace, Mutation, StateStore};

use crate::support::Node;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

fn at(milliseconds: u64) -> Time {
    Time(milliseconds * 1000)
}

fn grant(lease: LeaseId, ttl_seconds: i64) -> Operation {
    Operation::GrantLease(GrantLeaseRequest { lease, ttl_seconds })
}

/// A cluster whose entries are applied immediately, and its leader.
struct Leader {
    node: Node,
    keeper: LeaseKeeper,
    term: Term,
}

impl Leader {
    /// The first leader, elected at time 0.
    fn new() -> Leader {
        let keeper = LeaseKeeper::new(LeaseTiming::new(ELECTION_TIMEOUT));
        let mut leader = Leader { node: Node::new(), keeper, term: Term(0) };
        leader.elect(at(0));
        leader
    }

    /// Elects a new leader.
    fn elect(&mut self, now: Time) {
        self.term = self.term.next();
        self.keeper = LeaseKeeper::new(LeaseTiming::new(ELECTION_TIMEOUT));
        assert_eq!(self.due(now), [], "its first entry is not applied yet");
        let noop = self.node.entry_of(EntryKind::NOOP, 0, "".into());
        self.apply(noop);
        assert_eq!(self.due(now), []);
    }

    fn apply(&mut self, entry: Entry) {
        let entry = Entry { term: self.term, ..entry };
        self.node.apply(&[entry]).expect("access in-memory store");
    }

    fn write(&mut self, operation: Operation) {
        let entry = self.node.entry(operation);
        self.apply(entry);
    }

    /// The events to propose now.
    fn due(&mut self, now: Time) -> Vec<LeaseTimeEvent> {
        let view = self.node.view();
        let proposed =
            self.keeper.run(now, &view, Some(self.term)).expect("access in-memory store");
        let event = |operation| match operation {
            Operation::LeaseTime(LeaseTimeRequest { term, event }) if term == self.term => event,
            other => panic!("{other:?}"),
        };
        proposed.into_iter().map(event).collect()
    }

    /// Runs the keeper, and applies what it proposes.
    fn run(&mut self, now: Time) {
        for event in self.due(now) {
            self.write(Operation::LeaseTime(LeaseTimeRequest { term: self.term, event }));
        }
    }

    /// The first two steps of a request. `unapplied` are the committed entries after the state.
    fn call(&mut self, now: Time, renews: Option<LeaseId>, unapplied: &[Entry]) -> LeaseCall {
        let mut call =
            self.keeper.arrive(now, Some(self.term), renews).expect("node is the leader");
        let view = self.node.view();
        let read_index = unapplied.last().map_or(view.applied().index, |entry| entry.index);
        self.keeper.read_log(&view, &mut call, read_index, unapplied);
        call
    }

    fn renew(&mut self, arrived: Time, now: Time, lease: LeaseId) -> LeaseResponse {
        let leads = Some(self.term);
        let call = self.call(arrived, Some(lease), &[]);
        self.keeper
            .renew(now, &self.node.view(), leads, call, lease)
            .expect("access in-memory store")
    }

    fn remaining(&mut self, now: Time, lease: LeaseId) -> Duration {
        let leads = Some(self.term);
        let call = self.call(now, None, &[]);
        let view = self.node.view();
        let response = self.keeper.time_to_live(now, &view, leads, call, lease);
        match response.expect("access in-memory store") {
            LeaseResponse::Remaining { remaining, .. } => remaining,
            other => panic!("{other:?}"),
        }
    }

    fn has(&self, lease: LeaseId) -> bool {
        self.node.view().lease(lease).expect("access in-memory store").is_some()
    }
}

#[test]
fn leases_expire_in_the_order_of_their_deadlines() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 9));
    leader.write(grant(LeaseId(2), 5));
    leader.run(at(100));
    assert_eq!(leader.remaining(at(1100), LeaseId(2)), Duration::from_secs(4));
    leader.run(at(5099));
    assert!(leader.has(LeaseId(2)));
    assert!(leader.keeper.next_run_in(at(5099)) <= Duration::from_millis(1));
    leader.run(at(5100));
    assert!(!leader.has(LeaseId(2)) && leader.has(LeaseId(1)));
    leader.run(at(9100));
    assert!(!leader.has(LeaseId(1)));
}

#[test]
fn a_renewal_restarts_the_ttl() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.run(at(0));
    let response = leader.renew(at(3000), at(3500), LeaseId(1));
    let LeaseResponse::Remaining { remaining, .. } = response else { panic!("{response:?}") };
    assert_eq!(remaining, Duration::from_secs(5));
    leader.run(at(8499));
    assert!(leader.has(LeaseId(1)));
    leader.run(at(8500));
    assert!(!leader.has(LeaseId(1)));
    assert_eq!(leader.renew(at(8500), at(8500), LeaseId(1)), LeaseResponse::NotFound);
}

#[test]
fn a_renewal_is_confirmed_in_its_term_or_not_at_all() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.run(at(0));
    let call = leader.call(at(1000), Some(LeaseId(1)), &[]);
    for leads in [None, Some(Term(2))] {
        let view = leader.node.view();
        let response = leader.keeper.renew(at(1000), &view, leads, call, LeaseId(1));
        assert_eq!(response.expect("access in-memory store"), LeaseResponse::Retry, "{leads:?}");
    }
    leader.run(at(5999));
    assert!(leader.has(LeaseId(1)), "a lease does not expire while its renewal waits");
    leader.run(at(6000));
    assert!(!leader.has(LeaseId(1)));
    assert_eq!(leader.keeper.arrive(at(6000), None, [LeaseId(1)]), None);
}

#[test]
fn a_renewal_takes_the_unapplied_entries_into_account() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.write(grant(LeaseId(2), 5));
    let put = Operation::Put(PutRequest::new("a", "1"));
    let operations = [put, Operation::RevokeLease { lease: LeaseId(2) }, grant(LeaseId(3), 7)];
    let mut index = leader.node.view().applied().index;
    let unapplied = operations.map(|operation| {
        index = index.next();
        Entry { index, ..leader.node.entry(operation) }
    });
    let call = leader.call(at(0), None, &unapplied);
    let view = leader.node.view();
    let renew = |lease| match leader.keeper.renew(at(0), &view, Some(Term(1)), call, lease) {
        Ok(LeaseResponse::Remaining { remaining, .. }) => format!("{remaining:?}"),
        other => format!("{other:?}"),
    };
    assert_eq!([1, 2, 3, 4].map(LeaseId).map(renew), ["5s", "Ok(Retry)", "7s", "Ok(NotFound)"]);
}

#[test]
fn a_lease_is_not_renewed_after_its_expiry_is_proposed() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.run(at(0));
    let due = leader.due(at(5000));
    assert_eq!(due.len(), 1);
    assert_eq!(leader.renew(at(5001), at(5002), LeaseId(1)), LeaseResponse::Retry);
    assert_eq!(leader.due(at(5999)), [], "the expiry is proposed once");
    assert_eq!(leader.due(at(6000)), due, "the proposal may be lost");
    let [event] = due.try_into().expect("exactly one expiry");
    leader.write(Operation::LeaseTime(LeaseTimeRequest { term: Term(1), event }));
    assert_eq!(leader.renew(at(6001), at(6002), LeaseId(1)), LeaseResponse::NotFound);
}

/// Otherwise the renewal would block until the data is repaired.
#[test]
fn a_lease_that_cannot_end_during_a_corrupt_alarm_is_renewed() {
    let alarm = |action| {
        let alarm = Alarm { kind: AlarmKind::CORRUPT, member: NodeId(1) };
        Operation::Alarm(AlarmRequest { action, alarm, source: AlarmSource::Operator })
    };
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.write(grant(LeaseId(2), 5));
    leader.run(at(0));
    leader.write(alarm(AlarmAction::Raise));
    assert_eq!(leader.due(at(6000)), []);
    assert!(leader.keeper.next_run_in(at(6000)) > Duration::ZERO);
    let response = leader.renew(at(6500), at(6500), LeaseId(1));
    assert!(matches!(response, LeaseResponse::Remaining { .. }), "{response:?}");
    leader.write(alarm(AlarmAction::Clear));
    leader.run(at(7000));
    assert!(leader.has(LeaseId(1)) && !leader.has(LeaseId(2)));
    leader.run(at(11_500));
    assert!(!leader.has(LeaseId(1)));
}

/// The keeper may have seen a newer view than a renewal that was waiting for it.
#[test]
fn an_older_state_is_rejected() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    let old = leader.node.view();
    leader.write(Operation::RevokeLease { lease: LeaseId(1) });
    leader.write(grant(LeaseId(1), 50));
    leader.run(at(0));
    let leads = Some(Term(1));
    let call = leader.call(at(0), Some(LeaseId(1)), &[]);
    let response =
        leader.keeper.renew(at(0), &old, leads, call, LeaseId(1)).expect("access in-memory store");
    assert_eq!(response, LeaseResponse::Retry);
    assert_eq!(leader.keeper.run(at(5000), &old, leads).expect("access in-memory store"), []);
    leader.run(at(49_999));
    assert!(leader.has(LeaseId(1)));
    leader.run(at(50_000));
    assert!(!leader.has(LeaseId(1)));
}

#[test]
fn a_new_leader_gives_each_lease_its_ttl_and_an_election_timeout() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 5));
    leader.run(at(0));
    leader.elect(at(4000));
    let granted = Duration::from_secs(5);
    assert!(leader.remaining(at(4000), LeaseId(1)) < granted, "clients must not see more");
    leader.run(at(9999));
    assert!(leader.has(LeaseId(1)));
    leader.run(at(10_000));
    assert!(!leader.has(LeaseId(1)));
}

/// The lease is not renewed, and the leader changes every 30 seconds.
#[test]
fn leader_changes_do_not_keep_a_long_lease_alive() {
    for ttl_seconds in [61, 300, 3600] {
        let mut leader = Leader::new();
        // The lease is granted right before a tick, which makes it look older than it is.
        leader.write(grant(LeaseId(9), 1_000_000));
        leader.run(at(0));
        leader.run(at(9_990));
        leader.write(grant(LeaseId(1), ttl_seconds));
        let granted = 9_990;
        let mut now = granted;
        while leader.has(LeaseId(1)) {
            now += 10;
            leader.run(at(now));
            if now % 30_000 == 0 {
                leader.elect(at(now));
            }
        }
        let lived = (now - granted) / 1000;
        let ttl = ttl_seconds.unsigned_abs();
        assert!(lived >= ttl, "{lived} s of {ttl} s");
        // Each leader counts at least two thirds of its time.
        assert!(lived <= ttl * 3 / 2 + 30, "{lived} s of {ttl} s");
    }
}

#[test]
fn a_long_lease_is_renewed_through_the_log() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 100));
    leader.run(at(0));
    let response = leader.renew(at(90_000), at(90_000), LeaseId(1));
    let LeaseResponse::Propose(lease) = response else { panic!("{response:?}") };
    // The renewal is not committed for a whole TTL.
    leader.run(at(189_999));
    let expired = leader.due(at(190_000));
    leader.write(Operation::RenewLease { lease: LeaseId(1), granted_at: lease.granted_at });
    let [event] = expired.try_into().expect("exactly one expiry");
    leader.write(Operation::LeaseTime(LeaseTimeRequest { term: Term(1), event }));
    assert!(leader.has(LeaseId(1)), "the renewal was first");
    // A long lease lasts an election timeout longer than its TTL.
    leader.run(at(191_000));
    leader.run(at(291_999));
    assert!(leader.has(LeaseId(1)));
    leader.run(at(292_000));
    assert!(!leader.has(LeaseId(1)));
}

#[test]
fn the_clock_stops_without_long_leases() {
    let mut leader = Leader::new();
    leader.write(grant(LeaseId(1), 60));
    leader.run(at(0));
    assert_eq!(leader.due(at(40_000)), []);
    leader.write(grant(LeaseId(2), 61));
    assert_eq!(leader.due(at(40_500)), []);
    assert_eq!(leader.due(at(49_999)), []);
    assert_eq!(leader.due(at(50_000)), [LeaseTimeEvent::Ticked { ticks: 1 }]);
}

#[test]
fn leases_that_are_not_due_cost_nothing() {
    const LEASES: i64 = 5_000;
    let mut leader = Leader::new();
    leader.node.run_all((1..=LEASES).map(|lease| grant(LeaseId(lease), 60)));
    leader.run(at(0));
    let before = leader.node.store.reads();
    for now in 1..100 {
        assert_eq!(leader.due(at(now * 500)), []);
    }
    assert_eq!(leader.node.store.reads(), before);
    leader.write(grant(LeaseId(LEASES + 1), 60));
    let before = leader.node.store.reads();
    leader.run(at(50_000));
    assert!(leader.node.store.reads() - before < 5);
    assert_eq!(leader.node.view().lease_count(), LEASES as u64 + 1);
}

/// All keys of a lease are deleted in one revision, so their total size is limited.
#[test]
fn a_lease_has_no_more_keys_than_one_revision_may_delete() {
    fill_a_lease(4 << 20);
}

#[test]
#[ignore = "needs gigabytes of memory; run by `make test-long`"]
fn a_lease_has_no_more_keys_than_one_revision_may_delete_long() {
    fill_a_lease(MAX_TOUCHED_BYTES);
}

/// Fills a lease whose row says that only `room` bytes are left.
fn fill_a_lease(room: u64) {
    const MIB: usize = 1 << 20;
    const LEASES: Keyspace = Keyspace(4);
    let mut node = Node::new();
    node.run(grant(LeaseId(1), 60)).outcome.expect("grant lease");

    // The row ends with the size of the lease's keys.
    let key = [&b"l"[..], &1_u64.to_be_bytes()].concat();
    let row = node.store.view().get(LEASES, &key).unwrap().expect("the lease has a row");
    let row = [&row[..row.len() - 8], &(MAX_TOUCHED_BYTES - room).to_be_bytes()].concat();
    node.store.commit(vec![Mutation::Put(LEASES, key.into(), row.into())]).unwrap();
    node.restart_in_place().expect("open store");

    let put = |n: usize, bytes: usize| PutRequest {
        lease: LeaseId(1),
        ..PutRequest::new([format!("k{n:03}").into_bytes(), vec![7; bytes]].concat(), "")
    };
    let max_keys = room as usize / (MIB + 1000);
    node.run_all((0..max_keys).map(|n| Operation::Put(put(n, MIB))));
    assert_eq!(node.view().key_count(), max_keys as u64);
    let rejected = Err(KvError::LeaseTooLarge);
    assert_eq!(node.run(Operation::Put(put(max_keys, 2 * MIB))).outcome, rejected);
    let two = [max_keys, max_keys + 1].map(|n| RequestOp::Put(put(n, MIB))).to_vec();
    let txn = TxnRequest { success: two, ..TxnRequest::default() };
    assert_eq!(node.run(Operation::Txn(txn)).outcome, rejected, "a transaction's puts add up");
    let larger = PutRequest { value: vec![7; 3 * MIB].into(), ..put(0, MIB) };
    assert!(node.run(Operation::Put(larger)).outcome.is_ok(), "values do not count");
    let revision = node.view().revision() + 1;
    let outcome = node
        .run(Operation::RevokeLease { lease: LeaseId(1) })
        .outcome
        .map(|response| response.revision());
    assert_eq!(outcome, Ok(Some(Revision(revision))));
    assert_eq!(node.view().key_count(), 0);
}
