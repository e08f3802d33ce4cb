//! Backups in etcd's snapshot format, so data can move between Balsa and etcd in both directions.
//!
//! ```text
//!   KvView ── Exporter ──▶ a bbolt database ── import ──▶ a new KvStateMachine
//!                                │  ▲
//!                                └──┘ BackupReplay, with later revisions
//! ```
//!
//! etcd calls such a file a snapshot. Balsa reserves that word for the Raft snapshots that members
//! send each other, which have a different format.
//!
//! # Layout
//!
//! The database has these *buckets*, which are sorted maps (`server/storage/schema` in etcd):
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision u64, `_`, sub u64, and `t` for a deletion | `mvccpb.KeyValue`; of a deletion only the key |
//! | `lease` | id u64 | `leasepb.Lease` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | a revision, as in `key`; the greater one wins |
//! | `auth` | `authEnabled`, `authRevision` | u8, u64 |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `alarm` | `etcdserverpb.AlarmMember` | empty; only `CORRUPT` is exported and imported, and no fence |
//! | `cluster`, `members`, `members_removed` | | describe the old members; ignored on import, exported empty |
//!
//! Numbers are big-endian. In a backup file, the database is followed by its SHA-256, which the
//! node appends and verifies.
//!
//! A backup contains no lease deadlines. After an import, each lease starts over with its full TTL.

mod auth;
mod bolt;
mod descent;
mod export;
mod import;
mod replay;
pub(crate) mod salvage;
mod status;
mod versions;
mod wal;

use std::io;

use balsa_raft_storage::StorageError;

pub use auth::BackupAuth;
pub use descent::find_break;
pub use export::Exporter;
pub use import::{ImportedStore, import, import_standby};
pub use replay::BackupReplay;
pub use salvage::LostKeys;
pub use status::BackupStatus;
pub use versions::read_versions;
pub use wal::EtcdMember;

/// The etcd version whose storage layout backups use.
pub const STORAGE_VERSION: &str = "3.6.0";

const ALARMS: &str = "alarm";
const KEYS: &str = "key";
const LEASES: &str = "lease";
const META: &str = "meta";
const MEMBERS: &str = "members";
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
#[non_exhaustive]
pub enum BackupError {
    /// The file is corrupt or is not a backup. Use another backup.
    #[error("not a valid etcd or Balsa snapshot: {0}")]
    Invalid(String),
    /// Replaying later revisions on top of this backup would not reproduce the source cluster's
    /// state.
    #[error("{0}")]
    Diverged(String),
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
