//! Statistics on the commands that this replica has applied since it was opened, for logs and
//! metrics.
//!
//! The statistics are not replicated. A replica that installs a snapshot does not count the
//! commands that the snapshot covers.

use std::ops::AddAssign;
use std::time::Duration;

/// Counts of applied work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Puts, including those in transactions.
    pub puts: u64,
    /// The total size of the keys and values that were put, in bytes.
    pub put_bytes: u64,
    /// Deletions. A range deletion counts once, even if the range was empty. When a lease ends,
    /// each of its keys counts once.
    pub deletes: u64,
    /// Transactions that executed more than one step.
    pub txns: u64,
    /// Old versions that compactions have removed.
    pub removed_versions: u64,
}

impl AddAssign for Activity {
    fn add_assign(&mut self, more: Activity) {
        self.puts += more.puts;
        self.put_bytes += more.put_bytes;
        self.deletes += more.deletes;
        self.txns += more.txns;
        self.removed_versions += more.removed_versions;
    }
}

/// A compaction for which this replica has finished removing the old versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishedCompaction {
    /// The compact revision.
    pub revision: i64,
    /// The time from applying the command to removing the last version.
    pub took: Duration,
}
