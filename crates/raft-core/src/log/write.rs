//! The writes that make the log and the hard state durable.

use std::fmt;

use super::summary::SnapshotMeta;
use crate::entry::{Entry, EntryList};
use crate::types::{HardState, NodeId, TransferId, WriteSeq};

/// A write in the ordered stream of writes to the log's disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    /// The sequence number. Numbers are consecutive.
    pub seq: WriteSeq,
    /// What to write.
    pub op: WriteOp,
}

/// What a [`Write`] does.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WriteOp {
    /// Replace the hard state.
    HardState(HardState),
    /// Append one or more consecutive entries. If the log already has an entry at the index of the
    /// first new entry, remove that entry and all later entries first.
    Append(Vec<Entry>),
    /// Remove the entries up to and including this position. They are not needed, since both a
    /// complete snapshot and the durable state include their effects.
    Purge(SnapshotMeta),
    /// Make a received snapshot this node's newest one, then reset the log to begin after it
    /// (docs/rules.md, rule 9). The state is replaced later, with
    /// [`Effect::ApplySnapshot`](crate::Effect::ApplySnapshot).
    Install {
        /// The sender of the snapshot.
        from: NodeId,
        /// The transfer.
        id: TransferId,
        /// What the snapshot covers. This write leaves the log empty and the hard state unchanged.
        meta: SnapshotMeta,
    },
    /// Like [`WriteOp::Install`], but leave the log unchanged, because the log already holds the
    /// snapshot's last entry.
    KeepSnapshot {
        /// The sender of the snapshot.
        from: NodeId,
        /// The transfer.
        id: TransferId,
        /// What the snapshot covers.
        meta: SnapshotMeta,
    },
}

impl fmt::Display for WriteOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteOp::HardState(hard_state) => write!(f, "hard state {hard_state}"),
            WriteOp::Append(entries) => write!(f, "append {}", EntryList(entries)),
            WriteOp::Purge(meta) => write!(f, "purge through {}", meta.position),
            WriteOp::KeepSnapshot { from, id, meta } => {
                write!(f, "keep snapshot {} from {from} id {id}", meta.position)
            }
            WriteOp::Install { from, id, meta } => write!(f, "install {meta} from {from} id {id}"),
        }
    }
}
