//! The traits that applications implement, and the logic by which replicas apply each write exactly
//! once.
//!
//! ```text
//!   Session ── payload: write id, commands ──▶ (the log) ──▶ Applier ── Batch ──▶ StateMachine
//!      ▲                                                       │ has the reply table
//!      └──────────────────────── Outcome ──────────────────────┘
//! ```
//!
//! A write whose outcome is unknown is sent again, so the log may hold it twice. Every replica keeps
//! a table of the replies to recent writes, and responds to a duplicate from that table instead of
//! applying it (Raft thesis, section 6.3).
//!
//! Serde can lose data without returning an error. To detect this, the writer decodes everything
//! that it encodes and compares the result with the original. It also stores a hash of the value (a
//! [`mod@fingerprint`]), against which each reader checks what it has decoded. [`fields`] explains
//! how this works when only one of two releases has a field.

mod applier;
mod checkpointed;
mod checks;
mod codec;
mod difference;
mod erased;
mod fields;
mod fingerprint;
mod migration;
mod program;
mod replicated;
mod reply_table;
mod session;
pub(crate) mod snapshot;
mod snapshot_files;
mod state_machine;
#[cfg(test)]
mod tests;
mod text;
mod transient;

pub use checkpointed::{Checkpointed, FileStateMachine};
pub use codec::{Codec, MessagePack, Postcard};
pub use migration::Migration;
pub use replicated::Replicated;
pub use session::{Resolution, UnresolvedWrite};
pub use state_machine::{Batch, BoxError, Damaged, Row, RowChanges, SnapshotWriter, StateMachine};
pub use transient::Transient;

pub(crate) use applier::{Applier, SnapshotCheck, SnapshotPurpose};
pub(crate) use checks::{Checkpoint, SnapshotHealth};
#[cfg(feature = "testing")]
pub(crate) use difference::{is_equal, locate};
pub(crate) use erased::{AnyProgram, AnyReplies, AnyState, TypedState};
pub(crate) use fields::KnownFields;
pub(crate) use fingerprint::Fingerprint;
use fingerprint::{digest, fingerprint};
pub(crate) use program::{Commands, DataVersion, FIRST_VERSION, Program, Release};
pub(crate) use reply_table::Outcome;
pub(crate) use session::{FORMAT, MARK_FORMAT, PendingWrite, Session};
pub(crate) use snapshot_files::shared_files;

/// Decodes one of the library's own values, which must fill all of `bytes`.
fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    Postcard.decode(bytes)
}
