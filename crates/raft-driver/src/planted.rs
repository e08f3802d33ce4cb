//! The bugs that can be planted in the driver, and their code. Compiled only with the feature
//! `planted-bugs`; see [`balsa_raft_core::plant`].

use balsa_raft_core::{HardState, NodeId, SnapshotMeta, TransferId};
use balsa_raft_storage::LogWrite;

use crate::error::FatalError;
use crate::log_worker::LogWorker;

balsa_raft_core::planted_bugs! {
    /// A bug that can be planted in the driver. Each bug reproduces a failure of a real system or of a
    /// published design; see `tests/known-failures.md`.
    pub enum Bug {
        /// Entries are written before the hard state (term and vote) of the same write group. A
        /// crash in between leaves entries whose term is above the node's stored term (openraft,
        /// `io_ordering.md`).
        LogBeforeHardState = "log-before-hard-state", row 20;
        /// A hard state is written without its vote. After a restart, the node may vote again in
        /// the same term.
        KeepsVoteInMemory = "keeps-vote-in-memory", row 31;
        /// The log is reset to begin after a received snapshot, before that snapshot has become the
        /// node's newest one.
        ResetsLogFirst = "resets-log-first", row 42;
        /// When a peer's process is reported to have exited, the leader forgets which writes it has
        /// accepted from that peer. It then accepts a duplicate of such a write.
        ForgetsForwardsOfGonePeer = "forgets-forwards-of-gone-peer", row 70;
        /// Writes are acknowledged although the log's files were deleted or replaced.
        IgnoresLostFiles = "ignores-lost-files", row 86;
        /// A member follows a leader although it knows another leader for one of that leader's
        /// terms.
        IgnoresTermLeaders = "ignores-term-leaders", row 88;
    }
}

/// Implements [`Bug::KeepsVoteInMemory`].
pub(crate) fn without_vote(hard_state: HardState) -> HardState {
    HardState { vote: None, ..hard_state }
}

impl LogWorker {
    /// Implements [`Bug::LogBeforeHardState`].
    pub(crate) fn write_hard_states_last(&mut self, group: &[LogWrite]) -> Result<(), FatalError> {
        let is_hard_state = |write: &LogWrite| matches!(write, LogWrite::HardState(_));
        let (hard_states, others): (Vec<_>, Vec<_>) =
            group.iter().cloned().partition(is_hard_state);
        for part in [others, hard_states].iter().filter(|part| !part.is_empty()) {
            self.store.write(part).map_err(|error| self.fail(error))?;
        }
        Ok(())
    }

    /// Implements [`Bug::ResetsLogFirst`].
    pub(crate) fn reset_log_first(
        &mut self,
        from: NodeId,
        id: TransferId,
        meta: SnapshotMeta,
    ) -> Result<(), FatalError> {
        self.write(&[LogWrite::Reset(meta)])?;
        self.promote(from, id)
    }
}
