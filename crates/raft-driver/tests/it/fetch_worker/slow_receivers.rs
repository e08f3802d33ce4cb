//! Tests of snapshot transfers to slow or silent receivers, and over broken connections.
//!
//! A transfer begins with a header. If the receiver is silent for a while, the sender resends the
//! header to poll how many chunks have arrived.
//!
//! The shared code is in `mod.rs`. A `Fixture` is the fetch worker of a node, with its stores.

use super::*;

#[test]
fn the_transfer_to_a_silent_receiver_fails_after_some_attempts() {
    let mut sender = Fixture::new(1);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let limits = DriverLimits::default();
    // The sender repeats the header `snapshot_stalls` times.
    for _ in 0..=limits.snapshot_stalls {
        assert!(matches!(sender.frames(SENDER)[..], [FetchItem::Header(..)]));
        assert_eq!(sender.completion(), None);
        let now = sender.worker.next_wakeup();
        assert!(sender.worker.has_work(&sender.inbox, now));
        sender.run_worker(now);
    }
    let failed = Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Failed };
    assert_eq!(sender.completion(), Some(failed));
    assert_eq!(sender.worker.next_wakeup(), Time::NEVER);
}

/// The sender polls the receiver, which responds and receives `chunks` more. Returns the receiver's
/// last report, or `PeerLost` if it sent none.
fn continue_transfer(
    sender: &mut Fixture,
    receiver: &mut Fixture,
    now: Time,
    chunks: usize,
) -> FetchItem {
    receiver.inbox.items.extend(sender.frames(SENDER));
    receiver.run_worker(now);
    let report = receiver.frames(RECEIVER).pop().expect("receiver sent a report");
    sender.run_with(now, report);
    while sender.worker.has_work(&sender.inbox, now) {
        sender.run_worker(now);
    }
    receiver.inbox.items.extend(sender.frames(SENDER).into_iter().take(chunks));
    while receiver.worker.has_work(&receiver.inbox, now) {
        receiver.run_worker(now);
    }
    receiver.frames(RECEIVER).pop().unwrap_or(FetchItem::PeerLost(RECEIVER))
}

#[test]
fn the_transfer_to_a_receiver_that_takes_one_chunk_at_a_time_continues() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(100);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let limits = DriverLimits::default();
    let mut now = Time(0);
    for chunks in 1..=2 * u64::from(limits.snapshot_stalls) {
        let report = continue_transfer(&mut sender, &mut receiver, now, 1);
        let FetchItem::Progress(_, progress) = report else { panic!("no report: {report:?}") };
        assert_eq!(progress.chunks, chunks);
        // A progress report postpones the sender's next poll. A second report with the same number
        // of chunks does not.
        let reported_at = now.after(limits.snapshot_stall / 4);
        let repeated_at = reported_at.after(limits.snapshot_stall / 2);
        sender.run_with(reported_at, FetchItem::Progress(RECEIVER, progress));
        sender.run_with(repeated_at, FetchItem::Progress(RECEIVER, progress));
        sender.frames(SENDER);
        now = sender.worker.next_wakeup();
        assert_eq!(now, reported_at.after(limits.snapshot_stall));
        sender.run_worker(now);
        assert_eq!(sender.completion(), None);
    }
}

#[test]
fn a_transfer_fails_if_the_receiver_responds_but_makes_no_progress() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let mut now = Time(0);
    for _ in 0..=DriverLimits::default().snapshot_stalls {
        assert_eq!(sender.completion(), None);
        continue_transfer(&mut sender, &mut receiver, now, 0);
        now = sender.worker.next_wakeup();
        sender.run_worker(now);
    }
    let failed = Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Failed };
    assert_eq!(sender.completion(), Some(failed));
}

/// On a slow connection, a chunk takes longer than the poll interval. If the sender then resent the
/// chunks in flight, they would delay all later frames, and the transfer would fail.
#[test]
fn chunks_in_flight_on_a_slow_connection_are_not_repeated() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(100);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    receiver.inbox.items.extend(sender.frames(SENDER));
    receiver.run_worker(Time(0));
    sender.inbox.items.extend(receiver.frames(RECEIVER));
    let numbers = |frames: Vec<FetchItem>| -> Vec<u64> {
        let number = |frame| match frame {
            FetchItem::Chunk(_, chunk) => Some(chunk.number),
            _ => None,
        };
        frames.into_iter().filter_map(number).collect()
    };
    let mut now = Time(0);
    for chunks in 0..5 {
        while sender.worker.has_work(&sender.inbox, now) {
            sender.run_worker(now);
        }
        let expected: Vec<u64> = if chunks == 0 { vec![0, 1, 2] } else { vec![chunks + 2] };
        assert_eq!(numbers(sender.frames(SENDER)), expected);
        now = sender.worker.next_wakeup();
        sender.run_worker(now);
        assert!(
            matches!(sender.frames(SENDER)[..], [FetchItem::Header(..)]),
            "the sender asks for a report"
        );
        let progress = TransferStatus::Receiving;
        let report = SnapshotProgress { id: id(1), chunks: chunks + 1, progress };
        sender.inbox.items.push_back(FetchItem::Progress(RECEIVER, report));
    }
}

/// After a long interruption, the transfer continues with the first chunk that the receiver
/// lacks.
#[test]
fn an_interrupted_transfer_continues_after_the_received_chunks() {
    let mut sender = Fixture::new(1);
    let mut receiver = Fixture::new(2);
    sender.take_snapshot(20);
    sender.run_with(Time(0), FetchItem::SendSnapshot { to: RECEIVER, term: Term(3), id: id(1) });
    let mut now = Time(0);
    let mut received = 0;
    while received < 4 {
        receiver.inbox.items.extend(sender.frames(SENDER));
        while receiver.worker.has_work(&receiver.inbox, now) {
            receiver.run_worker(now);
        }
        for report in receiver.frames(RECEIVER) {
            if let FetchItem::Progress(_, progress) = &report {
                received = received.max(progress.chunks);
            }
            sender.inbox.items.push_back(report);
        }
        while sender.worker.has_work(&sender.inbox, now) {
            sender.run_worker(now);
        }
    }

    // All frames in flight are lost, as are the sender's next polls. If the receiver were merely
    // silent, the transfer would fail after fewer polls.
    let limits = DriverLimits::default();
    let mut questions = 0;
    while questions <= 2 * limits.snapshot_stalls {
        sender.frames(SENDER);
        sender.run_with(now, FetchItem::PeerLost(RECEIVER));
        sender.run_with(now, FetchItem::PeerLost(RECEIVER));
        assert!(sender.frames(SENDER).is_empty(), "the next poll is delayed");
        now = sender.worker.next_wakeup();
        sender.run_worker(now);
        assert!(matches!(sender.frames(SENDER)[..], [FetchItem::Header(..)]));
        assert_eq!(sender.completion(), None);
        questions += 1;
    }

    // The last poll reaches the receiver.
    let header =
        SnapshotHeader { id: id(1), term: Term(3), meta: sender.machine.applied(), bytes: 0 };
    receiver.run_with(now, FetchItem::Header(SENDER, header));
    let report = receiver.frames(RECEIVER).pop().expect("receiver sent a report");
    sender.inbox.items.push_back(report);
    while sender.worker.has_work(&sender.inbox, now) {
        sender.run_worker(now);
    }
    let again = sender.frames(SENDER);
    let [FetchItem::Chunk(_, first), ..] = &again[..] else {
        panic!("expected a chunk: {again:?}")
    };
    assert_eq!(first.number, received, "what the receiver has is not sent again");
    receiver.inbox.items.extend(again);
    while receiver.worker.has_work(&receiver.inbox, now) {
        receiver.run_worker(now);
    }
    sender.inbox.items.extend(receiver.frames(RECEIVER));
    while sender.worker.has_work(&sender.inbox, now) {
        sender.run_worker(now);
    }
    let end = sender.completion().or_else(|| transfer(&mut sender, &mut receiver, 1, 0));
    assert_eq!(
        end,
        Some(Event::SnapshotSent { to: RECEIVER, id: id(1), delivery: Delivery::Complete })
    );
    let mut source = receiver.store.open_received(SENDER, id(1)).expect("open received snapshot");
    receiver.machine.install(source.as_mut()).expect("the snapshot is valid");
    assert_eq!(receiver.machine.texts(), sender.machine.texts());
}
