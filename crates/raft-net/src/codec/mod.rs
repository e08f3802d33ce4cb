//! Encodes and decodes frames, as protobuf messages of the package `balsa.raft.v1`.
//!
//! Decoding protects the node from invalid input, and never panics. It verifies the checksum, then
//! checks that the frame is consistent: entries are consecutive, numbers cannot overflow,
//! memberships are valid, and chunks match their checksums. The core checks whether a frame fits
//! the current state.

#[cfg_attr(not(feature = "grpc"), expect(dead_code, reason = "a service alone only responds"))]
pub(crate) mod calls;

use std::time::Duration;

use balsa_proto::balsa::raft::v1 as wire;
use balsa_proto::checksummed::{CHECKSUM_BYTES, ChecksumError, StreamChecksum};
use balsa_raft_core::{
    Body, Entry, EntryKind, HistoryMark, Incarnation, Index, LogId, Membership,
    MembershipDecodeError, Message, NodeId, RecentTransfers, RequestId, Round, SnapshotMeta,
    StateStatus, Term, TransferId,
};
use balsa_raft_storage::{Chunk, MAX_ENTRY_BYTES, is_file_name};
use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;

use crate::frame::{
    ForwardRejection, Frame, FrameBody, SnapshotChunk, SnapshotHeader, SnapshotProgress,
    TermLeader, TraceContext, TracedWrite, TransferStatus,
};

pub use balsa_proto::append::MAX_ENTRIES;
pub use balsa_raft_storage::MAX_FILE_NAME_BYTES;

/// The largest frame that is decoded, in bytes.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
/// How many bytes of commands are guaranteed to fit in one frame. The rest of the frame is left for
/// its other fields.
pub const MAX_CONTENT_BYTES: usize = MAX_FRAME_BYTES / 2;
const _: () = assert!(MAX_FRAME_BYTES <= MAX_ENTRY_BYTES, "a follower can store any entry");
/// The maximum size of a chunk of a snapshot, in bytes.
pub const MAX_CHUNK_BYTES: usize = MAX_CONTENT_BYTES / 8;
/// The maximum term, index, round or counter. No cluster reaches it. A higher number is invalid,
/// since further counting could overflow.
pub const MAX_NUMBER: u64 = i64::MAX as u64;

/// The size of an encoded [`TracedWrite`], in bytes.
const TRACE_BYTES: usize = 32;
/// The size of an encoded [`TermLeader`], in bytes.
const LEADER_BYTES: usize = 16;

/// Encodes a frame with a checksum, for transports that send single frames. The gRPC transport has
/// its own checksum for each message.
pub fn encode(frame: &Frame) -> Bytes {
    let frame = frame_to_wire(frame);
    let mut bytes = Vec::with_capacity(CHECKSUM_BYTES + frame.encoded_len());
    bytes.resize(CHECKSUM_BYTES, 0);
    frame.encode(&mut bytes).expect("a vector has room for any frame");
    let checksum = StreamChecksum::default().next(&bytes[CHECKSUM_BYTES..]);
    bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    bytes.into()
}

/// The length of the result of [`encode`].
pub fn encoded_len(frame: &Frame) -> usize {
    CHECKSUM_BYTES + frame_to_wire(frame).encoded_len()
}

/// Decodes a frame.
///
/// # Errors
///
/// [`DecodeError::Damaged`] if the checksum is wrong, and another [`DecodeError`] if the bytes are
/// not a valid frame.
pub fn decode(bytes: &[u8]) -> Result<Frame, DecodeError> {
    if bytes.len() > MAX_FRAME_BYTES {
        return Err(DecodeError::TooLarge {
            what: "the frame's bytes",
            size: bytes.len() as u64,
            limit: MAX_FRAME_BYTES as u64,
        });
    }
    let bytes = StreamChecksum::default().open(bytes)?;
    let frame = wire::Frame::decode(bytes).map_err(DecodeError::Malformed)?;
    frame_from_wire(frame)
}

/// Why a frame cannot be decoded. The connection on which it arrived must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The checksum is wrong.
    #[error(transparent)]
    Damaged(#[from] ChecksumError),
    /// The bytes are not a message of `balsa.raft.v1`.
    #[error("not a valid peer message: {0}")]
    Malformed(prost::DecodeError),
    /// A required field is missing. A message of an unknown kind also causes this error, because
    /// protobuf decodes it as a missing field.
    #[error("{0} is missing, or of an unknown kind")]
    Missing(&'static str),
    /// A size exceeds its limit.
    #[error("{what} ({size}) exceed the limit of {limit}")]
    TooLarge {
        /// What was measured.
        what: &'static str,
        /// Its size.
        size: u64,
        /// The limit.
        limit: u64,
    },
    /// A number is out of its range.
    #[error("{what} cannot be {value}")]
    OutOfRange {
        /// The name of the number.
        what: &'static str,
        /// The number.
        value: u64,
    },
    /// An entry does not follow the one before it.
    #[error("entries are not consecutive: expected index {expected}, found {found}")]
    NotConsecutive {
        /// The expected index.
        expected: Index,
        /// The index that was found.
        found: Index,
    },
    /// An entry's term is lower than the term of the preceding entry, or higher than the sender's
    /// term.
    #[error(
        "the term of entry {entry} is not between its predecessor's, {low}, and the sender's, {high}"
    )]
    WrongTerm {
        /// The entry.
        entry: LogId,
        /// The predecessor's term.
        low: Term,
        /// The sender's term.
        high: Term,
    },
    /// A membership cannot be read.
    #[error("cannot decode the membership at {at}: {why}")]
    BadMembership {
        /// The position of the entry or snapshot that contains the membership.
        at: LogId,
        /// What is wrong.
        why: MembershipDecodeError,
    },
    /// A file name in a snapshot is empty, too long, or has invalid characters.
    #[error("{0:?} is not a valid file name in a snapshot")]
    BadFileName(String),
    /// The checksum of a chunk is wrong.
    #[error(
        "chunk {number} ({file} at byte {offset}) has checksum {found:08x}, not {expected:08x}"
    )]
    WrongChecksum {
        /// The chunk's number.
        number: u64,
        /// Its file.
        file: String,
        /// Its offset in the file.
        offset: u64,
        /// The checksum in the chunk.
        expected: u32,
        /// The checksum that was computed from the chunk's content.
        found: u32,
    },
}

/// Converts a frame to the generated type. Payloads are shared, not copied.
pub(crate) fn frame_to_wire(frame: &Frame) -> wire::Frame {
    use wire::frame::Body as Wire;
    let body = match &frame.body {
        FrameBody::Raft(message) => Wire::Raft(message_to_wire(message)),
        FrameBody::Forward { term, request, format, payload } => Wire::Forward(wire::Forward {
            term: term.0,
            request: Some(request_id_to_wire(*request)),
            format: u32::from(*format),
            payload: payload.clone(),
        }),
        FrameBody::ForwardRejected { request, reason } => {
            Wire::ForwardRejected(wire::ForwardRejected {
                request: Some(request_id_to_wire(*request)),
                reason: wire::forward_rejected::Rejection::from(*reason).into(),
            })
        }
        FrameBody::SnapshotHeader(header) => Wire::SnapshotHeader(snapshot_header_to_wire(header)),
        FrameBody::SnapshotChunk(chunk) => Wire::SnapshotChunk(snapshot_chunk_to_wire(chunk)),
        FrameBody::SnapshotProgress(progress) => {
            Wire::SnapshotProgress(snapshot_progress_to_wire(progress))
        }
        FrameBody::Health(report) => Wire::Health(report.to_wire()),
    };

    wire::Frame {
        group: frame.group,
        body: Some(body),
        traces: traces_to_wire(&frame.traces),
        leaders: leaders_to_wire(&frame.leaders),
    }
}

fn leaders_to_wire(leaders: &[TermLeader]) -> Bytes {
    if leaders.is_empty() {
        return Bytes::new();
    }
    let mut bytes = Vec::with_capacity(leaders.len() * LEADER_BYTES);
    for TermLeader { term, process } in leaders {
        bytes.put_u64(term.0);
        bytes.put_u64(process.0);
    }
    bytes.into()
}

fn traces_to_wire(traces: &[TracedWrite]) -> Bytes {
    if traces.is_empty() {
        return Bytes::new();
    }
    let mut bytes = Vec::with_capacity(traces.len() * TRACE_BYTES);
    for TracedWrite { index, context } in traces {
        bytes.put_u64(index.0);
        bytes.put_u128(context.trace_id);
        bytes.put_u64(context.span_id);
    }
    bytes.into()
}

fn message_to_wire(message: &Message) -> wire::RaftMessage {
    use wire::raft_message::Body as Wire;

    let body = match &message.body {
        Body::Append { prev, entries, commit } => Wire::Append(wire::Append {
            prev: Some(log_id_to_wire(*prev)),
            entries: entries.iter().map(entry_to_wire).collect(),
            commit: commit.0,
        }),
        Body::AppendAccepted { matched } => {
            Wire::AppendAccepted(wire::AppendAccepted { matched: matched.0 })
        }
        Body::AppendRejected { prev, hint } => Wire::AppendRejected(wire::AppendRejected {
            prev: prev.0,
            hint: Some(log_id_to_wire(*hint)),
        }),
        Body::Heartbeat { round, commit, keep_log_from } => Wire::Heartbeat(wire::Heartbeat {
            round: round.0,
            commit: commit.0,
            keep_log_from: keep_log_from.map(|index| index.0),
        }),
        Body::HeartbeatAck {
            round,
            verified,
            state_status,
            applied,
            write_time,
            history,
            needs_snapshot,
        } => Wire::HeartbeatAck(wire::HeartbeatAck {
            round: round.0,
            verified: verified.0,
            state_status: state_status_to_wire(*state_status).into(),
            applied: applied.0,
            write_time_us: micros(*write_time),
            history: history.map(mark_to_wire),
            needs_snapshot: needs_snapshot.map(|index| index.0),
        }),
        Body::PreVote { next, last } => {
            Wire::PreVote(wire::PreVote { next: next.0, last: Some(log_id_to_wire(*last)) })
        }
        Body::PreVoteReply { next, granted } => {
            Wire::PreVoteReply(wire::PreVoteReply { next: next.0, granted: *granted })
        }
        Body::Vote { last, transfer } => {
            Wire::Vote(wire::Vote { last: Some(log_id_to_wire(*last)), transfer: *transfer })
        }
        Body::VoteReply { granted } => Wire::VoteReply(wire::VoteReply { granted: *granted }),
        Body::HigherTerm => Wire::HigherTerm(wire::HigherTerm {}),
        Body::TimeoutNow { recent } => {
            let RecentTransfers { links, storage, space, preferences } = *recent;
            Wire::TimeoutNow(wire::TimeoutNow { links, storage, space, preferences })
        }
        Body::Ping { number, sent, is_padded } => {
            Wire::Ping(wire::Ping { number: *number, sent: sent.0, padding: padding(*is_padded) })
        }
        Body::Pong { number, is_padded } => {
            Wire::Pong(wire::Pong { number: *number, padding: padding(*is_padded) })
        }
        Body::ReadIndex { id } => {
            Wire::ReadIndex(wire::ReadIndex { id: Some(request_id_to_wire(*id)) })
        }
        Body::ReadIndexReply { id, index } => Wire::ReadIndexReply(wire::ReadIndexReply {
            id: Some(request_id_to_wire(*id)),
            index: index.map(|index| index.0),
        }),
        Body::SnapshotAck { id, matched } => Wire::SnapshotAck(wire::SnapshotAck {
            id: Some(transfer_to_wire(*id)),
            matched: matched.0,
        }),
    };

    wire::RaftMessage {
        from: message.from.0,
        to: message.to.0,
        term: message.term.0,
        body: Some(body),
    }
}

/// The padding of a ping or its response: enough bytes to fill an Ethernet jumbo frame if
/// `is_padded`, and otherwise empty.
fn padding(is_padded: bool) -> Bytes {
    Bytes::from_static(if is_padded { &[0; 9000] } else { &[] })
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn state_status_to_wire(state_status: StateStatus) -> wire::heartbeat_ack::StateStatus {
    use wire::heartbeat_ack::StateStatus as Wire;
    match state_status {
        StateStatus::Healthy => Wire::Unspecified,
        StateStatus::SnapshotUnreadable => Wire::SnapshotUnreadable,
        StateStatus::StateHangs => Wire::StateHangs,
        StateStatus::AwaitsSnapshot => Wire::AwaitsSnapshot,
    }
}

fn entry_to_wire(entry: &Entry) -> wire::Entry {
    wire::Entry {
        term: entry.term.0,
        index: entry.index.0,
        kind: u32::from(entry.kind.0),
        format: u32::from(entry.format),
        payload: entry.payload.clone(),
        request: entry.request.map(request_id_to_wire),
    }
}

fn mark_to_wire(mark: HistoryMark) -> wire::HistoryMark {
    wire::HistoryMark { index: mark.index.0, leader: mark.leader.0 }
}

fn mark_from_wire(mark: wire::HistoryMark) -> HistoryMark {
    HistoryMark { index: Index(mark.index), leader: Incarnation(mark.leader) }
}

fn log_id_to_wire(position: LogId) -> wire::LogId {
    wire::LogId { term: position.term.0, index: position.index.0 }
}

fn transfer_to_wire(id: TransferId) -> wire::TransferId {
    wire::TransferId { incarnation: id.incarnation.0, counter: id.counter }
}

fn request_id_to_wire(id: RequestId) -> wire::RequestId {
    wire::RequestId { node: id.node.0, incarnation: id.incarnation.0, counter: id.counter }
}

fn snapshot_header_to_wire(header: &SnapshotHeader) -> wire::SnapshotHeader {
    wire::SnapshotHeader {
        id: Some(transfer_to_wire(header.id)),
        term: header.term.0,
        position: Some(log_id_to_wire(header.meta.position)),
        membership_format: u32::from(Membership::FORMAT),
        membership: header.meta.membership.encode(),
        bytes: header.bytes,
    }
}

fn snapshot_chunk_to_wire(chunk: &SnapshotChunk) -> wire::SnapshotChunk {
    wire::SnapshotChunk {
        id: Some(transfer_to_wire(chunk.id)),
        number: chunk.number,
        file: chunk.chunk.file.clone(),
        offset: chunk.chunk.offset,
        bytes: chunk.chunk.bytes.clone(),
        checksum: chunk.chunk.checksum,
        ends_file: chunk.chunk.ends_file,
        ends_snapshot: chunk.chunk.ends_snapshot,
    }
}

fn snapshot_progress_to_wire(progress: &SnapshotProgress) -> wire::SnapshotProgress {
    wire::SnapshotProgress {
        id: Some(transfer_to_wire(progress.id)),
        chunks: progress.chunks,
        state: wire::snapshot_progress::State::from(progress.progress).into(),
    }
}

/// Converts a frame from the generated type, with all checks.
pub(crate) fn frame_from_wire(frame: wire::Frame) -> Result<Frame, DecodeError> {
    use wire::frame::Body as Wire;
    let body = match required(frame.body, "the frame's body")? {
        Wire::Raft(message) => FrameBody::Raft(message_from_wire(message)?),
        Wire::Forward(forward) => FrameBody::Forward {
            term: Term(forward.term),
            request: request_id_from_wire(forward.request)?,
            format: byte(forward.format, "a command's format")?,
            payload: forward.payload,
        },
        Wire::ForwardRejected(reply) => FrameBody::ForwardRejected {
            request: request_id_from_wire(reply.request)?,
            reason: reply.reason().try_into()?,
        },
        Wire::SnapshotHeader(header) => {
            FrameBody::SnapshotHeader(snapshot_header_from_wire(header)?.into())
        }
        Wire::SnapshotChunk(chunk) => FrameBody::SnapshotChunk(snapshot_chunk_from_wire(chunk)?),
        Wire::SnapshotProgress(progress) => {
            FrameBody::SnapshotProgress(snapshot_progress_from_wire(progress)?)
        }
        Wire::Health(report) => FrameBody::Health(crate::HealthReport::from_wire(report)),
    };

    Ok(Frame {
        group: frame.group,
        body,
        traces: traces_from_wire(&frame.traces)?,
        leaders: leaders_from_wire(&frame.leaders)?,
    })
}

fn leaders_from_wire(bytes: &[u8]) -> Result<Vec<TermLeader>, DecodeError> {
    let is_too_long = bytes.len() > TermLeader::MAX_KNOWN * LEADER_BYTES;
    if is_too_long || !bytes.len().is_multiple_of(LEADER_BYTES) {
        let what = "the length of a frame's leaders";
        return Err(DecodeError::OutOfRange { what, value: bytes.len() as u64 });
    }
    let decode = |mut bytes: &[u8]| TermLeader {
        term: Term(bytes.get_u64()),
        process: Incarnation(bytes.get_u64()),
    };
    Ok(bytes.chunks_exact(LEADER_BYTES).map(decode).collect())
}

fn traces_from_wire(bytes: &[u8]) -> Result<Vec<TracedWrite>, DecodeError> {
    if !bytes.len().is_multiple_of(TRACE_BYTES) || bytes.len() > MAX_ENTRIES * TRACE_BYTES {
        let what = "the length of a frame's traces";
        let value = bytes.len() as u64;
        return Err(DecodeError::OutOfRange { what, value });
    }
    let trace = |mut bytes: &[u8]| TracedWrite {
        index: Index(bytes.get_u64()),
        context: TraceContext { trace_id: bytes.get_u128(), span_id: bytes.get_u64() },
    };
    Ok(bytes.chunks_exact(TRACE_BYTES).map(trace).collect())
}

fn message_from_wire(message: wire::RaftMessage) -> Result<Message, DecodeError> {
    use wire::raft_message::Body as Wire;
    let term = term(message.term)?;
    let body = match required(message.body, "the message's body")? {
        Wire::Append(append) => {
            let prev = log_id_from_wire(append.prev)?;
            let entries = entries_from_wire(append.entries, prev, term)?;
            Body::Append { prev, entries, commit: index(append.commit)? }
        }
        Wire::AppendAccepted(body) => Body::AppendAccepted { matched: index(body.matched)? },
        Wire::AppendRejected(body) => {
            Body::AppendRejected { prev: index(body.prev)?, hint: log_id_from_wire(body.hint)? }
        }
        Wire::Heartbeat(body) => Body::Heartbeat {
            round: round(body.round)?,
            commit: index(body.commit)?,
            keep_log_from: body.keep_log_from.map(index).transpose()?,
        },
        Wire::HeartbeatAck(body) => Body::HeartbeatAck {
            round: round(body.round)?,
            verified: index(body.verified)?,
            state_status: state_status_from_wire(body.state_status()),
            applied: index(body.applied)?,
            write_time: Duration::from_micros(body.write_time_us),
            history: body.history.map(mark_from_wire),
            needs_snapshot: body.needs_snapshot.map(index).transpose()?,
        },
        Wire::PreVote(body) => {
            Body::PreVote { next: self::term(body.next)?, last: log_id_from_wire(body.last)? }
        }
        Wire::PreVoteReply(body) => {
            Body::PreVoteReply { next: self::term(body.next)?, granted: body.granted }
        }
        Wire::Vote(body) => {
            Body::Vote { last: log_id_from_wire(body.last)?, transfer: body.transfer }
        }
        Wire::VoteReply(body) => Body::VoteReply { granted: body.granted },
        Wire::HigherTerm(wire::HigherTerm {}) => Body::HigherTerm,
        Wire::TimeoutNow(wire::TimeoutNow { links, storage, space, preferences }) => {
            Body::TimeoutNow { recent: RecentTransfers { links, storage, space, preferences } }
        }
        Wire::Ping(body) => Body::Ping {
            number: body.number,
            sent: index(body.sent)?,
            is_padded: !body.padding.is_empty(),
        },
        Wire::Pong(body) => Body::Pong { number: body.number, is_padded: !body.padding.is_empty() },
        Wire::ReadIndex(body) => Body::ReadIndex { id: request_id_from_wire(body.id)? },
        Wire::ReadIndexReply(body) => Body::ReadIndexReply {
            id: request_id_from_wire(body.id)?,
            index: body.index.map(index).transpose()?,
        },
        Wire::SnapshotAck(body) => {
            Body::SnapshotAck { id: transfer_from_wire(body.id)?, matched: index(body.matched)? }
        }
    };

    Ok(Message { from: node(message.from)?, to: node(message.to)?, term, body })
}

fn state_status_from_wire(state_status: wire::heartbeat_ack::StateStatus) -> StateStatus {
    use wire::heartbeat_ack::StateStatus as Wire;
    match state_status {
        Wire::Unspecified => StateStatus::Healthy,
        Wire::SnapshotUnreadable => StateStatus::SnapshotUnreadable,
        Wire::StateHangs => StateStatus::StateHangs,
        Wire::AwaitsSnapshot => StateStatus::AwaitsSnapshot,
    }
}

fn entries_from_wire(
    entries: Vec<wire::Entry>,
    prev: LogId,
    sender_term: Term,
) -> Result<Vec<Entry>, DecodeError> {
    at_most("an append's entries", entries.len(), MAX_ENTRIES)?;
    let mut decoded = Vec::with_capacity(entries.len());
    let mut before = prev;

    for entry in entries {
        let entry = entry_from_wire(entry)?;
        let expected = before.index.next();
        if entry.index != expected {
            return Err(DecodeError::NotConsecutive { expected, found: entry.index });
        }

        if entry.term < before.term || entry.term > sender_term {
            let entry = entry.position();
            let low = before.term;
            let high = sender_term;
            return Err(DecodeError::WrongTerm { entry, low, high });
        }

        before = entry.position();
        decoded.push(entry);
    }

    Ok(decoded)
}

fn entry_from_wire(entry: wire::Entry) -> Result<Entry, DecodeError> {
    let entry = Entry {
        term: term(entry.term)?,
        index: index(entry.index)?,
        kind: EntryKind(byte(entry.kind, "an entry's kind")?),
        format: byte(entry.format, "an entry's format")?,
        payload: entry.payload,
        request: entry.request.map(|id| request_id_from_wire(Some(id))).transpose()?,
    };

    if entry.kind == EntryKind::MEMBERSHIP {
        membership(entry.position(), entry.format, &entry.payload)?;
    }
    Ok(entry)
}

fn snapshot_header_from_wire(header: wire::SnapshotHeader) -> Result<SnapshotHeader, DecodeError> {
    let position = log_id_from_wire(header.position)?;
    let format = byte(header.membership_format, "a membership's format")?;
    let membership = membership(position, format, &header.membership)?;
    let term = term(header.term)?;

    if position.term > term {
        let entry = position;
        let low = Term::ZERO;
        let high = term;
        return Err(DecodeError::WrongTerm { entry, low, high });
    }

    let meta = SnapshotMeta { position, membership };
    Ok(SnapshotHeader { id: transfer_from_wire(header.id)?, term, meta, bytes: header.bytes })
}

fn snapshot_chunk_from_wire(chunk: wire::SnapshotChunk) -> Result<SnapshotChunk, DecodeError> {
    at_most("a chunk's bytes", chunk.bytes.len(), MAX_CHUNK_BYTES)?;
    let id = transfer_from_wire(chunk.id)?;
    let number = number(chunk.number, "a chunk's number")?;

    let decoded = Chunk {
        file: file_name(chunk.file)?,
        offset: self::number(chunk.offset, "a chunk's offset")?,
        bytes: chunk.bytes,
        checksum: chunk.checksum,
        ends_file: chunk.ends_file,
        ends_snapshot: chunk.ends_snapshot,
    };

    let found = decoded.compute_checksum();
    if found != decoded.checksum {
        let Chunk { file, offset, checksum: expected, .. } = decoded;
        return Err(DecodeError::WrongChecksum { number, file, offset, expected, found });
    }

    Ok(SnapshotChunk { id, number, chunk: decoded })
}

fn snapshot_progress_from_wire(
    progress: wire::SnapshotProgress,
) -> Result<SnapshotProgress, DecodeError> {
    let state = progress.state().try_into()?;
    let chunks = number(progress.chunks, "a number of chunks")?;
    Ok(SnapshotProgress { id: transfer_from_wire(progress.id)?, chunks, progress: state })
}

/// Defines the conversions between an enum and its protobuf counterpart, whose variants have the
/// same names. The compiler checks that the list of variants is complete for both enums.
macro_rules! same_variants {
    ($local:ty, $wire:ty, $what:literal: $($variant:ident),*) => {
        impl From<$local> for $wire {
            fn from(value: $local) -> $wire {
                match value {
                    $(<$local>::$variant => <$wire>::$variant,)*
                }
            }
        }

        impl TryFrom<$wire> for $local {
            type Error = DecodeError;

            fn try_from(value: $wire) -> Result<$local, DecodeError> {
                match value {
                    <$wire>::Unspecified => Err(DecodeError::Missing($what)),
                    $(<$wire>::$variant => Ok(<$local>::$variant),)*
                }
            }
        }
    };
}

same_variants! {
    ForwardRejection, wire::forward_rejected::Rejection, "the reason of a rejection":
    NotLeader, LeadershipLost, Transferring, Overloaded, UnknownFormat
}
same_variants! {
    TransferStatus, wire::snapshot_progress::State, "the state of a snapshot":
    Receiving, Complete, Failed
}
same_variants! {
    crate::JoinStatus, wire::join_reply::Status, "the status of a join request":
    Voter, Learner, ReadReplica, Evicted, Diverged, OtherRole, NotLeader, Busy, OtherLearners,
    RecentlyInUse, NoQuorum, InUse, Removed, OtherDirectory, Invalid, OtherToken, UnknownMember,
    RolledBack, NoCredential
}

fn membership(at: LogId, format: u8, bytes: &[u8]) -> Result<Membership, DecodeError> {
    Membership::decode(format, bytes).map_err(|why| DecodeError::BadMembership { at, why })
}

fn file_name(name: String) -> Result<String, DecodeError> {
    if is_file_name(&name) { Ok(name) } else { Err(DecodeError::BadFileName(name)) }
}

fn log_id_from_wire(position: Option<wire::LogId>) -> Result<LogId, DecodeError> {
    let position = required(position, "a position")?;
    Ok(LogId { term: term(position.term)?, index: index(position.index)? })
}

fn transfer_from_wire(id: Option<wire::TransferId>) -> Result<TransferId, DecodeError> {
    let id = required(id, "a snapshot's id")?;
    Ok(TransferId {
        incarnation: Incarnation(id.incarnation),
        counter: number(id.counter, "a snapshot's counter")?,
    })
}

fn request_id_from_wire(id: Option<wire::RequestId>) -> Result<RequestId, DecodeError> {
    let id = required(id, "a request's id")?;
    Ok(RequestId {
        node: node(id.node)?,
        incarnation: Incarnation(id.incarnation),
        counter: number(id.counter, "a request's counter")?,
    })
}

fn node(id: u64) -> Result<NodeId, DecodeError> {
    if id == 0 {
        Err(DecodeError::OutOfRange { what: "a node's id", value: 0 })
    } else {
        Ok(NodeId(id))
    }
}

fn term(value: u64) -> Result<Term, DecodeError> {
    number(value, "a term").map(Term)
}

fn index(value: u64) -> Result<Index, DecodeError> {
    number(value, "an index").map(Index)
}

fn round(value: u64) -> Result<Round, DecodeError> {
    number(value, "a round").map(Round)
}

fn number(value: u64, what: &'static str) -> Result<u64, DecodeError> {
    if value > MAX_NUMBER { Err(DecodeError::OutOfRange { what, value }) } else { Ok(value) }
}

fn byte(value: u32, what: &'static str) -> Result<u8, DecodeError> {
    u8::try_from(value).map_err(|_| DecodeError::OutOfRange { what, value: u64::from(value) })
}

fn at_most(what: &'static str, size: usize, limit: usize) -> Result<(), DecodeError> {
    if size > limit {
        return Err(DecodeError::TooLarge { what, size: size as u64, limit: limit as u64 });
    }
    Ok(())
}

pub(crate) fn required<T>(value: Option<T>, what: &'static str) -> Result<T, DecodeError> {
    value.ok_or(DecodeError::Missing(what))
}
