//! The messages between two nodes.
//!
//! # Snapshots
//!
//! Snapshots have their own connection, [`Lane::Snapshot`]. The sender starts with a
//! [`SnapshotHeader`]. The receiver responds with a [`SnapshotProgress`] that counts the chunks it
//! already has, which is nonzero if an earlier stream of the same transfer broke. The sender
//! resumes from there. The receiver reports its progress after each chunk, so the sender can limit
//! the chunks in flight. After the last chunk it reports [`TransferStatus::Complete`], or
//! [`TransferStatus::Failed`] if it cannot store the snapshot.

use std::fmt;

use balsa_raft_core::{
    Incarnation, Index, Message, Rejection, RequestId, SnapshotMeta, Term, TransferId,
};
use balsa_raft_storage::Chunk;
use bytes::Bytes;

use crate::health::HealthReport;

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The id of the Raft group, reserved for nodes that belong to several groups. Always 0.
    pub group: u64,
    /// The content.
    pub body: FrameBody,
    /// The tracing contexts of the client writes in this frame, for writes that are being traced.
    /// The receiver may ignore them.
    pub traces: Vec<TracedWrite>,
    /// The leaders of recent terms, oldest first and at most [`TermLeader::MAX_KNOWN`]. Only vote
    /// requests and a leader's first messages to a peer have them.
    pub leaders: Vec<TermLeader>,
}

/// Which process has led a term. Members that know different processes for one term have run apart,
/// for example because some of them were rolled back and have used the term again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermLeader {
    /// The term.
    pub term: Term,
    /// The random id of its leader's process.
    pub process: Incarnation,
}

impl TermLeader {
    /// How many terms a member remembers. A frame with all of them still fits into one packet.
    pub const MAX_KNOWN: usize = 64;
}

/// The tracing context of one client write that a frame carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TracedWrite {
    /// The index of the write's entry; 0 for a forwarded write.
    pub index: Index,
    /// The span of the client's call.
    pub context: TraceContext,
}

/// Identifies a span of a trace, as in W3C Trace Context.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace.
    pub trace_id: u128,
    /// The span.
    pub span_id: u64,
}

/// The content of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FrameBody {
    /// A message of the protocol's core.
    Raft(Message),
    /// A client's write, which a follower forwards to the leader. It is never resent.
    Forward {
        /// Only the leader of this term may accept the write.
        term: Term,
        /// The id of the write. The leader puts it into the log entry.
        request: RequestId,
        /// The version of the payload's encoding.
        format: u8,
        /// The command.
        payload: Bytes,
    },
    /// A forwarded write was rejected, and will never be applied.
    ForwardRejected {
        /// The write.
        request: RequestId,
        /// Why the leader rejected the write.
        reason: ForwardRejection,
    },
    /// Begins or resumes a snapshot.
    SnapshotHeader(Box<SnapshotHeader>),
    /// A chunk of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The receiver's progress with a snapshot.
    SnapshotProgress(SnapshotProgress),
    /// A report of the sender's health. Reports are periodic, so a lost report is not resent.
    Health(HealthReport),
}

/// Why a forwarded write was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ForwardRejection {
    /// The receiver is not the leader.
    NotLeader,
    /// The receiver's leadership ended before it accepted the write.
    LeadershipLost,
    /// A leader transfer is in progress.
    Transferring,
    /// The leader is overloaded.
    Overloaded,
    /// The leader does not know the command's format, or cannot decode it.
    UnknownFormat,
}

impl ForwardRejection {
    /// Converts the reason for which a proposal was rejected. `None` if proposals are never
    /// rejected for this reason.
    pub fn from_rejection(rejection: Rejection) -> Option<ForwardRejection> {
        match rejection {
            Rejection::NotLeader => Some(ForwardRejection::NotLeader),
            Rejection::LeadershipLost => Some(ForwardRejection::LeadershipLost),
            Rejection::Transferring => Some(ForwardRejection::Transferring),
            Rejection::Overloaded => Some(ForwardRejection::Overloaded),
            Rejection::UnknownFormat => Some(ForwardRejection::UnknownFormat),
            Rejection::ChangeInProgress
            | Rejection::InvalidChange(_)
            | Rejection::BadTransferTarget
            | Rejection::TransferTimedOut => None,
        }
    }
}

/// Begins or resumes the stream of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The transfer.
    pub id: TransferId,
    /// The sender's term.
    pub term: Term,
    /// What the snapshot covers.
    pub meta: SnapshotMeta,
    /// The size of the snapshot's files in bytes; 0 if unknown.
    pub bytes: u64,
}

/// A chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The transfer.
    pub id: TransferId,
    /// The chunk's sequence number within the snapshot, starting at 0. The receiver accepts chunks
    /// only in order.
    pub number: u64,
    /// The data.
    pub chunk: Chunk,
}

/// What the receiver of a snapshot reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotProgress {
    /// The transfer.
    pub id: TransferId,
    /// How many chunks the receiver has. This is also the sequence number of the chunk that it
    /// expects next.
    pub chunks: u64,
    /// The state of the transfer.
    pub progress: TransferStatus,
}

/// The state of a transfer at its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TransferStatus {
    /// The receiver needs more chunks.
    Receiving,
    /// The receiver has all chunks, verified and synced.
    Complete,
    /// The receiver cannot complete this transfer.
    Failed,
}

/// One of the connections to a peer. Lanes do not block each other, and the frames of one lane
/// arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Heartbeats, elections, reads and health reports: small and latency-sensitive.
    Urgent,
    /// Carries appends, pings and forwarded writes, and the responses to all three. It also carries
    /// the progress reports of a node that is receiving a snapshot.
    Bulk,
    /// Snapshots: their headers and chunks.
    Snapshot,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Lane; 3] = [Lane::Urgent, Lane::Bulk, Lane::Snapshot];
}

impl Frame {
    /// A frame of group 0.
    pub fn new(body: FrameBody) -> Frame {
        Frame { group: 0, body, traces: Vec::new(), leaders: Vec::new() }
    }

    /// The lane for this frame.
    pub fn lane(&self) -> Lane {
        match &self.body {
            FrameBody::Raft(message) if message.body.is_urgent() => Lane::Urgent,
            FrameBody::Health(_) => Lane::Urgent,
            FrameBody::Raft(_)
            | FrameBody::Forward { .. }
            | FrameBody::ForwardRejected { .. }
            | FrameBody::SnapshotProgress(_) => Lane::Bulk,
            FrameBody::SnapshotHeader(_) | FrameBody::SnapshotChunk(_) => Lane::Snapshot,
        }
    }
}

impl fmt::Display for ForwardRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ForwardRejection::NotLeader => "not leader",
            ForwardRejection::LeadershipLost => "leadership lost",
            ForwardRejection::Transferring => "leadership is being transferred",
            ForwardRejection::Overloaded => "overloaded",
            ForwardRejection::UnknownFormat => "unknown-format",
        })
    }
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Lane::Urgent => "urgent",
            Lane::Bulk => "bulk",
            Lane::Snapshot => "snapshot",
        })
    }
}

impl fmt::Display for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group != 0 {
            write!(f, "group {} ", self.group)?;
        }

        match &self.body {
            FrameBody::Raft(message) => write!(f, "{message}"),
            FrameBody::Forward { request, payload, .. } => {
                write!(f, "Forward {request} {}", payload.escape_ascii())
            }
            FrameBody::ForwardRejected { request, reason } => {
                write!(f, "ForwardRejected {request}: {reason}")
            }
            FrameBody::SnapshotHeader(header) => {
                let SnapshotHeader { id, term, meta, .. } = &**header;
                write!(f, "SnapshotHeader {id} term={term} {meta}")
            }
            FrameBody::SnapshotChunk(SnapshotChunk { id, number, chunk }) => write!(
                f,
                "SnapshotChunk {id} #{number} {}@{} bytes={}{}",
                chunk.file,
                chunk.offset,
                chunk.bytes.len(),
                if chunk.ends_snapshot { " last" } else { "" }
            ),
            FrameBody::SnapshotProgress(SnapshotProgress { id, chunks, progress }) => {
                write!(f, "SnapshotProgress {id} chunks={chunks} {progress:?}")
            }
            FrameBody::Health(health) => write!(f, "{health:?}"),
        }
    }
}
