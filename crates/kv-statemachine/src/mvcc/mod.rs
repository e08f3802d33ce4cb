//! Multi-version concurrency control (MVCC): versioned keys on an ordered store.
//!
//! Every transaction that writes increments the revision. Its changes are numbered from 0 (the
//! sub-revision). A version of a key is current from the revision that wrote it (its *mod
//! revision*) until, but excluding, the revision that replaced or deleted it (its *end*).
//!
//! ```text
//!   revision        2     3     4     5     6     7
//!   put a           ├─ a@2 ─────┤ a@4 ┤
//!   delete a                          ┆
//!   put b                 ├─ b@3 ─────────────────▶
//!
//!   latest   b    create 3 mod 3 version 1 value
//!   changes  2.0  put a: create 2 mod 2 version 1 value
//!            3.0  put b: create 3 mod 3 version 1 value
//!            4.0  put a: create 2 mod 4 version 2 value; previous 2.0
//!            5.0  delete a; previous 4.0
//!   marks    a 5.0  create 2
//! ```
//!
//! # Layout
//!
//! The store uses six keyspaces of a [`StateStore`](balsa_raft_storage::StateStore):
//!
//! | keyspace | key | value |
//! |---|---|---|
//! | `meta` | a name | see [`meta`](crate::state::meta) |
//! | `latest` | the raw key | a version: *create, mod, sub, version, lease*, and *0* with the value or else the value's *length* |
//! | `changes` | revision u64, sub u32 | flags u8; *mod, sub, value length* of the previous version, if there was one; *key length*, key; the version that a put wrote |
//! | `marks` | escaped key, revision u64, sub u32 | the create revision u64 of the version that this change ended |
//! | `leases` | a kind and a number | see [`leases`](crate::state::leases) |
//! | `values` | revision u64, sub u32 | the value that this change wrote, if it exceeds 256 bytes |
//!
//! Fixed-width numbers are big-endian, so they sort numerically. Those in italics are LEB128
//! varints (a lease id as its two's complement). Escaping replaces each `00` with `00 FF` and
//! appends `00 01`, so escaped keys sort like the originals and none is a prefix of another. A
//! key's marks are adjacent, in revision order.
//!
//! `changes` is the whole history, in the order in which it happened. Its rows are appended, which
//! is much cheaper for an ordered store than inserting in the middle of a keyspace. Watches,
//! hashes, backups and compactions read it in order.
//!
//! `latest` has a copy of each key's current version. Reading the latest state touches only
//! `latest` and `values`, so its cost is independent of the length of the history.
//!
//! A large value is written once, and stays in place until its version is compacted. Updates,
//! deletes, counts, lists of keys and restarts do not read it (docs/adr/0016-mvcc-layout.md).
//!
//! To support reads at older revisions, a key's changes form a linked list from newest to oldest.
//! The `marks` keyspace indexes entry points into this list: every deletion, and the change that
//! replaces every eighth version. A read therefore visits at most nine changes per key, however
//! long the key's history is.

pub(crate) mod budget;
pub(crate) mod bulk;
pub(crate) mod counts;
pub(crate) mod listed;
pub(crate) mod overlay;
pub(crate) mod pages;
pub(crate) mod past;
pub(crate) mod range;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod totals;
pub(crate) mod unsynced;
