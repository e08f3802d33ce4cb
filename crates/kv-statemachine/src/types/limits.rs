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
//! | | values that it rewrites (`ignore_value`) | [`MAX_REWRITTEN_BYTES`] of them |
//! | write | what is read for its response, on one replica | [`MAX_RESPONSE_BYTES`]; [`APPLY_READ_BYTES`] of them by apply |
//! | read-only transaction | what it compares and reads, on one replica | [`MAX_TOUCHED_BYTES`] |
//! | each of them | scans, which may skip many tombstones | [`MAX_SCANS`] |
//! | put with a lease | ending the lease deletes all its keys | [`MAX_TOUCHED_BYTES`] of them |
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

/// etcd's default for the number of operations in each list of a transaction. Replicas must agree on
/// it, since [`MAX_SCANS`] depends on it.
pub const DEFAULT_TXN_OPS: u64 = 128;

/// How many times a delete writes each of its keys.
pub(crate) const DELETION_COPIES: u64 = 4;

/// How many bytes of keys one request may compare, delete or, if it is read-only, read. Each key is
/// charged an extra [`READ_ROW_OVERHEAD`] or [`CHANGED_ROW_OVERHEAD`], and a large value only if it
/// is read. So one request can delete a million keys of 100 bytes, whatever their values. A lease
/// holds no more keys than that, since they are deleted in one revision.
pub const MAX_TOUCHED_BYTES: u64 = 384 << 20;

/// What the largest delete writes, in bytes.
pub const MAX_DELETION_BYTES: u64 = DELETION_COPIES * MAX_TOUCHED_BYTES;

/// A store keeps disk space for a delete that writes this many bytes, or for its largest lease. That
/// is enough for thousands of usual keys, or for the longest key of a request of the default size.
pub const SMALL_DELETION_BYTES: u64 = 8 << 20;
const _: () = assert!(
    DELETION_COPIES * DEFAULT_REQUEST_BYTES as u64 <= SMALL_DELETION_BYTES,
    "any key can be deleted"
);

/// How many scans of the latest keys one request may run to find what it touches, and again to
/// build its response. A scan may have to skip any number of tombstones before it finds a key. A
/// range takes one scan, or three if it has a limit.
///
/// This is for a transaction whose lists have at most [`DEFAULT_TXN_OPS`] items. The limit grows in
/// proportion to a longer list, so only nested transactions can reach it.
pub const MAX_SCANS: u64 = 4 * DEFAULT_TXN_OPS;

/// How many bytes of values a transaction may rewrite with `ignore_value`.
pub const MAX_REWRITTEN_BYTES: u64 = 64 << 20;

/// A write is not proposed if its ranges and `prev_kv` would read more than this many bytes of keys
/// and values. Each key is charged an extra [`READ_ROW_OVERHEAD`]. This leaves room below
/// [`MAX_TOUCHED_BYTES`], which applies when they are read from the history after the write.
pub const MAX_RESPONSE_BYTES: u64 = 256 << 20;
const _: () = assert!(MAX_RESPONSE_BYTES < MAX_TOUCHED_BYTES, "a response can be read later");

/// How many bytes apply itself keeps for the response to a write. That little needs no permit. A
/// larger response is [deferred](crate::Response::Deferred).
pub const APPLY_READ_BYTES: u64 = SMALL_BYTES;

/// The charge for reading a key, in addition to its length.
pub const READ_ROW_OVERHEAD: u64 = 128;

/// The charge for deleting a key, in addition to its length. It stands for the key's rows of
/// history, which include a value of up to [`MAX_INLINE_BYTES`].
pub const CHANGED_ROW_OVERHEAD: u64 = 32 + MAX_INLINE_BYTES as u64;

/// Changed rows are committed to the store once they take this much memory, in bytes, even in the
/// middle of a command.
pub const COMMIT_BYTES: usize = 4 << 20;

/// Entries are applied ahead of a slow log until their rows take this much memory, in bytes.
pub const UNSYNCED_BYTES: usize = 4 * COMMIT_BYTES;

/// A compaction step ends once the keys in the examined changes add up to this many bytes. Every
/// committed batch includes one step. The batch's other rows usually total at most
/// [`COMMIT_BYTES`] and contain each key at least twice, so removal outpaces writes.
pub const MAX_REMOVED_BYTES: usize = COMMIT_BYTES;

/// The maximum number of alarms. At the limit, a node stops proposing operator alarms.
pub const MAX_ALARMS: usize = 1000;

/// How many bytes of events one watch stream may queue. A single revision may exceed this.
pub const MAX_WATCH_QUEUE_BYTES: usize = 16 << 20;

/// After this many lookups to authorize its leases, a transaction may not refer to another lease
/// that has keys. The first lease is always checked, however many permissions the user has.
pub const MAX_LEASE_LOOKUPS: usize = 10_000;

/// The maximum lease TTL in seconds, as in etcd.
pub const MAX_LEASE_TTL_SECONDS: i64 = 9_000_000_000;

/// A delete whose keys are estimated to take less than this many bytes is proposed without being
/// measured. This is far below the limit for a delete because data on disk is compressed.
pub(crate) const UNMEASURED_BYTES: u64 = MAX_TOUCHED_BYTES / 24;

/// A longer value is stored apart from its key, in bytes. Up to this size, copying a value when its
/// version ends is cheaper than a separate row, and reading it takes no second lookup.
pub const MAX_INLINE_BYTES: usize = 256;

/// The highest revision that a restore or a bump may produce. No real store reaches it. The limit
/// keeps later increments from overflowing.
pub const MAX_REVISION: i64 = 1 << 61;
