//! Multi-version storage of keys on an ordered store.
//!
//! Every transaction that writes raises the revision by one. Its changes are numbered from 0 (the
//! sub-revision). A version of a key is current from the revision that wrote it (its *mod
//! revision*) up to, not including, the revision that replaced or deleted it (its *end*).
//!
//! ```text
//!   revision        2     3     4     5     6     7
//!   put a           ├─ a@2 ─────┤ a@4 ┤
//!   delete a                          ┆
//!   put b                 ├─ b@3 ─────────────────▶
//!
//!   latest   b    → create 3 mod 3 version 1 value
//!   changes  2.0  created a            3.0  created b
//!            4.0  updated a, was 2.0   5.0  deleted a, was 4.0
//!   ended    4.0  a@2: create 2 mod 2 version 1 value
//!            5.0  a@4: create 2 mod 4 version 2 value
//!   marks    a 5.0
//! ```
//!
//! # Layout
//!
//! Six spaces of a [`StateStore`](raft_storage::StateStore):
//!
//! | space | key | value |
//! |---|---|---|
//! | `meta` | a name | see [`meta`](crate::state::meta) |
//! | `latest` | the key as it is | a version: *create, mod, sub, version, lease*, value |
//! | `changes` | revision u64, sub u32 | kind u8, *previous mod, previous sub* unless it created, key |
//! | `ended` | revision u64, sub u32 | the version that this change ended |
//! | `marks` | escaped key, revision u64, sub u32 | nothing |
//! | `leases` | a kind and a number | see [`leases`](crate::state::leases) |
//!
//! Fixed numbers are big-endian, so that they sort as numbers. Those in italics are LEB128 varints
//! (a lease as its two's complement). An escaped key has `00 FF` for each `00` and ends with `00
//! 01`. So escaped keys sort as the keys do, and none is a prefix of another. The marks of a key
//! are adjacent, in the order of their revisions.
//!
//! A put moves the version that it replaces from `latest` to `ended`, so each version is in exactly
//! one place. Rows of `changes` and `ended` are added at the end, which costs an ordered store much
//! less than a row in the middle of a space.
//!
//! A read of the latest state uses only `latest`, so its cost does not depend on the length of the
//! history. For an older revision, the changes of a key form a list from the newest to the oldest:
//! the version that a change ended names the change that wrote it. `marks` are the places where a
//! read enters this list: each deletion, and the change that ended every eighth version. So a read
//! looks at eight changes of a key at most, however many there are.
//!
//! `changes` also lists what happened since a revision, for counts at older revisions, for
//! compactions, for hashes and for notifications.

pub(crate) mod counts;
pub(crate) mod overlay;
pub(crate) mod range;
pub(crate) mod rows;
pub(crate) mod snapshot;
