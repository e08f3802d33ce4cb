//! Continuous backup of an etcd or Balsa cluster, and a standby that can take over from it.
//!
//! ```text
//!   source ── Recorder ──▶ Archive ──┬── restore ──▶ a snapshot file of any revision
//!      ▲                             └── Standby::follow ──▶ a Balsa cluster
//!      └────────── Cutover: fence, wait, stop ─────────────────────┘ promote
//! ```
//!
//! The *source* is the cluster that is backed up, and is accessed only through etcd's API. A watch
//! of all keys reports every change, so a snapshot and the events after it reproduce the source's
//! keys, versions and revisions.
//!
//! The [`Archive`] stores the snapshots and the events. Besides being the backup, it is a buffer
//! between the source and a standby, so a slow standby does not affect the source.
//!
//! With a [`KeyFile`], the archive and the snapshot files are encrypted.
//!
//! The design and its limits are in docs/adr/0022-backups.md.
//!
//! # Example
//!
//! ```
//! use balsa_backup::{Archive, Error};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let archive = Archive::in_directory(directory.path());
//! assert!(matches!(archive.list().await, Err(Error::Rejected(_))), "it is not an archive yet");
//!
//! // A recorder does this when it starts.
//! archive.initialize().await?;
//! for range in archive.list().await? {
//!     println!("revisions {} to {}", range.from_revision, range.to_revision);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `cluster` | connections, and the calls that the other modules share |
//! | `archive` | the objects and their storage; reading, listing, verifying and pruning them |
//! | `encryption` | key files, the file format of age, and encrypted snapshot files |
//! | `history` | whether a source still has the recorded history |
//! | `record` | the watch, the polls and the snapshots that fill an archive |
//! | `restore` | from an archive to a snapshot file |
//! | [`undelete`] | from the history, a snapshot file or an archive back into a running cluster |
//! | `rebuild` | how a cluster that has lost all disks comes back from its archive, once that is approved |
//! | `standby` | from an archive to a standby; comparing hashes |
//! | `fence`, `cutover` | freezing the source, and handing its clients over |

mod archive;
mod cluster;
mod cutover;
mod encryption;
mod error;
mod fence;
mod history;
mod progress;
mod rebuild;
mod record;
mod replace;
mod restore;
mod standby;
mod time;
pub mod undelete;
mod upload;

pub use archive::{Archive, PruneReport, RestorableRange, SnapshotHash, Storage, VerifyReport};
pub use balsa_raft_storage::files::PartialFile;
pub use cluster::Connector;
pub use cutover::Cutover;
pub use encryption::{KeyFile, SnapshotFile, SnapshotWriter, is_encrypted};
pub use error::Error;
pub use fence::{fence, is_fence_id, unfence};
pub use progress::ProgressBar;
pub use rebuild::{Rebuild, RebuildConfig, RebuildPlan, RebuildState, Survivor};
pub use record::{Recorder, RecorderConfig, RecorderStatus};
pub use replace::replace_snapshot;
pub use restore::{REVISION_BUMP, RestorePoint, RestoreReport, RestoreRequest};
pub use standby::{Standby, lag};
pub use time::Timestamp;
pub use upload::Upload;

// The crates whose types appear in this crate's signatures.
pub use {async_trait::async_trait, balsa_client::grpc, balsa_proto as proto, bytes, tonic};

/// Receives the messages of a long-running operation, one line at a time, for an operator.
pub type Log<'a> = &'a (dyn Fn(&str) + Sync);
