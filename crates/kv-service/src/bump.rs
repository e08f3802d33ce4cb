//! Bumps the revision when an operator forces a new cluster after losing the quorum.
//!
//! The lost members may have shown clients revisions that this member never had. A client with a
//! cache, such as Kubernetes, would resume its watch at such a revision and miss changes. After a
//! bump, the client's revision counts as compacted, so the client lists all keys again.
//!
//! The bump is a command in the log, so members that are added later apply it too. It cannot be
//! atomic with the removal of the other members, so a file in the data directory records the
//! progress:
//!
//! ```text
//!   1. write "by AMOUNT"       before anything is changed
//!   2. remove the others       the replica starts
//!   3. write "to REVISION"     once the whole log is applied
//!   4. apply the command       which has no effect a second time
//!   5. delete the file         once the forced start is recorded, and before clients are served
//! ```
//!
//! After a crash, the next start continues from the step in the file, even if the operator has not
//! repeated the settings. If the other members are still in the membership, step 2 has not
//! happened, so the file is deleted without a bump.

use balsa_kv_statemachine::auth::Caller;
use balsa_kv_statemachine::limits::MAX_REVISION;
use balsa_kv_statemachine::{KvReader, Operation, Reply, codec};
use balsa_raft_runtime::directory::DataDir;
use balsa_raft_runtime::{ForceError, OpenedNode, ReplicaHandle, StartError};
use serde::{Deserialize, Serialize};

use crate::error::{Error, from_raft};

/// The name of the file that records the progress of a revision bump. It is deleted when the bump
/// is finished.
const FILE: &str = "revision-bump";

/// A revision bump that an operator has requested, and that is not yet recorded as finished.
pub(crate) struct PendingBump {
    data_dir: DataDir,
    step: BumpStep,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum BumpStep {
    By(u64),
    To(i64),
}

impl PendingBump {
    /// Records a bump by `amount` if this start forces a new cluster. Otherwise returns the
    /// unfinished bump of an earlier start, if any.
    pub(crate) fn prepare(
        opened: &OpenedNode,
        amount: u64,
    ) -> Result<Option<PendingBump>, StartError> {
        let data_dir = opened.settings.data_dir.clone();
        let step = match read_step(&data_dir)? {
            None | Some(BumpStep::By(_)) if amount > 0 && opened.will_force_new_cluster() => {
                data_dir.write_metadata(FILE, &BumpStep::By(amount))?;
                Some(BumpStep::By(amount))
            }
            found => found,
        };

        Ok(step.map(|step| PendingBump { data_dir, step }))
    }

    /// Raises the revision through the log. Does nothing if the node is not the only member,
    /// because the new cluster was then never forced.
    pub(crate) async fn apply(
        &self,
        node: &ReplicaHandle<Reply>,
        state: &KvReader,
    ) -> Result<(), StartError> {
        if !node.status().membership.members.keys().eq([&node.member]) {
            return Ok(());
        }
        node.wait_until_ready().await.map_err(|_| failed(Error::Stopped))?;

        let from = state.view().revision();
        let to = match self.step {
            BumpStep::By(amount) => from.saturating_add_unsigned(amount).min(MAX_REVISION),
            BumpStep::To(revision) => revision,
        };
        self.data_dir.write_metadata(FILE, &BumpStep::To(to))?;

        let command = codec::encode_as(&Caller::Node, &Operation::BumpRevision { to });
        let reply = node.write(codec::FORMAT, command, None).await;
        let outcome = reply.map_err(|error| failed(from_raft(error)))?.outcome;
        outcome.map_err(|error| failed(error.into()))?;

        if from < to {
            tracing::warn!(from, to, "the revision was bumped, and all history is compacted");
        }
        Ok(())
    }

    /// Deletes the file. Call this only after the node has recorded that it forced a new cluster.
    /// Otherwise the next start would force a new cluster again, and bump the revision a second
    /// time.
    pub(crate) fn finish(self) -> Result<(), StartError> {
        Ok(self.data_dir.remove_metadata(FILE)?)
    }
}

fn read_step(data_dir: &DataDir) -> Result<Option<BumpStep>, StartError> {
    data_dir.read_metadata(FILE).map_err(|error| {
        if !error.is_damage() {
            return error.into();
        }
        let file = data_dir.metadata_path(FILE);
        let why = format!("{} is corrupt: delete it, and repeat the revision bump", file.display());
        ForceError::Application(why.into()).into()
    })
}

fn failed(error: Error) -> StartError {
    ForceError::Application(format!("cannot bump the revision: {error}").into()).into()
}
