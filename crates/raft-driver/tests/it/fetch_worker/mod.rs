//! Tests of the fetch worker: reads of old entries, and snapshot transfers.

mod slow_receivers;

use std::sync::Arc;

use balsa_raft_core::{
    Delivery, Event, Incarnation, Index, LogId, Membership, NodeId, SnapshotMeta, Term, Time,
    TransferId,
};
use balsa_raft_driver::DriverLimits;
use balsa_raft_driver::fetch_worker::FetchWorker;
use balsa_raft_driver::queues::{FetchInbox, FetchItem, Output};
use balsa_raft_net::{
    Frame, FrameBody, SnapshotChunk, SnapshotHeader, SnapshotProgress, TransferStatus,
};
use balsa_raft_storage::{AcceptAll, Chunk, LogWrite, RawStateMachine, SnapshotStore};
use balsa_testkit::Random;
use balsa_testkit::journal::Journal;
use bytes::Bytes;

use crate::support::disks::{self, Disks};
use crate::support::entry;

const SENDER: NodeId = NodeId(1);
const RECEIVER: NodeId = NodeId(2);

fn bootstrap() -> SnapshotMeta {
    SnapshotMeta::bootstrap(Membership::from_voters([SENDER, RECEIVER]))
}

fn id(counter: u64) -> TransferId {
    TransferId { incarnation: Incarnation(1), counter }
}

/// The fetch worker of a node, with its inbox, its output and its stores.
struct Fixture {
    worker: FetchWorker,
    inbox: FetchInbox,
    out: Output<()>,
    machine: Journal,
    store: Arc<dyn SnapshotStore>,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        Fixture::on(&Disks::new(seed, bootstrap()))
    }

    fn on(disks: &Disks) -> Fixture {
        let mut stores = disks.open();
        let log: Vec<_> = (1..=20).map(|index| entry(1, index, "x")).collect();
        stores.log.write(&[LogWrite::Append(log)]).expect("write to store");
        let limits = DriverLimits {
            snapshot_chunk_bytes: 64,
            snapshot_window: 3,
            ..DriverLimits::default()
        };
        let worker = FetchWorker::new(
            stores.log.reader(),
            stores.snapshots.clone(),
            Arc::new(AcceptAll),
            limits,
        );
        Fixture {
            worker,
            inbox: FetchInbox::default(),
            out: Output::new(),
            machine: *stores.machine,
            store: stores.snapshots,
        }
    }

    fn run_worker(&mut self, now: Time) {
        self.worker.run(now, &mut self.inbox, &mut self.out).expect("run worker");
    }

    fn run_with(&mut self, now: Time, item: FetchItem) {
        self.inbox.items.push_back(item);
        self.run_worker(now);
    }

    /// Applies entries up to this one and takes a snapshot.
    fn take_snapshot(&mut self, last: u64) {
        let first = self.machine.applied().position.index.0 + 1;
        let entries: Vec<_> =
            (first..=last).map(|index| entry(1, index, &format!("text {index}"))).collect();
        self.machine.apply(&entries, &|_| true, &mut Vec::new()).expect("apply entries");
        disks::take_snapshot(&mut self.machine, self.store.as_ref());
    }

    /// The frames that the worker has sent, as items for the inbox of the receiver.
    fn frames(&mut self, from: NodeId) -> Vec<FetchItem> {
        let item = |(_, frame): (NodeId, Frame)| match frame.body {
            FrameBody::SnapshotHeader(header) => FetchItem::Header(from, *header),
            FrameBody::SnapshotChunk(chunk) => FetchItem::Chunk(from, chunk),
            FrameBody::SnapshotProgress(progress) => FetchItem::Progress(from, progress),
            FrameBody::Raft(_)
            | FrameBody::Forward { .. }
            | FrameBody::ForwardRejected { .. }
            | FrameBody::Health(_) => {
                panic!("the fetch worker sends snapshots only")
            }
        };
        self.out.outgoing.frames.drain(..).map(item).collect()
    }

    fn completion(&mut self) -> Option<Event> {
        (!self.out.completions.is_empty()).then(|| self.out.completions.remove(0))
    }
}

/// Delivers frames in both directions until the transfer ends. On average, one in `loss` frames is
/// lost; 0 means none.
fn transfer(sender: &mut Fixture, receiver: &mut Fixture, seed: u64, loss: u64) -> Option<Event> {
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut now = Time(0);
    for _ in 0..10_000 {
        let there = sender.frames(SENDER);
        let back = receiver.frames(RECEIVER);
        let is_quiet = there.is_empty() && back.is_empty();
        let mut arrives = || loss == 0 || !random.one_in(loss);
        receiver.inbox.items.extend(there.into_iter().filter(|_| arrives()));
        sender.inbox.items.extend(back.into_iter().filter(|_| arrives()));
        if is_quiet && !sender.worker.has_work(&sender.inbox, now) {
            now = sender.worker.next_wakeup();
        }
        while receiver.worker.has_work(&receiver.inbox, now) {
            receiver.run_worker(now);
        }
        while sender.worker.has_work(&sender.inbox, now) {
            sender.run_worker(now);
        }
        if let Some(event) = sender.completion() {
            return Some(event);
        }
    }
    None
}

#[test]
fn old_entries_are_read_and_missing_ones_reported() {
    let mut fixture = Fixture::new(1);
    // The worker returns `id` and `epoch` unchanged. The entries are for a peer, not for the state
    // machine of this node.
    let read = |first, last| FetchItem::Read {
        id: 3,
        epoch: 4,
        first: Index(first),
        last: Index(last),
        max_bytes: 1000,
        for_state: false,
    };
    fixture.run_with(Time(0), read(5, 7));
    let entries = (5..=7).map(|index| entry(1, index, "x")).collect();
    let expected = Event::Fetched { id: 3, epoch: 4, entries: Some(entries) };
    assert_eq!(fixture.completion(), Some(expected));
    fixture.run_with(Time(0), read(30, 31));
    assert_eq!(fixture.completion(), Some(Event::Fetched { id: 3, epoch: 4, entries: None }));
}

#[test]
fn a_snapshot_arrives_complete_although_frames_are_lost() {
    for (seed, loss) in [(1, 0), (2, 20), (3, 10), (4, 5)] {
        let mut sender = Fixture::new(1);
        let mut receiver = Fixture::new(2);
        sender.take_snapshot(20);
        let send = FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) };
        sender.run_with(Time(0), send);
        let end = transfer(&mut sender, &mut receiver, seed, loss);
        let delivered =
            Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Complete };
        assert_eq!(end, Some(delivered));
        let meta = sender.machine.applied();
        let received =
            Event::SnapshotReceived { from: SENDER, term: Term(3), id: id(1), meta: meta.clone() };
        assert_eq!(receiver.completion(), Some(received));
        let mut source =
            receiver.store.open_received(SENDER, id(1)).expect("open received snapshot");
        receiver.machine.install(source.as_mut()).expect("the snapshot is valid");
        assert_eq!(receiver.machine.texts(), sender.machine.texts());
    }
}

#[test]
fn a_missing_file_is_noticed_by_the_numbers_of_the_chunks() {
    let mut receiver = Fixture::new(2);
    let meta = SnapshotMeta { position: LogId::new(1, 20), ..bootstrap() };
    let chunk = |number, file, ends_snapshot| {
        let chunk = Chunk::new(file, 0, Bytes::from_static(b"x"), true, ends_snapshot);
        FetchItem::Chunk(SENDER, SnapshotChunk { id: id(1), number, chunk })
    };
    let header = SnapshotHeader { id: id(1), term: Term(3), meta: meta.clone(), bytes: 0 };
    receiver.run_with(Time(0), FetchItem::Header(SENDER, header));
    receiver.run_with(Time(0), chunk(0, "first", false));
    // The second file is missing. Each received file is complete, and the last chunk is marked
    // as the last.
    receiver.run_with(Time(0), chunk(2, "third", true));
    assert_eq!(receiver.completion(), None);
    receiver.run_with(Time(0), chunk(1, "second", false));
    receiver.run_with(Time(0), chunk(2, "third", true));
    let received = Event::SnapshotReceived { from: SENDER, term: Term(3), id: id(1), meta };
    assert_eq!(receiver.completion(), Some(received));
}

#[test]
fn at_most_one_window_of_chunks_is_in_flight() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let header = sender.frames(SENDER).remove(0);
    receiver.run_with(Time(0), header);
    let progress = receiver.frames(RECEIVER).remove(0);
    sender.run_with(Time(0), progress);
    while sender.worker.has_work(&sender.inbox, Time(0)) {
        sender.run_worker(Time(0));
    }
    assert_eq!(sender.frames(SENDER).len(), 3, "`snapshot_window` is 3");
}

/// Chunks of an older snapshot cannot be used for a newer one.
#[test]
fn a_new_snapshot_from_the_same_sender_starts_at_its_first_chunk() {
    let mut receiver = Fixture::new(2);
    let meta = SnapshotMeta { position: LogId::new(1, 20), ..bootstrap() };
    let header = |number| {
        let header = SnapshotHeader { id: id(number), term: Term(3), meta: meta.clone(), bytes: 0 };
        FetchItem::Header(SENDER, header)
    };
    let chunks = |item: Option<FetchItem>| match item {
        Some(FetchItem::Progress(_, progress)) => (progress.id, progress.chunks),
        other => panic!("no report: {other:?}"),
    };
    receiver.run_with(Time(0), header(1));
    let chunk = Chunk::new("first", 0, Bytes::from_static(b"x"), true, false);
    receiver
        .run_with(Time(0), FetchItem::Chunk(SENDER, SnapshotChunk { id: id(1), number: 0, chunk }));
    assert_eq!(chunks(receiver.frames(RECEIVER).pop()), (id(1), 1));
    receiver.run_with(Time(0), header(1));
    assert_eq!(chunks(receiver.frames(RECEIVER).pop()), (id(1), 1), "the same snapshot continues");
    receiver.run_with(Time(0), header(2));
    assert_eq!(chunks(receiver.frames(RECEIVER).pop()), (id(2), 0));
    receiver.run_with(Time(0), header(1));
    assert_eq!(chunks(receiver.frames(RECEIVER).pop()), (id(1), 0), "its chunks were dropped");
}

#[test]
fn a_snapshot_of_a_later_term_replaces_one_that_is_being_received() {
    let mut receiver = Fixture::new(2);
    let meta = SnapshotMeta { position: LogId::new(1, 20), ..bootstrap() };
    let mut response = |from, term| {
        let header = SnapshotHeader { id: id(1), term: Term(term), meta: meta.clone(), bytes: 0 };
        receiver.run_with(Time(0), FetchItem::Header(NodeId(from), header));
        match receiver.frames(RECEIVER).pop() {
            Some(FetchItem::Progress(_, report)) => report.progress,
            other => panic!("no report: {other:?}"),
        }
    };
    assert_eq!(response(3, 5), TransferStatus::Receiving);
    assert_eq!(response(4, 5), TransferStatus::Failed);
    assert_eq!(response(4, 6), TransferStatus::Receiving);
    assert_eq!(response(3, 5), TransferStatus::Failed);
}

#[test]
fn after_an_invalid_chunk_the_snapshot_starts_at_its_first_chunk() {
    let mut receiver = Fixture::new(2);
    let meta = SnapshotMeta { position: LogId::new(1, 20), ..bootstrap() };
    let mut report = |item| {
        receiver.run_with(Time(0), item);
        match receiver.frames(RECEIVER).pop() {
            Some(FetchItem::Progress(_, report)) => (report.chunks, report.progress),
            other => panic!("no report: {other:?}"),
        }
    };
    let header = SnapshotHeader { id: id(1), term: Term(3), meta, bytes: 0 };
    let chunk_item = |number, offset| {
        let chunk = Chunk::new("first", offset, Bytes::from_static(b"x"), false, false);
        FetchItem::Chunk(SENDER, SnapshotChunk { id: id(1), number, chunk })
    };
    assert_eq!(report(FetchItem::Header(SENDER, header.clone())), (0, TransferStatus::Receiving));
    assert_eq!(report(chunk_item(0, 0)), (1, TransferStatus::Receiving));
    assert_eq!(report(chunk_item(1, 7)), (0, TransferStatus::Failed), "the chunk leaves a gap");
    assert_eq!(report(FetchItem::Header(SENDER, header)), (0, TransferStatus::Receiving));
}

#[test]
fn a_chunk_that_arrives_twice_is_written_once() {
    let mut receiver = Fixture::new(2);
    let meta = SnapshotMeta { position: LogId::new(1, 20), ..bootstrap() };
    let header = SnapshotHeader { id: id(1), term: Term(3), meta, bytes: 0 };
    receiver.run_with(Time(0), FetchItem::Header(SENDER, header));
    receiver.frames(RECEIVER);
    for _ in 0..2 {
        let chunk = Chunk::new("first", 0, Bytes::from_static(b"x"), true, false);
        receiver.run_with(
            Time(0),
            FetchItem::Chunk(SENDER, SnapshotChunk { id: id(1), number: 0, chunk }),
        );
        match receiver.frames(RECEIVER).pop() {
            Some(FetchItem::Progress(_, report)) => {
                assert_eq!((report.chunks, report.progress), (1, TransferStatus::Receiving));
            }
            other => panic!("no report: {other:?}"),
        }
    }
}

#[test]
fn a_damaged_snapshot_is_reported_as_unreadable() {
    let disks = Disks::new(1, bootstrap());
    let mut sender = Fixture::on(&disks);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(20);
    disks.damage_snapshots();
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let end = transfer(&mut sender, &mut receiver, 1, 0);
    let unreadable =
        Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Unreadable };
    assert_eq!(end, Some(unreadable));
    assert_eq!(receiver.completion(), None);
}

/// The core requests a new transfer as soon as it receives a message from the peer. The worker
/// must not offer the snapshot each time.
#[test]
fn a_peer_that_rejects_snapshots_is_offered_them_less_and_less_often() {
    let mut sender = Fixture::new(1);
    sender.take_snapshot(20);
    // Requests a transfer, which the peer rejects. Returns whether the worker offered the snapshot
    // to the peer. There is a request every 100 ms.
    let mut request_transfer = |number: u64, item: Option<FetchItem>| {
        let now = Time(number * 100_000);
        item.into_iter().for_each(|item| sender.run_with(now, item));
        sender
            .run_with(now, FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(number) });
        let is_offered = !sender.frames(SENDER).is_empty();
        if is_offered {
            let id = id(number);
            let progress = TransferStatus::Failed;
            let rejection = SnapshotProgress { id, chunks: 0, progress };
            sender.run_with(now, FetchItem::Progress(RECEIVER, rejection));
        }
        let id = id(number);
        let delivery = Delivery::Failed;
        let failed = Event::SnapshotSent { to: RECEIVER, id, delivery };
        assert_eq!(sender.completion(), Some(failed));
        is_offered
    };
    let offered = (1..=300).filter(|number| request_transfer(*number, None)).count();
    assert!((5..=10).contains(&offered), "{offered} in 30 s");
    assert!(!request_transfer(301, None));
    let is_offered = request_transfer(302, Some(FetchItem::PeerLost(RECEIVER)));
    assert!(is_offered, "the peer may have restarted");
}

#[test]
fn without_a_snapshot_there_is_nothing_to_send() {
    let mut sender = Fixture::new(1);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let failed = Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Unreadable };
    assert_eq!(sender.completion(), Some(failed));
}

/// A former leader may have received a newer snapshot before it sends one for its old term.
#[test]
fn a_snapshot_of_a_later_term_is_not_sent_in_an_earlier_term() {
    let mut sender = Fixture::new(1);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(0), id: id(1) });
    assert!(sender.frames(SENDER).is_empty());
    let failed = Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Failed };
    assert_eq!(sender.completion(), Some(failed));
}

#[test]
fn a_received_snapshot_is_kept_until_it_is_discarded() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    assert!(transfer(&mut sender, &mut receiver, 1, 0).is_some());

    let response = |receiver: &mut Fixture, number| {
        let header = SnapshotHeader { id: id(number), term: Term(3), meta: bootstrap(), bytes: 0 };
        receiver.run_with(Time(0), FetchItem::Header(SENDER, header));
        match receiver.frames(RECEIVER).pop() {
            Some(FetchItem::Progress(_, report)) => report.progress,
            other => panic!("no report: {other:?}"),
        }
    };
    assert_eq!(response(&mut receiver, 2), TransferStatus::Failed);
    assert_eq!(response(&mut receiver, 1), TransferStatus::Complete);
    assert!(receiver.store.open_received(SENDER, id(1)).is_ok(), "the first one is still there");

    receiver.run_with(Time(0), FetchItem::Discard { from: SENDER, id: id(2) });
    assert_eq!(
        response(&mut receiver, 2),
        TransferStatus::Failed,
        "the discarded snapshot was another one"
    );
    receiver.run_with(Time(0), FetchItem::Discard { from: SENDER, id: id(1) });
    assert!(receiver.store.open_received(SENDER, id(1)).is_err());
    assert_eq!(response(&mut receiver, 2), TransferStatus::Receiving);
}
