//! Rejects puts before the disk is full.
//!
//! A node that cannot write its log ends, so clients must be rejected earlier. The
//! space monitor (`background/space.rs`) checks the file systems of the data directory four times a second, and more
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
//! `temporary` is the space that the state may need for a while, before it frees as much:
//!
//! - A merge of the state's files writes the new files before it deletes the old ones. The store
//!   starts no merge that does not fit
//!   ([`keep_compactions_within`](raft_storage::StateStore::keep_compactions_within)).
//! - A deletion writes what it deletes as history, which a compaction removes later. Without
//!   space for that, nobody could delete the data that fills the disk.
//!
//! When space is short, the node takes snapshots more often. The newest snapshot keeps files that
//! the state has replaced, and the log is purged only up to the snapshot.
//!
//! The quota of the state works in the same way: the alarm is raised when a put would exceed the
//! quota, and cleared when the state takes at most nine tenths of it.
//!
//! A node that needs a snapshot gets no log entries until the snapshot is installed. So it clears
//! its alarm, rejects puts of its own clients only, and frees space: it takes another snapshot of
//! its own state and merges the state's files.
//!
//! [`SpaceAlarm`](kv_statemachine::background::SpaceAlarm) decides when to raise and to clear the alarm. The alarm is a command in the log,
//! so it survives restarts. The [`SpaceLimiter`] rejects puts before they are proposed, so that
//! clients who retry do not fill the log.

mod disk;
mod limiter;

pub use disk::{Disk, DiskThread, SpaceReport, allow_all_merges};
pub use limiter::SpaceLimiter;
