//! The [`StateMachine`] trait that applications implement, and the deterministic half of
//! exactly-once writes. `balsa-raft-replica` runs both on a node; begin there.
//!
//! ```text
//!   Session ── payload: write id, commands ──▶ (the log) ──▶ Applier ── Batch ──▶ StateMachine
//!      ▲                                                       │ has the reply table
//!      └──────────────────────── Outcome ──────────────────────┘
//! ```
//!
//! A write whose outcome is unknown is sent again, so the log may hold it twice. Every replica keeps
//! a table of the replies to recent writes, and responds to a duplicate from that table instead of
//! applying it (Raft thesis, section 6.3):
//!
//! ```
//! use balsa_raft_core::{Entry, EntryKind, Index, SnapshotMeta, Term};
//! use balsa_raft_machine::{Applier, Commands, FORMAT, Outcome, Replicated, Session};
//! use balsa_raft_storage::RawStateMachine;
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl Replicated for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! let mut session = Session::new(1, 1 << 20);
//! let payload = session.begin(Commands::encode::<Counter>([5])?, None).payload(Index(0));
//! let entry = |index| Entry {
//!     term: Term(1),
//!     index: Index(index),
//!     kind: EntryKind::COMMAND,
//!     format: FORMAT,
//!     payload: payload.clone(),
//!     request: None,
//! };
//!
//! let mut applier = Applier::open(Counter(0), SnapshotMeta::default(), None)?;
//! let mut outcomes = Vec::new();
//! applier.apply(&[entry(1), entry(2)], &|_| true, &mut outcomes)?;
//! assert_eq!(outcomes, [Some(Outcome::Applied(vec![5])), Some(Outcome::Duplicate(vec![5]))]);
//! assert_eq!(applier.state().0, 5);
//! # Ok::<(), balsa_raft_machine::BoxError>(())
//! ```

#![deny(missing_debug_implementations)]

mod applier;
mod canonical;
mod codec;
#[cfg(feature = "planted-bugs")]
mod planted;
mod replicated;
mod reply_table;
mod schema;
mod session;
mod state_machine;
mod version;

pub use applier::{Applier, SnapshotCheck};
pub use codec::{Codec, MessagePack, Postcard};
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use replicated::Replicated;
pub use reply_table::Outcome;
pub use schema::Schema;
pub use session::{
    Commands, FORMAT, MARK_FORMAT, PendingWrite, Resolution, Session, UnresolvedWrite,
};
pub use state_machine::{Batch, BoxError, Row, RowChanges, SnapshotWriter, StateMachine};
pub use version::Program;

/// Decodes one of the library's own values, which must fill all of `bytes`.
fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    Postcard.decode(bytes)
}
