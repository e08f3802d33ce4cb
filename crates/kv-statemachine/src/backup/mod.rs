//! Backups, in the format of etcd's snapshots. So data move between Balsa and etcd in both
//! directions.
//!
//! ```text
//!   KvView ── Export ──▶ a database of bbolt ── import ──▶ a new KvStateMachine
//! ```
//!
//! etcd calls such a file a snapshot. In Balsa that word means Raft's snapshots, which members
//! send to each other, and which have another format.
//!
//! # Layout
//!
//! The database has these *buckets*, which are sorted maps (`server/storage/schema` in etcd):
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision u64, `_`, sub u64, and `t` for a deletion | `mvccpb.KeyValue`; of a deletion only the key |
//! | `lease` | id u64 | `leasepb.Lease` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | a revision, as in `key`. The greater one counts |
//! | `auth` | `authEnabled`, `authRevision` | u8, u64 |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `alarm`, `cluster`, `members`, `members_removed` | | about the old members; not read, and written empty |
//!
//! Numbers are big-endian. In a file, the SHA-256 of the database follows it; the node adds and
//! checks that.
//!
//! A backup has no deadlines of leases. After an import, each lease has its whole TTL again.

mod bolt;
mod export;
mod import;
mod wal;

use std::io;

use raft_storage::StorageError;

pub use export::Export;
pub use import::{Imported, import};
pub use wal::unapplied_entries;

/// The version of etcd whose layout a backup has.
pub const STORAGE_VERSION: &str = "3.6.0";

const KEYS: &str = "key";
const LEASES: &str = "lease";
const META: &str = "meta";
const AUTH: &str = "auth";
const USERS: &str = "authUsers";
const ROLES: &str = "authRoles";

const APPLIED_INDEX: &str = "consistent_index";
const FINISHED_COMPACTION: &str = "finishedCompactRev";
const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
const VERSION: &str = "storageVersion";
const AUTH_ENABLED: &str = "authEnabled";
const AUTH_REVISION: &str = "authRevision";

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is damaged, or is no backup. Use another one.
    #[error("it is no valid snapshot of etcd or Balsa: {0}")]
    Invalid(String),
    /// The file cannot be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The store cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

fn invalid(what: impl Into<String>) -> BackupError {
    BackupError::Invalid(what.into())
}
