//! Limits on what one request can cost a replica.
//!
//! A request of a few bytes can cover every key, and a transaction can do so in each of its steps.
//! Every replica pays for that, and pays again when it replays the entry after a crash. Every cost
//! that is not bounded by the request's own size therefore has a limit:
//!
//! | request | cost | limit |
//! |---|---|---|
//! | put | the version that it replaces becomes history | one key |
//! | deletion | the keys that it deletes become history | [`MAX_TOUCHED_BYTES`] |
//! | transaction that writes | what it compares, and the ranges that it deletes | [`MAX_TOUCHED_BYTES`] in total |
//! | | values that it rewrites (`ignore_value`) | [`MAX_REWRITTEN_BYTES`] |
//! | write | what is read for its response, on one replica | [`MAX_RESPONSE_BYTES`], of which the apply thread reads at most [`APPLY_READ_BYTES`] |
//! | read-only transaction | what it compares and reads, on one replica | [`MAX_TOUCHED_BYTES`] |
//! | any request above | scans, which may skip many tombstones | [`MAX_SCANS`] |
//! | put with a lease | ending the lease deletes all its keys | [`MAX_TOUCHED_BYTES`] of keys per lease |
//! | compaction | history is removed in steps, between other commands | [`MAX_REMOVED_BYTES`] per step |
//! | alarm | all alarms are in memory, and copied when one changes | [`MAX_ALARMS`] |
//! | request about a lease, by a user | the keys of the lease are checked | one lookup for each permission of the user; [`MAX_LEASE_LOOKUPS`] for several leases |
//! | change of users or roles | the rows of the role or of its users are replaced | none: only `root` may do it |
//! | member attributes, membership change | one row is replaced | its own size |
//!
//! A command touches the same keys on all replicas. If there are too many, all replicas reject it
//! and it changes nothing. Usually the receiving node rejects it earlier, before it reaches the
//! log.
//!
//! These limits bound time and disk space. The memory for applying a command does not depend on how
//! many keys it changes; see [`COMMIT_BYTES`].

use balsa_memory_budget::SMALL_BYTES;

/// etcd's default for the size of a request, in bytes.
pub const DEFAULT_REQUEST_BYTES: usize = 1536 << 10;

/// etcd's default limit on the number of comparisons, or of steps per branch, in a transaction.
/// This constant must be the same on all replicas, because [`MAX_SCANS`] is derived from it.
pub const DEFAULT_TXN_OPS: u64 = 128;

/// How many copies of each deleted key a delete writes to disk, counting history rows and
/// tombstones.
pub(crate) const DELETION_COPIES: u64 = 4;

/// How many bytes of keys one request may compare or delete, and how many a read-only transaction
/// may read.
///
/// Each key is charged its length plus [`READ_ROW_OVERHEAD`] or [`CHANGED_ROW_OVERHEAD`]. A large
/// value is charged only if it is read. For example, one request can delete a million keys of 100
/// bytes, whatever the size of their values.
///
/// The same limit applies to the keys of a lease, because they are all deleted in one revision.
pub const MAX_TOUCHED_BYTES: u64 = 384 << 20;

/// How many bytes the largest allowed delete writes to disk.
pub const MAX_DELETION_BYTES: u64 = DELETION_COPIES * MAX_TOUCHED_BYTES;

/// The disk space that a store reserves so that it can always delete some keys, in bytes.
///
/// This is enough to delete thousands of typical keys, or the longest key that fits in a request of
/// the default size. A store reserves more if deleting its largest lease needs more.
pub const SMALL_DELETION_BYTES: u64 = 8 << 20;
const _: () = assert!(
    DELETION_COPIES * DEFAULT_REQUEST_BYTES as u64 <= SMALL_DELETION_BYTES,
    "any key can be deleted"
);

/// How many scans of the latest keys one request may start.
///
/// Scans are limited because a scan may have to skip any number of tombstones before it finds a
/// key. A range takes one scan, or three if it has a limit. A request gets this allowance twice:
/// once to find the keys that it touches, and once to build its response.
///
/// This limit applies to a transaction with at most [`DEFAULT_TXN_OPS`] comparisons or steps per
/// branch. The limit grows in proportion for longer transactions, so only a transaction with nested
/// transactions can exceed it.
pub const MAX_SCANS: u64 = 4 * DEFAULT_TXN_OPS;

/// How many bytes of values a transaction may rewrite with `ignore_value`.
pub const MAX_REWRITTEN_BYTES: u64 = 64 << 20;

/// The maximum size of the response to a write, in bytes. A write is rejected before it is proposed
/// if its ranges and `prev_kv` results would exceed this size.
///
/// Each key is charged its length, its value and [`READ_ROW_OVERHEAD`].
pub const MAX_RESPONSE_BYTES: u64 = 256 << 20;
const _: () = assert!(MAX_RESPONSE_BYTES < MAX_TOUCHED_BYTES, "a response can be read later");

/// How many bytes the apply thread may read for the response to a write.
///
/// A response this small needs no permit from the memory budget. A larger response is
/// [deferred](crate::Response::Deferred).
pub const APPLY_READ_BYTES: u64 = SMALL_BYTES;

pub use balsa_kv_types::READ_ROW_OVERHEAD;

/// How many bytes deleting a key is charged, in addition to the key's length. This covers the key's
/// history rows, which include a value of up to [`MAX_INLINE_BYTES`].
pub const CHANGED_ROW_OVERHEAD: u64 = 32 + MAX_INLINE_BYTES as u64;

/// Changed rows are committed to the store once they take this much memory, in bytes, even in the
/// middle of a command.
pub const COMMIT_BYTES: usize = 4 << 20;

/// The memory limit, in bytes, for the changes of entries that are applied before they are fsynced
/// to the log. At this limit, the state machine waits for the fsync before it applies more entries.
pub const UNSYNCED_BYTES: usize = 4 * COMMIT_BYTES;

/// The maximum total length of the keys that one step of a compaction examines, in bytes.
///
/// The limit is high enough for removal to keep up with writes. Every commit performs one step. A
/// commit usually writes at most [`COMMIT_BYTES`], and stores each key at least twice, so it adds
/// at most half that many bytes of keys. A step can therefore remove twice as much as a commit
/// adds.
pub const MAX_REMOVED_BYTES: usize = COMMIT_BYTES;

/// The maximum number of alarms. At this limit, a node rejects requests from operators to raise
/// more.
pub const MAX_ALARMS: usize = 1000;

/// How many bytes of events one watch stream may queue. A single revision may exceed this.
pub const MAX_WATCH_QUEUE_BYTES: usize = 16 << 20;

/// How many lookups a transaction may spend on checking the user's access to the keys of its
/// leases.
///
/// Once the lookups are used up, the transaction is rejected if it refers to a further lease that
/// has keys. The first lease is always checked, however many lookups that takes.
pub const MAX_LEASE_LOOKUPS: usize = 10_000;

/// The maximum lease TTL in seconds, as in etcd.
pub const MAX_LEASE_TTL_SECONDS: i64 = 9_000_000_000;

/// The threshold for measuring the exact cost of a delete before it is proposed, in bytes. A delete
/// is not measured if the estimated size of its keys on disk is smaller.
///
/// The threshold is far below [`MAX_TOUCHED_BYTES`], because the estimate is based on compressed
/// data.
pub(crate) const UNMEASURED_BYTES: u64 = MAX_TOUCHED_BYTES / 24;

/// The size of the largest value that is stored inline with its key, in bytes. Longer values get a
/// separate row.
///
/// For a small value, copying it is cheaper than writing a separate row, and reading it needs no
/// second lookup.
pub const MAX_INLINE_BYTES: usize = 256;

/// The highest revision that a restore or a bump may produce. No real store reaches it. The limit
/// keeps later increments from overflowing.
pub const MAX_REVISION: i64 = 1 << 61;
