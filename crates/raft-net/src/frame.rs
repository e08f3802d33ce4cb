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

use balsa_raft_core::{Index, Message, Rejection, RequestId, SnapshotMeta, Term, TransferId};
use balsa_raft_storage::Chunk;
use bytes::Bytes;

use crate::health::HealthReport;

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The id of the Raft group, for nodes that belong to several groups. Always 0 today.
    pub group: u64,
    /// The content.
    pub body: FrameBody,
    /// The writes in it that belong to a trace. The receiver may ignore them.
    pub traces: Vec<TracedWrite>,
}

/// A write in a frame that belongs to a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TracedWrite {
    /// The index of its entry; 0 for a forwarded write.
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
    /// A client's write, from the node that received it to the leader. Sent once.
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
        /// Why.
        reason: ForwardRejection,
    },
    /// Begins or resumes a snapshot.
    SnapshotHeader(Box<SnapshotHeader>),
    /// A chunk of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The receiver's progress with a snapshot.
    SnapshotProgress(SnapshotProgress),
    /// The sender's health. The next report makes up for one that is lost.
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
    /// The size of its files in bytes; 0 if unknown.
    pub bytes: u64,
}

/// A chunk of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The transfer.
    pub id: TransferId,
    /// The number of the chunk in the whole snapshot, from 0. A receiver accepts them in order
    /// only.
    pub number: u64,
    /// The data.
    pub chunk: Chunk,
}

/// What the receiver of a snapshot reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotProgress {
    /// The transfer.
    pub id: TransferId,
    /// How many chunks the receiver has. This is also the number of the next one.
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
    /// Appends, forwarded writes, the responses to both, and the progress of received snapshots.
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
        Frame { group: 0, body, traces: Vec::new() }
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
