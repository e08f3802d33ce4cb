//! Stores the last [`Checkpoint`] (a hash of the state at one log position) in the data directory.
//!
//! The file is needed only to verify the replay of the log. If it is missing or cannot be written,
//! the node continues without that check.

use balsa_raft_core::LogId;
use balsa_raft_runtime::config::DataDir;

use crate::machine::{Checkpoint, Fingerprint};

const NAME: &str = "checkpoint";

/// The checkpoint file and its current contents. All methods do blocking I/O.
pub(super) struct CheckpointFile {
    data_dir: DataDir,
    pub(super) stored: Option<Checkpoint>,
}

impl CheckpointFile {
    pub(super) fn open(data_dir: DataDir) -> CheckpointFile {
        let numbers = data_dir.read_metadata(NAME).unwrap_or_else(|error| {
            tracing::warn!(%error, "the replay of the log cannot be verified");
            None
        });
        let stored = numbers.map(|(term, index, version, fingerprint, fields)| Checkpoint {
            position: LogId::new(term, index),
            version,
            fingerprint: Fingerprint::from_bits(fingerprint),
            fields: Vec::into(fields),
        });
        CheckpointFile { data_dir, stored }
    }

    /// Stores a checkpoint, unless the file has it already.
    pub(super) fn update(&mut self, checkpoint: Checkpoint) {
        if self.stored.as_ref() == Some(&checkpoint) {
            return;
        }

        let Checkpoint { position: LogId { term, index }, version, fingerprint, fields } =
            self.stored.insert(checkpoint);
        let stored = (term.0, index.0, *version, fingerprint.to_bits(), &fields[..]);
        if let Err(error) = self.data_dir.write_metadata(NAME, &stored) {
            tracing::warn!(%error, "the fingerprint of the state cannot be recorded");
        }
    }
}
