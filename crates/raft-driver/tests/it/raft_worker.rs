//! Tests of the Raft worker: peer frames, client requests and shutdown.

use std::sync::Arc;

use balsa_raft_core::{
    Body, Config, Event, IgnoreReason, Incarnation, Index, Membership, Message, NodeId,
    PersistentState, Raft, Rejection, RequestId, Round, SnapshotMeta, StateStatus, StopReason,
    Term, Ticket, Time, WriteOp, WriteSeq,
};
use balsa_raft_driver::DriverConfig;
use balsa_raft_driver::queues::{ApplyItem, Notice, Output, RaftInbox, WaitTarget};
use balsa_raft_driver::raft_worker::RaftWorker;
use balsa_raft_driver::request::{
    CallId, Completion, IndeterminateReason, MAX_COMMAND_BYTES, RejectReason, Request, RequestBody,
    RequestError,
};
use balsa_raft_net::{ForwardRejection, Frame, FrameBody, HandshakeError, TransportEvent};
use balsa_raft_storage::{SnapshotSource, StorageError, Validator};
use balsa_testkit::journal::{Reply, command};
use bytes::Bytes;

const NODE: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
/// The node's current incarnation.
const INCARNATION: Incarnation = Incarnation(7);
/// A command format that the state machine cannot apply.
const UNKNOWN_FORMAT: u8 = 200;

/// The Raft worker of node 1 of three. It has received no messages yet.
fn worker() -> RaftWorker {
    let voters = Membership::from_voters([1, 2, 3].map(NodeId));
    let saved = PersistentState::bootstrap(SnapshotMeta::bootstrap(voters));
    let config = Config { pre_vote: false, ..Config::new(NODE, INCARNATION) };
    let raft = Raft::restore(config.clone(), saved, Time(0)).expect("restore core");
    RaftWorker::new(raft, &DriverConfig::new(config), Arc::new(Picky))
}

/// Rejects one format, and empty commands.
struct Picky;

impl Validator for Picky {
    fn knows_format(&self, format: u8) -> bool {
        format != UNKNOWN_FORMAT
    }

    fn can_decode(&self, _: u8, payload: &Bytes) -> bool {
        !payload.is_empty()
    }

    fn check_snapshot(&self, _: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        Ok(())
    }
}

fn run(worker: &mut RaftWorker, now: Time, mut inbox: RaftInbox) -> Output<Reply> {
    let mut out = Output::new();
    worker.run(now, &mut inbox, &mut out);
    out
}

fn receive_at(worker: &mut RaftWorker, now: Time, event: TransportEvent) -> Output<Reply> {
    run(worker, now, RaftInbox { peers: [event].into(), ..RaftInbox::default() })
}

fn receive(worker: &mut RaftWorker, event: TransportEvent) -> Output<Reply> {
    receive_at(worker, Time(0), event)
}

fn complete(worker: &mut RaftWorker, now: Time, event: Event) -> Output<Reply> {
    run(worker, now, RaftInbox { completions: [event].into(), ..RaftInbox::default() })
}

/// A client sends a request at `now`, and waits until `deadline`.
fn submit(worker: &mut RaftWorker, now: Time, deadline: Time, body: RequestBody) -> Output<Reply> {
    let request = Request { call: CallId(1), deadline, body };
    run(worker, now, RaftInbox { requests: [request].into(), ..RaftInbox::default() })
}

fn results(out: Output<Reply>) -> Vec<Result<Completion<Reply>, RequestError>> {
    out.outgoing.responses.into_iter().map(|response| response.result).collect()
}

/// Node 1 is the leader of term 1. At its election timeout, it became a candidate and wrote its
/// vote. Then it got node 2's vote, and wrote the first entry of its term. Returns the worker with
/// the time of the election.
fn elected() -> (RaftWorker, Time) {
    let mut worker = worker();
    let now = worker.next_wakeup();
    run(&mut worker, now, RaftInbox::default());
    complete(&mut worker, now, Event::Persisted(WriteSeq(1)));
    receive_at(&mut worker, now, message(PEER, Body::VoteReply { granted: true }));
    complete(&mut worker, now, Event::Persisted(WriteSeq(2)));
    (worker, now)
}

/// Like [`elected`], with the term's first entry committed but not yet applied.
fn leader() -> (RaftWorker, Time) {
    let (mut worker, now) = elected();
    receive_at(&mut worker, now, message(PEER, Body::AppendAccepted { matched: Index(1) }));
    assert_eq!(worker.status().commit, Index(1));
    (worker, now)
}

/// A frame from node 2.
fn frame(body: FrameBody) -> TransportEvent {
    TransportEvent::Frame { from: PEER, incarnation: Incarnation(1), frame: Frame::new(body) }
}

fn message(from: NodeId, body: Body) -> TransportEvent {
    frame(FrameBody::Raft(Message { from, to: NODE, term: Term(1), body }))
}

fn heartbeat_ack(round: Round) -> Body {
    let verified = Index(1);
    let applied = Index(1);
    Body::HeartbeatAck {
        round,
        verified,
        state_status: StateStatus::Healthy,
        applied,
        write_time: Default::default(),
        history: None,
        needs_snapshot: None,
    }
}

fn ignored(out: &Output<Reply>) -> Vec<IgnoreReason> {
    let reason = |notice: &Notice| match notice {
        Notice::Ignored { from: Some(PEER), reason } => Some(*reason),
        _ => None,
    };
    out.outgoing.notices.iter().filter_map(reason).collect()
}

#[test]
fn a_message_in_the_name_of_another_peer_is_ignored() {
    let mut worker = worker();
    let out = receive(&mut worker, message(NodeId(3), Body::HigherTerm));
    assert_eq!(ignored(&out), [IgnoreReason::Misdirected]);
    assert_eq!(worker.status().hard_state.term, Term(0));
}

#[test]
fn a_leader_appends_no_command_that_it_cannot_apply() {
    let (mut worker, now) = leader();
    let format = UNKNOWN_FORMAT;
    let out =
        submit(&mut worker, now, Time::NEVER, RequestBody::Write { format, payload: "x".into() });
    assert_eq!(
        results(out),
        [Err(RequestError::Rejected(RejectReason::Core(Rejection::UnknownFormat)))]
    );

    for (counter, format, payload) in [(1, UNKNOWN_FORMAT, "x"), (2, 0, "")] {
        let request = RequestId { node: PEER, incarnation: Incarnation(1), counter };
        let forward =
            FrameBody::Forward { term: Term(1), request, format, payload: payload.into() };
        let out = receive_at(&mut worker, now, frame(forward));
        let reason = ForwardRejection::UnknownFormat;
        assert_eq!(
            out.outgoing.frames,
            [(PEER, Frame::new(FrameBody::ForwardRejected { request, reason }))]
        );
    }
    assert_eq!(worker.status().last.index, Index(1));
}

#[test]
fn refresh_updates_a_copy_of_the_status() {
    let mut worker = worker();
    let mut status = worker.status();
    assert!(!worker.refresh(&mut status), "nothing has changed");
    receive(&mut worker, message(PEER, Body::HigherTerm));
    assert!(worker.refresh(&mut status));
    assert_eq!(status, worker.status());
}

#[test]
fn a_node_stops_only_if_a_peer_says_that_it_was_removed() {
    let removed = || HandshakeError::Removed { member: NODE.0 };
    let other = HandshakeError::ProtocolVersion { expected: 1, found: 2 };
    for (by_peer, error, stop) in [
        (true, removed(), Some(StopReason::Removed)),
        (false, removed(), None),
        (true, other, None),
    ] {
        let rejected = TransportEvent::Rejected { peer: PEER, by_peer, error };
        assert_eq!(receive(&mut worker(), rejected).outgoing.stop, stop);
    }
}

#[test]
fn rejections_for_forwarded_writes_of_an_earlier_incarnation_are_ignored() {
    let rejected = |incarnation| {
        let request = RequestId { node: NODE, incarnation, counter: 4 };
        let reason = ForwardRejection::Overloaded;
        receive(&mut worker(), frame(FrameBody::ForwardRejected { request, reason }))
    };
    let ticket = Ticket(4);
    let reason = Rejection::Overloaded;
    let out = rejected(INCARNATION);
    assert_eq!(out.apply, [ApplyItem::ForwardRejected { ticket, reason }]);
    let out = rejected(Incarnation(6));
    assert_eq!(
        (out.apply, ignored(&rejected(Incarnation(6)))),
        (vec![], vec![IgnoreReason::Stale])
    );
}

#[test]
fn a_stop_fails_all_waiting_and_new_requests() {
    let mut worker = worker();
    let read = |call| {
        let call = CallId(call);
        Request { call, deadline: Time::NEVER, body: RequestBody::Read }
    };
    // The node follows node 2, and forwards the first read to it.
    receive(
        &mut worker,
        message(PEER, Body::Heartbeat { round: Round(0), commit: Index(0), keep_log_from: None }),
    );
    let mut inbox = RaftInbox { requests: [read(1)].into(), ..RaftInbox::default() };
    let mut out = Output::<Reply>::new();
    worker.run(Time(0), &mut inbox, &mut out);
    assert!(out.outgoing.responses.is_empty());
    inbox.requests.push_back(read(2));
    worker.abandon(&mut inbox, &mut out);
    let stopping = Err(RequestError::Rejected(RejectReason::Stopping));
    let responses: Vec<_> = out
        .outgoing
        .responses
        .into_iter()
        .map(|response| (response.call.0, response.result))
        .collect();
    assert_eq!(responses, [(2, stopping.clone()), (1, stopping)]);
}

#[test]
fn a_command_larger_than_a_frame_is_rejected() {
    let (mut worker, now) = leader();
    let write = |bytes| RequestBody::Write { format: 1, payload: vec![0; bytes].into() };
    let responses = results(submit(&mut worker, now, Time::NEVER, write(MAX_COMMAND_BYTES + 1)));
    assert_eq!(responses, [Err(RequestError::Rejected(RejectReason::TooLarge))]);
    assert!(results(submit(&mut worker, now, Time::NEVER, write(MAX_COMMAND_BYTES))).is_empty());
}

#[test]
fn a_read_waits_until_its_index_is_applied() {
    let (mut worker, now) = leader();
    let read = |worker: &mut RaftWorker, round| {
        submit(worker, now, Time::NEVER, RequestBody::Read);
        receive_at(worker, now, message(PEER, heartbeat_ack(Round(round))))
    };
    let out = read(&mut worker, 1);
    assert!(matches!(out.apply[..], [ApplyItem::Await(_, WaitTarget::Read(Index(1)))]));
    complete(&mut worker, now, Event::Applied(Index(1)));
    assert_eq!(results(read(&mut worker, 2)), [Ok(Completion::Readable(Index(1)))]);
}

/// A read starts a heartbeat round, which confirms leadership. Periodic heartbeats do not start a
/// round.
#[test]
fn a_round_is_reported_once_and_not_with_each_heartbeat() {
    let (mut worker, now) = leader();
    let rounds = |out: Output<Reply>| {
        let is_round = |notice: &&Notice| matches!(notice, Notice::RoundBegun(_));
        assert_eq!(out.outgoing.frames.len(), 2, "both peers get a heartbeat");
        out.outgoing.notices.iter().filter(is_round).count()
    };
    let heartbeat = |worker: &mut RaftWorker| {
        let now = worker.next_wakeup();
        run(worker, now, RaftInbox::default())
    };
    assert_eq!(rounds(heartbeat(&mut worker)), 0);
    assert_eq!(rounds(submit(&mut worker, now, Time::NEVER, RequestBody::Read)), 1);
    assert_eq!(rounds(heartbeat(&mut worker)), 0);
}

#[test]
fn the_error_of_a_follower_says_whether_there_is_a_leader() {
    let mut worker = worker();
    let transfer = RequestBody::TransferLeadership(None);
    let responses = results(submit(&mut worker, Time(0), Time::NEVER, transfer.clone()));
    assert_eq!(responses, [Err(RequestError::Rejected(RejectReason::NoLeader))]);
    receive(
        &mut worker,
        message(PEER, Body::Heartbeat { round: Round(0), commit: Index(0), keep_log_from: None }),
    );
    let responses = results(submit(&mut worker, Time(0), Time::NEVER, transfer));
    let rejected = RejectReason::Core(Rejection::NotLeader);
    assert_eq!(responses, [Err(RequestError::Rejected(rejected))]);
}

#[test]
fn a_leader_rejects_a_write_that_was_forwarded_in_another_term() {
    let (mut worker, now) = leader();
    for (counter, term) in [(1, Term(0)), (2, Term(2))] {
        let request = RequestId { node: PEER, incarnation: Incarnation(1), counter };
        let forward = FrameBody::Forward { term, request, format: 1, payload: command("a") };
        let out = receive_at(&mut worker, now, frame(forward));
        assert!(out.writes.is_empty());
        let reason = ForwardRejection::NotLeader;
        assert_eq!(
            out.outgoing.frames,
            [(PEER, Frame::new(FrameBody::ForwardRejected { request, reason }))]
        );
    }
}

#[test]
fn a_follower_rejects_forwarded_writes() {
    let request = RequestId { node: PEER, incarnation: Incarnation(1), counter: 1 };
    let forward = FrameBody::Forward { term: Term(1), request, format: 1, payload: command("a") };
    let out = receive(&mut worker(), frame(forward));
    let reason = ForwardRejection::NotLeader;
    let reply = Frame::new(FrameBody::ForwardRejected { request, reason });
    assert_eq!(out.outgoing.frames, [(PEER, reply)]);
}

#[test]
fn a_leader_puts_the_id_of_a_forwarded_write_into_its_entry() {
    let (mut worker, now) = leader();
    let request = RequestId { node: PEER, incarnation: Incarnation(1), counter: 1 };
    let forward = FrameBody::Forward { term: Term(1), request, format: 1, payload: command("a") };
    let forwarded = receive_at(&mut worker, now, frame(forward));
    let write = RequestBody::Write { format: 1, payload: command("b") };
    let own = submit(&mut worker, now, Time::NEVER, write);
    for (out, request) in [(forwarded, Some(request)), (own, None)] {
        let WriteOp::Append(entries) = &out.writes[0].op else { panic!("expected an append") };
        assert_eq!(entries[0].request, request);
    }
}

#[test]
fn a_request_after_its_deadline_or_the_stop_is_rejected() {
    let write = RequestBody::Write { format: 1, payload: command("a") };
    let (mut worker, now) = leader();
    let responses = results(submit(&mut worker, now, now, write.clone()));
    assert_eq!(responses, [Err(RequestError::Rejected(RejectReason::TimedOut))]);
    let error = HandshakeError::Removed { member: NODE.0 };
    receive_at(&mut worker, now, TransportEvent::Rejected { peer: PEER, by_peer: true, error });
    let responses = results(submit(&mut worker, now, Time::NEVER, write));
    assert_eq!(responses, [Err(RequestError::Rejected(RejectReason::Stopping))]);
}

/// The `TimeoutNow` message may still reach the target.
#[test]
fn a_leadership_transfer_that_times_out_is_unknown() {
    let (mut worker, now) = leader();
    let body = RequestBody::TransferLeadership(Some(PEER));
    let out = submit(&mut worker, now, Time::NEVER, body);
    let timeout_now = Message {
        from: NODE,
        to: PEER,
        term: Term(1),
        body: Body::TimeoutNow { recent: Default::default() },
    };
    assert_eq!(out.outgoing.frames, [(PEER, Frame::new(FrameBody::Raft(timeout_now)))]);
    let timed_out = now.after(Config::new(NODE, INCARNATION).election_timeout);
    let responses = results(run(&mut worker, timed_out, RaftInbox::default()));
    assert_eq!(responses, [Err(RequestError::Unknown(IndeterminateReason::TimedOut))]);
}

/// A leader records the id of each member's data directory in the membership. It must not change
/// the membership before it has committed an entry of its term.
#[test]
fn storage_ids_are_proposed_with_the_first_commit_of_a_term() {
    let (mut worker, now) = elected();
    let incarnation = Incarnation(1);
    let connected = TransportEvent::PeerConnected { peer: PEER, incarnation, storage_id: 22 };
    assert_eq!(receive_at(&mut worker, now, connected).writes, []);
    let accepted = message(PEER, Body::AppendAccepted { matched: Index(1) });
    assert_eq!(receive_at(&mut worker, now, accepted).writes.len(), 1);
    assert_eq!(worker.status().commit, Index(1));
    assert_eq!(worker.status().membership.members[&PEER].storage_id, Some(22));
}

#[test]
fn a_leader_that_stops_does_not_change_the_membership() {
    let (mut worker, now) = leader();
    let error = HandshakeError::Removed { member: NODE.0 };
    receive_at(&mut worker, now, TransportEvent::Rejected { peer: PEER, by_peer: true, error });
    let incarnation = Incarnation(1);
    let connected = TransportEvent::PeerConnected { peer: PEER, incarnation, storage_id: 22 };
    assert_eq!(receive_at(&mut worker, now, connected).writes, []);
}
