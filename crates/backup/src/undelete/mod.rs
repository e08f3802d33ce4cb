//! Brings deleted keys back into a running cluster.
//!
//! ```text
//!   the cluster's history ─┐                 ┌─ deletions: what can be undone
//!   a snapshot file ───────┼─ the versions ──┤
//!   an archive ────────────┘  of the keys    └─ spool: the keys at one revision ── plan ─▶ cluster
//! ```
//!
//! Values are never held in memory all at once. They are spooled to a temporary file without a name.

mod deletions;
mod history;
mod kubernetes;
mod leases;
mod order;
mod plan;
mod selection;
mod source;
mod spool;

use balsa_client::Client;
use balsa_client::kv::Revision;
use bytes::Bytes;

use crate::error::Error;
use crate::time::Timestamp;

pub use deletions::Deletion;
use deletions::Deletions;
use leases::Leases;
pub use plan::{Action, Plan};
pub use selection::Selection;
pub use source::Source;
pub use spool::Spool;

/// Receives the completed fraction of a step, from 0 to 1.
type Progress<'a> = &'a mut dyn FnMut(f64);

/// Receives what happens to some keys.
type Report<'a, E> = &'a mut dyn FnMut(&[(Action, Bytes)]) -> Result<(), E>;

/// The moment just after the state that comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    /// The last one of [`Undelete::deletions`].
    LastDeletion,
    /// This revision.
    Revision(Revision),
    /// This time, by the recorder's clock. Only an archive has times.
    Time(Timestamp),
}

/// The deletions that a source can undo.
#[derive(Debug)]
#[non_exhaustive]
pub struct Listing {
    /// The deletions, oldest first.
    pub deletions: Vec<Deletion>,
    /// The oldest revision whose state the source has.
    pub oldest: Revision,
    /// The latest revision that the source has.
    pub latest: Revision,
}

/// Finds deleted keys in a source, and puts them back into a cluster.
///
/// Its methods block the thread while they use files.
#[derive(Debug)]
pub struct Undelete<'a> {
    /// The cluster that has lost the keys.
    pub client: Client,
    /// Where the keys can still be found.
    pub source: Source<'a>,
    /// The keys.
    pub selection: Selection,
}

impl Undelete<'_> {
    /// Lists the deletions of the selected keys. It leaves out keys whose lease has ended.
    ///
    /// A snapshot file has no record of later deletions. They are listed together, as one deletion
    /// in the revision after the file's last.
    ///
    /// # Errors
    ///
    /// The cluster or the source cannot be read.
    pub async fn deletions(&self, progress: Progress<'_>) -> Result<Listing, Error> {
        let mut found = Deletions::default();
        let (oldest, latest) = self.find_deletions(&mut found, progress).await?.into_inner();

        let mut leases = Leases::new(&self.client);
        leases.look_up(found.leases()).await?;
        let mut deletions = found.finish(|lease| leases.exists(lease));

        if let Source::Snapshot { .. } = self.source {
            let spool = self.state_before(Before::Revision(latest + 1), progress).await?;
            deletions.extend(plan::deleted_since(&self.client, &spool).await?);
        }
        Ok(Listing { deletions, oldest, latest })
    }

    /// Reads the selected keys as they were just before a moment. If a snapshot file ends earlier,
    /// this reads its last revision.
    ///
    /// # Errors
    ///
    /// The source cannot be read, or [`Error::Rejected`] if it lacks that moment.
    pub async fn keys_before(
        &self,
        before: Before,
        progress: Progress<'_>,
    ) -> Result<Spool, Error> {
        let before = match before {
            Before::LastDeletion => {
                let Listing { deletions, oldest, latest } = self.deletions(progress).await?;
                let last = deletions.last().ok_or_else(|| {
                    Error::Rejected(format!(
                        "{} has no deletion of these keys that can be undone; it has the \
                         revisions {oldest} to {latest}",
                        self.source
                    ))
                })?;
                Before::Revision(last.revision)
            }
            before => before,
        };
        self.state_before(before, progress).await
    }

    /// Compares keys with the cluster's, and changes nothing. `report` receives what [`Plan::apply`]
    /// would do with each key that differs.
    ///
    /// # Errors
    ///
    /// Those of `report` and of the cluster, or [`Error::Rejected`] if Kubernetes would delete the
    /// keys again.
    pub async fn plan<E: From<Error>>(
        &self,
        keys: Spool,
        may_overwrite: bool,
        report: Report<'_, E>,
    ) -> Result<Plan, E> {
        Plan::new(&self.client, keys, may_overwrite, report).await
    }
}
