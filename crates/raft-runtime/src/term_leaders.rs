//! The file `leaders`, in which a voter or a learner keeps the leaders of its recent terms. It
//! compares them with those of its peers, to notice that they have run apart
//! (docs/adr/0010-identity.md).
//!
//! No vote or acknowledgement waits for this file. If it is missing, damaged or out of date, the
//! member knows fewer leaders, and learns the others from its next leader.

use balsa_raft_core::{Incarnation, Term};
use balsa_raft_net::TermLeader;
use balsa_raft_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::directory::{DataDir, unless_damaged};
use crate::environment::{Executor, watch};
use crate::opened_directory::OpenedDirectory;

const FILE: &str = "leaders";

#[derive(Serialize, Deserialize)]
struct Saved {
    /// The log that the leaders have written. The file may be left from an earlier member.
    storage_id: u64,
    /// Each term, and the process that has led it.
    leaders: Vec<(u64, u64)>,
}

/// Reads the leaders that the member with this log has saved. This blocks.
pub(crate) fn read(data_dir: &DataDir, storage_id: u64) -> Result<Vec<TermLeader>, StorageError> {
    let saved: Option<Saved> = unless_damaged(data_dir.read_metadata(FILE))?;
    let leaders = match saved {
        Some(saved) if saved.storage_id == storage_id => saved.leaders,
        _ => Vec::new(),
    };
    let leader = |(term, process)| TermLeader { term: Term(term), process: Incarnation(process) };
    Ok(leaders.into_iter().map(leader).collect())
}

/// Saves the leaders whenever the member has learned of another one.
pub(crate) async fn save_changes(
    mut learned: watch::Receiver<Vec<TermLeader>>,
    directory: OpenedDirectory,
    storage_id: u64,
    runtime: Executor,
) {
    loop {
        let pair = |leader: &TermLeader| (leader.term.0, leader.process.0);
        let leaders: Vec<_> = learned.borrow_and_update().iter().map(pair).collect();
        if !leaders.is_empty() {
            let directory = directory.clone();
            let save = move || directory.write_metadata(FILE, &Saved { storage_id, leaders });
            if let Ok(Err(error)) = runtime.spawn_blocking(save).await {
                tracing::warn!(%error, "cannot record the leader of this term");
            }
        }
        if learned.changed().await.is_err() {
            return;
        }
    }
}
