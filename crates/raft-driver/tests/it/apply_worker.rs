//! Tests of the apply worker: which response each client gets.

use balsa_raft_core::{
    Entry, Event, Incarnation, Index, LogId, Membership, NodeId, Rejection, RequestId,
    SnapshotMeta, Term, Ticket,
};
use balsa_raft_driver::apply_worker::ApplyWorker;
use balsa_raft_driver::queues::{ApplyInbox, ApplyItem, Output, PurgeBound, WaitTarget};
use balsa_raft_driver::request::{
    CallId, Completion, IndeterminateReason, RejectReason, RequestError, Waiter,
};
use balsa_raft_storage::RawStateMachine;
use balsa_testkit::journal::{Journal, Reply};

use crate::support::disks::Disks;
use crate::support::entry;

const NODE: NodeId = NodeId(1);
/// The node's current incarnation.
const INCARNATION: Incarnation = Incarnation(7);

struct Fixture {
    worker: ApplyWorker<Journal>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_background_work(0)
    }

    /// A worker whose state machine has background work for this many idle runs.
    fn with_background_work(upkeep: u64) -> Fixture {
        Fixture::with_machine(|machine| machine.upkeep = upkeep)
    }

    fn with_machine(configure: impl FnOnce(&mut Journal)) -> Fixture {
        let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([NODE]));
        let mut stores = Disks::new(1, bootstrap).open();
        configure(&mut stores.machine);
        let worker = ApplyWorker::new(stores.machine, stores.snapshots, (NODE, INCARNATION));
        Fixture { worker }
    }

    /// Runs the worker with these items. Returns the responses with their tickets.
    fn run(
        &mut self,
        items: Vec<ApplyItem>,
    ) -> Vec<(u64, Result<Completion<Reply>, RequestError>)> {
        let mut out = Output::new();
        let mut inbox = ApplyInbox { items: items.into() };
        self.worker.run(&mut inbox, &mut out).expect("run worker");
        let tickets: Vec<u64> = out.responded.iter().map(|ticket| ticket.0).collect();
        let calls: Vec<u64> =
            out.outgoing.responses.iter().map(|response| response.call.0).collect();
        assert_eq!(tickets, calls, "each response is reported to the Raft worker");
        out.outgoing
            .responses
            .into_iter()
            .map(|response| (response.call.0, response.result))
            .collect()
    }
}

/// The client of the request with this ticket. Its call has the same number here.
fn waiter(ticket: u64) -> Waiter {
    Waiter { ticket: Ticket(ticket), call: CallId(ticket) }
}

/// Registers a client that waits for its write at this position to be applied.
fn await_position(ticket: u64, term: u64, index: u64) -> ApplyItem {
    ApplyItem::Await(waiter(ticket), WaitTarget::LogId(LogId::new(term, index)))
}

/// Registers a read that waits for this index to be applied.
fn await_read(ticket: u64, index: u64) -> ApplyItem {
    ApplyItem::Await(waiter(ticket), WaitTarget::Read(Index(index)))
}

fn written(term: u64, index: u64, text: &str) -> Result<Completion<Reply>, RequestError> {
    let reply = Reply { text: text.to_owned() };
    Ok(Completion::Written { position: LogId::new(term, index), reply })
}

/// The response when another entry has replaced the write's entry.
const REPLACED: Result<Completion<Reply>, RequestError> =
    Err(RequestError::Rejected(RejectReason::Replaced));

#[test]
fn a_write_completes_when_its_entry_is_applied() {
    let mut fixture = Fixture::new();
    let waits = await_position(5, 1, 2);
    let entries = vec![entry(1, 1, "a"), entry(1, 2, "b")];
    assert_eq!(fixture.run(vec![waits, ApplyItem::Entries(entries)]), [(5, written(1, 2, "b"))]);
}

#[test]
fn a_write_is_rejected_if_a_newer_term_is_applied() {
    let mut fixture = Fixture::new();
    let waits = vec![
        await_position(1, 2, 1),
        await_position(2, 2, 5),
        await_position(3, 3, 2),
        ApplyItem::Entries(vec![entry(3, 1, "x")]),
    ];
    // An entry of term 3 is applied, so no entry of term 2 can follow.
    assert_eq!(fixture.run(waits), [(1, REPLACED), (2, REPLACED)]);
    let entries = ApplyItem::Entries(vec![entry(3, 2, "y")]);
    assert_eq!(fixture.run(vec![entries]), [(3, written(3, 2, "y"))]);
}

#[test]
fn a_write_is_rejected_if_its_index_has_an_entry_of_an_older_term() {
    // This node was the leader of term 4. A later leader has committed an entry of term 3 at
    // the same index.
    let mut fixture = Fixture::new();
    assert_eq!(fixture.run(vec![ApplyItem::Entries(vec![entry(3, 1, "a")])]), []);
    let waits = await_position(1, 4, 2);
    let entries = ApplyItem::Entries(vec![entry(3, 2, "b")]);
    assert_eq!(fixture.run(vec![waits, entries]), [(1, REPLACED)]);
}

#[test]
fn waiting_batches_are_applied_together() {
    let mut fixture = Fixture::new();
    let one = ApplyItem::Entries(vec![entry(1, 1, "a")]);
    let waits = await_position(1, 1, 3);
    let two = ApplyItem::Entries(vec![entry(1, 2, "b"), entry(1, 3, "c")]);
    let mut out = Output::new();
    let mut inbox = ApplyInbox { items: vec![one, waits, two].into() };
    fixture.worker.run(&mut inbox, &mut out).expect("run worker");
    assert_eq!(out.completions, [Event::Applied(Index(3))]);
    assert_eq!(out.outgoing.responses.len(), 1);
    assert_eq!(fixture.worker.machine().texts().len(), 3);
}

#[test]
fn a_forwarded_write_is_recognized_by_the_id_in_its_entry() {
    let mut fixture = Fixture::new();
    let own = RequestId { node: NODE, incarnation: INCARNATION, counter: 4 };
    let forwarded = |index, request| Entry { request: Some(request), ..entry(1, index, "f") };
    let earlier_start = RequestId { incarnation: Incarnation(6), ..own };
    let other_node = RequestId { node: NodeId(2), ..own };
    let items = vec![
        ApplyItem::Await(waiter(4), WaitTarget::Forwarded(Term(1))),
        ApplyItem::Entries(vec![forwarded(1, earlier_start), forwarded(2, other_node)]),
    ];
    assert_eq!(fixture.run(items), [], "ids of other nodes and earlier incarnations do not match");
    let responses = fixture.run(vec![ApplyItem::Entries(vec![forwarded(3, own)])]);
    assert_eq!(responses, [(4, written(1, 3, "f"))]);
    assert_eq!(fixture.run(vec![ApplyItem::Entries(vec![entry(2, 4, "x")])]), []);
}

#[test]
fn a_forwarded_write_is_rejected_once_an_entry_of_a_later_term_is_applied() {
    let mut fixture = Fixture::new();
    let items = vec![
        ApplyItem::Await(waiter(1), WaitTarget::Forwarded(Term(1))),
        ApplyItem::Await(waiter(2), WaitTarget::Forwarded(Term(2))),
        ApplyItem::Entries(vec![entry(1, 1, "a")]),
    ];
    assert_eq!(fixture.run(items), []);
    assert_eq!(fixture.run(vec![ApplyItem::Entries(vec![entry(2, 2, "b")])]), [(1, REPLACED)]);
}

#[test]
fn a_forwarded_write_fails_with_the_rejection_of_the_leader() {
    let mut fixture = Fixture::new();
    let forwarded = ApplyItem::Await(waiter(1), WaitTarget::Forwarded(Term(1)));
    let reason = Rejection::NotLeader;
    let responses =
        fixture.run(vec![forwarded, ApplyItem::ForwardRejected { ticket: Ticket(1), reason }]);
    assert_eq!(responses, [(1, Err(RequestError::Rejected(RejectReason::Core(reason))))]);
}

#[test]
fn reads_wait_until_their_index_is_applied() {
    let mut fixture = Fixture::new();
    let late = await_read(1, 2);
    let early = await_read(2, 0);
    assert_eq!(fixture.run(vec![late, early]), [(2, Ok(Completion::Readable(Index(0))))]);
    let entries = ApplyItem::Entries(vec![entry(1, 1, "a"), entry(1, 2, "b")]);
    assert_eq!(fixture.run(vec![entries]), [(1, Ok(Completion::Readable(Index(2))))]);
}

#[test]
fn after_a_timeout_a_write_is_unknown_and_a_read_is_rejected() {
    let mut fixture = Fixture::new();
    let items = vec![
        await_position(1, 1, 1),
        await_read(2, 1),
        ApplyItem::Await(waiter(3), WaitTarget::Forwarded(Term(1))),
        ApplyItem::Expired(Ticket(1)),
        ApplyItem::Expired(Ticket(2)),
        ApplyItem::Expired(Ticket(3)),
        // No request waits with ticket 4.
        ApplyItem::Expired(Ticket(4)),
    ];
    let unknown = Err(RequestError::Unknown(IndeterminateReason::TimedOut));
    let rejected = Err(RequestError::Rejected(RejectReason::TimedOut));
    assert_eq!(fixture.run(items), [(1, unknown.clone()), (2, rejected), (3, unknown)]);
}

#[test]
fn a_stop_fails_all_waiting_clients() {
    let mut fixture = Fixture::new();
    let proposed = await_position(1, 1, 1);
    assert_eq!(fixture.run(vec![proposed]), []);
    let mut inbox = ApplyInbox::default();
    inbox.items.push_back(await_read(2, 1));
    let mut out = Output::new();
    fixture.worker.abandon(&mut inbox, &mut out);
    let results: Vec<_> =
        out.outgoing.responses.into_iter().map(|response| response.result).collect();
    let unknown = Err(RequestError::Unknown(IndeterminateReason::Stopping));
    assert_eq!(results, [unknown, Err(RequestError::Rejected(RejectReason::Stopping))]);
}

/// A flush makes the applied state durable. Here the flush request arrives before two entries. The
/// worker then reports how far the log may be purged.
#[test]
fn a_flush_includes_the_entries_that_wait_with_it() {
    let mut fixture = Fixture::new();
    let mut inbox = ApplyInbox::default();
    inbox.items.push_back(ApplyItem::Flush);
    inbox.items.push_back(ApplyItem::Entries(vec![entry(1, 1, "a"), entry(1, 2, "b")]));
    let mut out = Output::new();
    fixture.worker.run(&mut inbox, &mut out).expect("run worker");
    let bound = PurgeBound { durable: Index(2), ..PurgeBound::default() };
    assert_eq!(out.purge_bounds, [bound]);
    assert_eq!(fixture.worker.machine().durable().expect("read durable index"), Index(2));
}

#[test]
fn the_log_flushes_only_a_state_that_was_not_flushed_since_its_last_request() {
    let mut fixture = Fixture::new();
    let durable_after_request = |fixture: &mut Fixture, index| {
        let items = [ApplyItem::Entries(vec![entry(1, index, "b")]), ApplyItem::Flush];
        let mut inbox = ApplyInbox::default();
        inbox.items.extend(items);
        let mut out = Output::new();
        fixture.worker.run(&mut inbox, &mut out).expect("run worker");

        let durable = fixture.worker.machine().durable().expect("read durable index");
        assert_eq!(out.purge_bounds, [PurgeBound { durable, ..PurgeBound::default() }]);
        durable
    };

    fixture.run(vec![ApplyItem::Entries(vec![entry(1, 1, "a")])]);
    fixture.worker.flush().expect("flush state");
    assert_eq!(durable_after_request(&mut fixture, 2), Index(1));
    assert_eq!(durable_after_request(&mut fixture, 3), Index(3));
    assert_eq!(durable_after_request(&mut fixture, 4), Index(4));
}

#[test]
fn after_a_flush_no_entry_must_be_applied_again() {
    let mut fixture = Fixture::new();
    fixture.run(vec![ApplyItem::Entries(vec![entry(1, 1, "a"), entry(1, 2, "b")])]);
    assert_eq!(fixture.worker.machine().durable().expect("read durable index"), Index(0));
    fixture.worker.flush().expect("flush state");
    assert_eq!(fixture.worker.machine().durable().expect("read durable index"), Index(2));
}

#[test]
fn a_written_snapshot_flushes_the_state_only_if_needed() {
    let mut fixture = Fixture::new();
    let position = LogId::new(1, 2);
    let written = SnapshotMeta { position, membership: Membership::from_voters([NODE]) };
    let bound = PurgeBound { durable: Index(2), snapshot: Index(2) };
    // The first time, the state at entry 2 is not durable, so it is flushed. The second time it is
    // durable, so there is no flush, which would include entry 3.
    for entries in [vec![entry(1, 1, "a"), entry(1, 2, "b")], vec![entry(1, 3, "c")]] {
        fixture.run(vec![ApplyItem::Entries(entries)]);
        let mut inbox = ApplyInbox::default();
        inbox.items.push_back(ApplyItem::SnapshotWritten(written.clone().into()));
        let mut out = Output::new();
        fixture.worker.run(&mut inbox, &mut out).expect("run worker");
        assert_eq!(out.purge_bounds, [bound]);
    }
}

#[test]
fn an_idle_worker_does_the_background_work_of_the_state_machine() {
    let mut fixture = Fixture::with_background_work(3);
    let mut waiting = ApplyInbox::default();
    waiting.items.push_back(ApplyItem::Entries(vec![entry(1, 1, "a")]));
    assert!(!fixture.worker.has_idle_work(&waiting), "entries come first");

    let none = ApplyInbox::default();
    for left in [2, 1, 0] {
        assert!(fixture.worker.has_idle_work(&none), "there may be background work");
        fixture.worker.idle().expect("do idle work");
        assert_eq!(fixture.worker.machine().upkeep, left);
    }
    assert!(!fixture.worker.has_idle_work(&none), "all background work is done");
    fixture.worker.run(&mut waiting, &mut Output::new()).expect("run worker");
    assert!(fixture.worker.has_idle_work(&none), "new entries may need background work");
}

#[test]
fn entries_that_a_machine_does_not_apply_ahead_wait_for_the_log() {
    let mut fixture = Fixture::new();
    let ahead = ApplyItem::EntriesAhead(vec![entry(1, 1, "a"), entry(1, 2, "b")]);
    assert_eq!(fixture.run(vec![await_position(1, 1, 1), await_position(2, 1, 2), ahead]), []);
    assert_eq!(fixture.run(vec![ApplyItem::Synced(Index(1))]), [(1, written(1, 1, "a"))]);

    // Synced entries show that the earlier ones are synced too.
    let later = ApplyItem::Entries(vec![entry(1, 3, "c")]);
    assert_eq!(fixture.run(vec![later]), [(2, written(1, 2, "b"))]);
    assert_eq!(fixture.worker.machine().texts().len(), 3);
}

#[test]
fn a_snapshot_waits_for_the_log_while_clients_do_not() {
    let mut fixture = Fixture::with_machine(|machine| machine.applies_ahead = true);
    let ahead = |index| ApplyItem::EntriesAhead(vec![entry(1, index, "text")]);
    let mut run = |items: Vec<ApplyItem>| {
        let mut out = Output::new();
        fixture.worker.run(&mut ApplyInbox { items: items.into() }, &mut out).expect("run worker");
        (out.outgoing.responses.len(), out.snapshots.len())
    };

    assert_eq!(run(vec![await_position(1, 1, 1), ahead(1), ApplyItem::TakeSnapshot]), (1, 0));
    assert_eq!(run(vec![await_position(2, 1, 2), ahead(2)]), (1, 0));
    // The snapshot is prepared now, so it includes entry 2, but not entry 3.
    assert_eq!(run(vec![ApplyItem::Synced(Index(1)), await_position(3, 1, 3), ahead(3)]), (1, 0));
    assert_eq!(run(vec![ApplyItem::Synced(Index(2))]), (0, 1));
}
