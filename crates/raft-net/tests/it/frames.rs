//! Random valid frames of every kind.

use std::time::Duration;

use balsa_raft_core::{
    Body, Entry, EntryKind, Incarnation, Index, LeaveMode, LogId, Member, Membership, Message,
    NodeId, RecentTransfers, RequestId, Round, SnapshotMeta, StateStatus, Term, TransferId,
};
use balsa_raft_net::codec::MAX_NUMBER;
use balsa_raft_net::{
    DiskPressure, ForwardRejection, Frame, FrameBody, SnapshotChunk, SnapshotHeader,
    SnapshotProgress, TransferStatus,
};
use balsa_raft_storage::Chunk;
use bytes::Bytes;
use proptest::prelude::*;

/// Any valid frame.
pub(crate) fn any_frame() -> impl Strategy<Value = Frame> {
    let body = prop_oneof![
        10 => message().prop_map(FrameBody::Raft),
        1 => (any::<u64>(), request_id(), any::<u8>(), payload())
            .prop_map(|(term, request, format, payload)| {
                FrameBody::Forward { term: Term(term), request, format, payload }
            }),
        1 => (request_id(), forward_rejection())
            .prop_map(|(request, reason)| FrameBody::ForwardRejected { request, reason }),
        1 => snapshot_header().prop_map(Box::new).prop_map(FrameBody::SnapshotHeader),
        1 => (transfer(), number(), chunk()).prop_map(|(id, number, chunk)| {
            FrameBody::SnapshotChunk(SnapshotChunk { id, number, chunk })
        }),
        1 => (transfer(), number(), progress()).prop_map(|(id, chunks, progress)| {
            FrameBody::SnapshotProgress(SnapshotProgress { id, chunks, progress })
        }),
        1 => health_report().prop_map(FrameBody::Health),
    ];
    let trace = any::<(u64, u128, u64)>().prop_map(|(index, trace_id, span_id)| {
        let context = balsa_raft_net::TraceContext { trace_id, span_id };
        balsa_raft_net::TracedWrite { index: Index(index), context }
    });
    let traces = proptest::collection::vec(trace, 0..3);
    let leader = any::<(u64, u64)>().prop_map(|(term, process)| balsa_raft_net::TermLeader {
        term: balsa_raft_core::Term(term),
        process: balsa_raft_core::Incarnation(process),
    });
    let leaders = proptest::collection::vec(leader, 0..3);
    (any::<u64>(), body, traces, leaders).prop_map(|(group, body, traces, leaders)| Frame {
        group,
        body,
        traces,
        leaders,
    })
}

fn health_report() -> impl Strategy<Value = balsa_raft_net::HealthReport> {
    let time = || any::<u64>().prop_map(Duration::from_micros);
    let delay = || proptest::option::of(time());
    let voters = proptest::collection::vec(any::<u64>().prop_map(NodeId), 1..4);
    let disk_pressure = voters.prop_map(|voters| DiskPressure { voters });

    let space = (any::<bool>(), any::<Option<u64>>(), proptest::option::of(disk_pressure));
    (space, delay(), delay(), any::<u32>(), time(), time(), delay()).prop_map(
        |(
            (is_low_on_disk, spare_bytes, disk_pressure),
            sync_delay,
            quorum_delay,
            reached_voters,
            pending_sync,
            sent_at,
            echo,
        )| {
            balsa_raft_net::HealthReport {
                common_version: reached_voters % 5,
                is_damaged: reached_voters % 2 == 1,
                is_state_damaged: reached_voters % 6 == 0,
                is_repairing: reached_voters % 3 == 1,
                is_stalled: reached_voters % 5 == 1,
                is_low_on_disk,
                spare_bytes,
                disk_pressure,
                sync_delay,
                quorum_delay,
                reached_voters,
                pending_sync,
                sent_at,
                echo,
                peer_urls: vec![format!("http://n{reached_voters}:2380")],
                heard: vec![(NodeId(3), Incarnation(reached_voters.into()))],
            }
        },
    )
}

/// Chunk number 3 of a snapshot, of a file of this name.
pub(crate) fn chunk_frame(file: &str) -> Frame {
    let id = TransferId { incarnation: Incarnation(9), counter: 1 };
    let chunk = Chunk::new(file, 4096, Bytes::from_static(b"content"), true, false);
    Frame::new(FrameBody::SnapshotChunk(SnapshotChunk { id, number: 3, chunk }))
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..10u64, 0..=MAX_NUMBER, Just(MAX_NUMBER)]
}

fn index() -> impl Strategy<Value = Index> {
    number().prop_map(Index)
}

fn term() -> impl Strategy<Value = Term> {
    number().prop_map(Term)
}

fn round() -> impl Strategy<Value = Round> {
    number().prop_map(Round)
}

fn node() -> impl Strategy<Value = NodeId> {
    prop_oneof![1..8u64, 1..=u64::MAX].prop_map(NodeId)
}

fn position() -> impl Strategy<Value = LogId> {
    (term(), index()).prop_map(|(term, index)| LogId { term, index })
}

fn payload() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..60).prop_map(Bytes::from)
}

fn transfer() -> impl Strategy<Value = TransferId> {
    (any::<u64>(), number()).prop_map(|(incarnation, counter)| TransferId {
        incarnation: Incarnation(incarnation),
        counter,
    })
}

fn request_id() -> impl Strategy<Value = RequestId> {
    (node(), any::<u64>(), number()).prop_map(|(node, incarnation, counter)| RequestId {
        node,
        incarnation: Incarnation(incarnation),
        counter,
    })
}

fn forward_rejection() -> impl Strategy<Value = ForwardRejection> {
    prop::sample::select(vec![
        ForwardRejection::NotLeader,
        ForwardRejection::LeadershipLost,
        ForwardRejection::Transferring,
        ForwardRejection::Overloaded,
        ForwardRejection::UnknownFormat,
    ])
}

fn progress() -> impl Strategy<Value = TransferStatus> {
    prop::sample::select(vec![
        TransferStatus::Receiving,
        TransferStatus::Complete,
        TransferStatus::Failed,
    ])
}

fn chunk() -> impl Strategy<Value = Chunk> {
    ("[a-z0-9.-]{1,20}", number(), payload(), any::<bool>(), any::<bool>())
        .prop_filter("a plain name", |(file, ..)| file != "." && file != "..")
        .prop_map(|(file, offset, bytes, ends_file, ends_snapshot)| {
            Chunk::new(&file, offset, bytes, ends_file, ends_snapshot)
        })
}

fn membership() -> impl Strategy<Value = Membership> {
    let member = (any::<bool>(), prop::option::of(any::<u64>()), payload());
    (prop::collection::btree_map(1..20u64, member, 1..6), 20..30u64, any::<bool>()).prop_map(
        |(members, removed, explicit)| {
            let mut membership = Membership::default();
            for (place, (id, (votes, storage_id, context))) in members.into_iter().enumerate() {
                let id = NodeId(id);
                membership.members.insert(id, Member { storage_id, context });
                if votes || place == 0 {
                    membership.voters.insert(id);
                } else {
                    membership.outgoing.insert(id);
                }
            }
            // No member has this id, since members have ids below 20.
            membership.removed.insert(NodeId(removed));
            membership.leave = if explicit { LeaveMode::Explicit } else { LeaveMode::Auto };
            membership
        },
    )
}

fn snapshot_header() -> impl Strategy<Value = SnapshotHeader> {
    (transfer(), term(), position(), membership(), any::<u64>()).prop_map(
        |(id, term, mut position, membership, bytes)| {
            position.term = position.term.min(term);
            SnapshotHeader { id, term, meta: SnapshotMeta { position, membership }, bytes }
        },
    )
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        1 => append(),
        3 => (node(), node(), term(), body())
            .prop_map(|(from, to, term, body)| Message { from, to, term, body }),
    ]
}

/// An append with consecutive entries, whose terms increase up to the sender's.
fn append() -> impl Strategy<Value = Message> {
    let content = prop_oneof![
        // The kinds are: no content, a command, and an unknown kind.
        4 => (prop::sample::select(vec![0u8, 1, 77]), any::<u8>(), payload()),
        1 => membership().prop_map(|membership| {
            (EntryKind::MEMBERSHIP.0, Membership::FORMAT, membership.encode())
        }),
    ];
    let entries = prop::collection::vec((0..3u64, content, prop::option::of(request_id())), 0..6);
    (node(), node(), 0..1000u64, 0..1000u64, entries, 0..3u64, index()).prop_map(
        |(from, to, prev_term, prev_index, contents, ahead, commit)| {
            let prev = LogId::new(prev_term, prev_index);
            let mut last = prev;
            let mut entries = Vec::new();
            for (rise, (kind, format, payload), request) in contents {
                last = LogId::new(last.term.0 + rise, last.index.0 + 1);
                let term = last.term;
                let index = last.index;
                let kind = EntryKind(kind);
                entries.push(Entry { term, index, kind, format, payload, request });
            }
            let term = Term(last.term.0 + ahead);
            Message { from, to, term, body: Body::Append { prev, entries, commit } }
        },
    )
}

fn state_status() -> impl Strategy<Value = StateStatus> {
    prop::sample::select(vec![
        StateStatus::Healthy,
        StateStatus::SnapshotUnreadable,
        StateStatus::StateHangs,
        StateStatus::AwaitsSnapshot,
    ])
}

fn body() -> impl Strategy<Value = Body> {
    prop_oneof![
        index().prop_map(|matched| Body::AppendAccepted { matched }),
        (index(), position()).prop_map(|(prev, hint)| Body::AppendRejected { prev, hint }),
        (round(), index(), prop::option::of(index())).prop_map(|(round, commit, keep_log_from)| {
            Body::Heartbeat { round, commit, keep_log_from }
        }),
        (round(), index(), state_status(), index(), any::<u64>().prop_map(Duration::from_micros))
            .prop_map(|(round, verified, state_status, applied, write_time)| {
                let mark =
                    balsa_raft_core::HistoryMark { index: verified, leader: Incarnation(round.0) };
                let history = (applied.0 % 2 == 0).then_some(mark);
                let needs_snapshot =
                    (state_status == StateStatus::AwaitsSnapshot).then_some(verified);
                Body::HeartbeatAck {
                    round,
                    verified,
                    state_status,
                    applied,
                    write_time,
                    history,
                    needs_snapshot,
                }
            }),
        (any::<u64>(), index()).prop_map(|(number, sent)| Body::Ping {
            number,
            sent,
            is_padded: false
        }),
        any::<u64>().prop_map(|number| Body::Pong { number, is_padded: false }),
        (term(), position()).prop_map(|(next, last)| Body::PreVote { next, last }),
        (term(), any::<bool>()).prop_map(|(next, granted)| Body::PreVoteReply { next, granted }),
        (position(), any::<bool>()).prop_map(|(last, transfer)| Body::Vote { last, transfer }),
        any::<bool>().prop_map(|granted| Body::VoteReply { granted }),
        Just(Body::HigherTerm),
        any::<[u32; 4]>().prop_map(|[links, storage, space, preferences]| {
            Body::TimeoutNow { recent: RecentTransfers { links, storage, space, preferences } }
        }),
        request_id().prop_map(|id| Body::ReadIndex { id }),
        (request_id(), prop::option::of(index()))
            .prop_map(|(id, index)| Body::ReadIndexReply { id, index }),
        (transfer(), index()).prop_map(|(id, matched)| Body::SnapshotAck { id, matched }),
    ]
}
