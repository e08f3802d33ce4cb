//! Gives each restored cluster a range of revisions that no earlier cluster has used.
//!
//! Suppose that a client has seen revision 100 of a cluster, which is then replaced by a restored
//! one. If the new cluster also has a revision 100, the client resumes its watch there, and
//! silently misses the new cluster's writes up to that revision. So the new cluster must start at a
//! much higher revision. The client then finds revision 100 compacted, and reloads its data.
//!
//! The segments alone do not show which revisions are taken, because an earlier restored cluster
//! may never have been recorded. So every restore *reserves* its first revision in the archive.

use super::{Archive, RESERVATIONS, failed};
use crate::error::Error;

/// The maximum number of attempts to reserve a revision while other restores compete for it.
const MAX_ATTEMPTS: usize = 10;

/// How many reservations are kept. Only the highest reservation determines the next revision. The
/// lower ones are kept so that concurrent restores can detect that they have picked the same
/// revision.
const KEPT_RESERVATIONS: usize = 100;

impl Archive {
    /// The highest revision that a recorded cluster has reached, or that a restore has reserved.
    pub(crate) async fn highest_revision(&self) -> Result<i64, Error> {
        let recorded = self.head_or_label().await?.unwrap_or_default().highest_revision();
        Ok(self.reservations().await?.into_iter().fold(recorded, i64::max))
    }

    /// Reserves and returns a revision that is at least `bump` above `highest`, and at least `bump`
    /// above all earlier reservations.
    pub(crate) async fn reserve(&self, mut highest: i64, bump: u64) -> Result<i64, Error> {
        for _ in 0..MAX_ATTEMPTS {
            let revision = highest.saturating_add_unsigned(bump);
            let name = format!("{RESERVATIONS}/{revision}");
            let created = self.storage.create(&name, "reserved\n".into()).await;
            let is_own = created.map_err(failed("write", &name))?;

            // Creating the object is not enough. While a recorder runs, concurrent restores see
            // different values of `highest`, and so reserve different revisions that are too close
            // together.
            let all = self.reservations().await?;
            if is_own && all.iter().all(|other| *other <= highest || *other == revision) {
                return Ok(revision);
            }
            highest = all.into_iter().fold(revision, i64::max);
        }
        Err(Error::Unavailable("other restores keep reserving the same revisions".to_owned()))
    }

    pub(super) async fn delete_old_reservations(&self) -> Result<(), Error> {
        let old = self.reservations().await?.into_iter().rev().skip(KEPT_RESERVATIONS);
        self.delete(old.map(|revision| format!("{RESERVATIONS}/{revision}"))).await
    }

    /// The reserved revisions, in ascending order.
    async fn reservations(&self) -> Result<Vec<i64>, Error> {
        let files = self.files_if_present(RESERVATIONS).await?;
        let mut revisions: Vec<i64> = files.iter().filter_map(|file| file.parse().ok()).collect();
        revisions.sort_unstable();
        Ok(revisions)
    }
}
