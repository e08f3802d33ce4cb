//! Rejects puts before the disk is full.
//!
//! A node that cannot write its log fails, so writes must be rejected earlier. The space monitor
//! (`background/space.rs`) checks the data directory's file systems four times a second, and more
//! often when they are nearly full:
//!
//! ```text
//!   free space                 what happens
//!   ─────────────────────────────────────────────────────────────────────────────────
//!   2 × reserve + temporary    enough: the alarm is cleared
//!   below reserve + temporary  this node rejects puts immediately and raises the alarm NOSPACE;
//!                              then all members reject them. Reads, deletions and
//!                              compactions continue
//!   below a quarter of the     the ballast, a file of half the reserve, is deleted: this
//!     reserve                  leaves space for the node's own log entries
//!   2½ × reserve + temporary   the ballast is created again
//! ```
//!
//! `temporary` is the space that the state may need for a while before it frees as much:
//!
//! - A storage compaction writes the new files before it deletes the old ones. The store starts no
//!   compaction that does not fit
//!   ([`keep_compactions_within`](raft_storage::StateStore::keep_compactions_within)).
//! - A deletion writes the deleted data as history, which a history compaction removes later.
//!   Without space for that, nobody could delete the data that fills the disk.
//!
//! When space is low, the node takes snapshots more often. The newest snapshot pins files that the
//! state has replaced, and the log is purged only up to that snapshot.
//!
//! The quota works the same way: the alarm is raised when a put would exceed the quota, and cleared
//! when the state is down to 90% of it. Only the state's files count. If the write buffers could
//! make the difference, the monitor flushes them first.
//!
//! A node that needs a snapshot gets no log entries until the snapshot is installed. So it clears
//! its alarm, rejects only its own clients' puts, and frees space: it takes a new snapshot of its
//! own state and compacts the state's files.
//!
//! [`SpaceAlarm`](kv_statemachine::background::SpaceAlarm) decides when to raise and clear the
//! alarm. The alarm is a command in the log, so it survives restarts. The [`SpaceLimiter`] rejects
//! puts before they are proposed, so that retrying clients do not fill the log.

mod disk;
mod limiter;

pub use disk::{Disk, DiskChecker, SpaceReport, allow_all_compactions};
pub use limiter::SpaceLimiter;
