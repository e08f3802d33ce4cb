//! A replicated key-value store with etcd's semantics, as a state machine.
//!
//! ```text
//!            Operation                     entries             commit
//!   client ── check_* ── codec::encode ──▶ (the log) ──▶ KvStateMachine ──▶ StateStore
//!      ▲                                                     │  │
//!      ├──────────────────────── Reply ◀─────────────────────┘  │ publishes
//!      └───── RangeResponse ◀── KvView ◀────── KvReader ◀───────┘
//! ```
//!
//! **Writes** are [`Operation`]s. They are checked ([`check_txn`] and the like), encoded
//! ([`codec`]), replicated by Raft, and applied by [`KvStateMachine`] on every node. The result
//! depends on the log alone, so all replicas are equal.
//!
//! **Reads** do not pass through the log. A [`KvReader`] returns the state after the latest apply
//! as a [`KvView`], in which data, revision and counts are consistent. It answers [`RangeRequest`]s
//! and read-only transactions.
//!
//! **Versions.** Each transaction that writes raises the *revision* by one. Every key can be read
//! as of any revision that is not compacted. A new store is at revision 1.
//!
//! **[Watches](watch)** return the changes of keys.
//!
//! **Alarms** are part of the state. While a member is short of space, all replicas reject puts.
//!
//! **Leases** are part of the state, with their keys. The leader measures their time, and proposes
//! to delete those that have expired.
//!
//! **[Users and roles](auth)** are part of the state. Each command is checked against them.
//!
//! A [`PrefixCounter`] shows operators which prefixes of keys take the most space or get the most
//! writes.
//!
//! **[Background jobs](background)** propose requests without a client, such as compactions.
//!
//! **[Backups](backup)** have the format of etcd's snapshots.
//!
//! Requests and responses have etcd's fields with etcd's meaning, corner cases included. A comment
//! says where the source is etcd's behaviour rather than its documentation.

mod alarm;
pub mod auth;
pub mod background;
pub mod backup;
mod check;
pub mod codec;
mod counts;
mod error;
mod lease;
pub mod limits;
mod machine;
mod measure;
mod meta;
pub mod model;
mod mvcc;
#[cfg(feature = "planted-bugs")]
mod planted;
mod prefixes;
#[cfg(test)]
#[path = "../tests/it/support/random.rs"]
mod random;
mod request;
mod response;
mod txn;
mod view;
pub mod watch;

pub use alarm::{Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, Alarms, cost_bytes};
pub use check::{
    MAX_TXN_DEPTH, check_delete_range, check_grant, check_put, check_range, check_txn,
};
pub use error::{KvError, ReadError};
pub use lease::Lease;
pub use machine::KvStateMachine;
pub use measure::WriteCost;
#[cfg(feature = "planted-bugs")]
pub use planted::Bug;
pub use prefixes::{PrefixCounter, PrefixSummary, PrefixUsage, RecentWrites};
pub use request::{
    CompactRequest, Compare, CompareOperand, CompareResult, DeleteRangeRequest, GrantLeaseRequest,
    KeyRange, LeaseTimeEvent, LeaseTimeRequest, MemberAttributes, Operation, PutRequest,
    RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
pub use response::{
    CompactResponse, DeleteRangeResponse, GrantLeaseResponse, HashKv, KeyValue, PutResponse,
    RangeResponse, Reply, Response, ResponseOp, StateHash, TxnResponse,
};
pub use view::{KvReader, KvView};

// Unit and integration tests share support code, which uses the crate by its name.
#[cfg(test)]
extern crate self as kv_statemachine;
