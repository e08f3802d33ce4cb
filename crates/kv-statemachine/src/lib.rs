//! A replicated key-value store with etcd's semantics, as a Raft state machine.
//!
//! ```text
//!            Operation                     entries             commit
//!   client ── check_* ── codec::encode ──▶ (the log) ──▶ KvStateMachine ──▶ StateStore
//!      ▲                                                     │  │
//!      ├──────────────────────── Reply ◀─────────────────────┘  │ publishes
//!      └───── RangeResponse ◀── KvView ◀────── KvReader ◀───────┘
//! ```
//!
//! **Writes** are [`Operation`]s. They are validated ([`check_txn`] and friends), encoded
//! ([`codec`]), replicated by Raft, and applied by [`KvStateMachine`] on every node. The result
//! depends only on the log, so all replicas are identical.
//!
//! **Reads** bypass the log. A [`KvReader`] returns the latest applied state as a [`KvView`], whose
//! data, revision and counts are consistent. A view serves [`RangeRequest`]s and read-only
//! transactions.
//!
//! **Revisions.** Each transaction that writes increments the *revision*. Any key can be read at
//! any revision that has not been compacted. A new store is at revision 1.
//!
//! **[Watches](watch)** stream changes to keys.
//!
//! **Alarms** are replicated. While a member is low on space, all replicas reject puts.
//!
//! **Leases** and their keys are replicated. The leader tracks their deadlines and proposes the
//! deletion of expired leases.
//!
//! **[Users and roles](auth)** are replicated. Every command is authorized against them.
//!
//! A **[standby]** replays the history of another cluster until it is promoted.
//!
//! A [`PrefixCounter`] shows operators which key prefixes use the most space or get the most
//! writes.
//!
//! Requests and responses have etcd's fields and semantics, including the corner cases. Comments
//! point out where the code follows etcd's actual behaviour rather than its documentation.
//!
//! # Example
//!
//! This applies two puts as Raft would after committing them, and reads the key at both revisions.
//!
//! ```
//! use std::sync::Arc;
//!
//! use balsa_kv_statemachine::raft_core::{Entry, EntryKind, Index, Membership, NodeId,
//! SnapshotMeta, Term}; use balsa_kv_statemachine::raft_storage::RawStateMachine; use
//! balsa_kv_statemachine::raft_storage::memory::{MemoryDisk, MemoryState}; use
//! balsa_kv_statemachine::{KeyRange, KvStateMachine, Operation, PutRequest, RangeRequest}; use
//! balsa_kv_statemachine::{Revision, codec};
//!
//! let store = Arc::new(MemoryState::open(&MemoryDisk::new(), &KvStateMachine::KEYSPACES)?);
//! let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters([NodeId(1)]));
//! let mut machine = KvStateMachine::open(store, bootstrap)?;
//!
//! let put = |index, value: &'static str| Entry {
//!     term: Term(1),
//!     index: Index(index),
//!     kind: EntryKind::COMMAND,
//!     format: codec::FORMAT,
//!     payload: codec::encode(&Operation::Put(PutRequest::new("colour", value))),
//!     request: None,
//! };
//! let mut replies = Vec::new();
//! machine.apply(&[put(1, "green"), put(2, "blue")], &|_| true, &mut replies)?;
//!
//! let view = machine.reader().view();
//! assert_eq!(view.revision(), 3);
//! let latest = RangeRequest::new(KeyRange::single("colour"));
//! assert_eq!(view.range(&latest)?.kvs[0].value, "blue");
//! let older = RangeRequest { revision: Revision(2), ..latest };
//! assert_eq!(view.range(&older)?.kvs[0].value, "green");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Layers
//!
//! Each directory is a layer, and imports only from the layers below it.
//!
//! ```text
//!   backup/       export and import in etcd's snapshot format
//!   background/   jobs that propose commands: auto-compaction, lease expiry
//!   machine/      KvStateMachine and KvReader: apply entries, commit, publish
//!   watch/        the watch hub and watch streams
//!   read/         KvView: ranges, hashes, usage by prefix, browsing
//!   exec/         command execution: transactions, leases, compaction, replay, cost estimates
//!   state/        leases, users and roles, alarms, metadata
//!   codec/        protobuf encoding; the only user of generated types
//!   mvcc/         versioned keys on an ordered store
//!   types/        requests, responses, errors, limits, validation
//! ```

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod background;
pub mod backup;
pub mod codec;
mod exec;
mod machine;
mod mvcc;
#[cfg(feature = "planted-bugs")]
mod planted;
mod read;
mod state;
mod types;
pub mod watch;

pub use machine::KvStateMachine;
pub use machine::activity::{Activity, FinishedCompaction};
pub use machine::reader::KvReader;
pub use machine::reply::Reply;
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use read::browse;
pub use read::hash::HashPart;
pub use read::list::ListCursor;
pub use read::prefixes::{PrefixCounter, PrefixSummary, PrefixUsage, SpaceCursor};
pub use read::view::KvView;
pub use state::alarms::{Alarms, cost_bytes};
pub use types::alarm::{Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource};
pub use types::check::{
    MAX_TXN_DEPTH, check_delete_range, check_grant, check_put, check_range, check_txn,
};
pub use types::error::{KvError, ReadError, storage_error};
pub use types::ids::{LeaseId, Revision};
pub use types::limits;
pub use types::request::{
    CompactRequest, Compare, CompareOperand, CompareResult, DeleteRangeRequest, FIRST_FORMAT,
    FORMAT_VERSION, GrantLeaseRequest, KeyRange, LeaseTimeEvent, LeaseTimeRequest,
    MemberAttributes, Operation, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget,
    TxnRequest,
};
pub use types::response::{
    CompactResponse, DeleteRangeResponse, GrantLeaseResponse, HashKv, KeyValue, Lease, PutResponse,
    RangeResponse, Response, ResponseOp, StateHash, TxnResponse,
};

// The crates whose types appear in this crate's signatures.
pub use {
    balsa_memory_budget as memory_budget, balsa_raft_core as raft_core,
    balsa_raft_storage as raft_storage, bytes,
};

pub mod standby {
    //! A store that replays the history of another cluster, its *source*, with the same revisions.
    //!
    //! ```text
    //!   import_standby ──▶ Replay, SetLeases, Compact ──▶ PrepareCutover ──▶ Promote
    //!                                  │ a difference
    //!                                  ▼
    //!                              diverged: only ForcePromote is left
    //! ```
    //!
    //! The keys and leases of a standby change only through [`StandbyCommand`]s. A standby does not
    //! expire leases or compact history on its own, and it keeps the users of the backup that it
    //! was restored from. After the promotion it is an ordinary store, and each lease starts over
    //! with its full TTL.

    pub use crate::types::standby::{
        ArchivePosition, Cutover, KeyChange, Replay, RevisionChanges, StandbyCommand, StandbyError,
        StandbyState, StandbyStatus, Verification,
    };
}

pub mod auth {
    //! Users, roles and permissions, as in etcd.
    //!
    //! ```text
    //!   Caller ──▶ User ──▶ Role ──▶ Permission: read or write, on a range of keys
    //!                                     ▲
    //!   Operation ── needs ──▶ Need ──────┘ KvView::authorize, and again when it is applied
    //! ```
    //!
    //! Each command in the log carries its [`Caller`]. The state machine checks what the command
    //! [`needs`] against the permissions at that point in the log. While authentication is
    //! disabled, every request is allowed. Users with the [`ROOT`] role are never restricted.
    //!
    //! Changes to users and roles increment the *auth revision*. A caller carries the auth revision
    //! at which its password was verified, and is rejected if the password has been set since. A
    //! login therefore does not outlive its password, and is not valid for a new user with the same
    //! name.
    //!
    //! Passwords and tokens are verified by the node, not here.

    pub use crate::state::auth::AuthState;
    pub use crate::types::auth::{
        AuthChange, AuthError, AuthEvent, AuthStatus, Caller, ROOT, User,
    };
    pub use crate::types::permissions::{
        Access, Permission, RequiredPermission, Role, needs, needs_of_txn,
    };
}
