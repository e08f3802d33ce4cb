//! Limits for what one request can cost a replica.
//!
//! A request of a few bytes can name every key, and a transaction can do so in each of its steps.
//! Every replica pays for that, and pays again when it replays the entry after a crash. So each
//! cost that is not bounded by the request's own size has a limit:
//!
//! | request | cost | limit |
//! |---|---|---|
//! | put | the value that it replaces becomes history | one value |
//! | deletion | what it deletes becomes history | [`MAX_TOUCHED_BYTES`] |
//! | transaction that writes | what it compares, deletes and replaces | [`MAX_TOUCHED_BYTES`] in total |
//! | | values that it writes again (`ignore_value`) | [`MAX_REWRITTEN_BYTES`] of them |
//! | write | what is read for its response, if a client waits for it | [`MAX_RESPONSE_BYTES`] |
//! | transaction that only reads | what it compares and reads, on one replica | [`MAX_TOUCHED_BYTES`] |
//! | each of them | scans, which may skip many deleted keys | [`MAX_SCANS`] |
//! | put with a lease | the end of the lease deletes all its keys | [`MAX_LEASE_BYTES`] of them |
//! | compaction | history is removed in pieces, between other commands | [`MAX_REMOVED_BYTES`] a piece |
//! | alarm | all alarms are in memory, and copied when one changes | [`MAX_ALARMS`] |
//! | request about a lease, by a user | the keys of the lease are checked | one lookup for each permission of the user; [`MAX_LEASE_LOOKUPS`] for several leases |
//! | change of users or roles | the rows of the role or of its users are replaced | none: only `root` may do it |
//! | member's attributes, change of members | one row is replaced | its own size |
//!
//! A command touches the same keys on all replicas. If they are too many, all replicas reject it,
//! and it changes nothing. Usually the node that received the request rejects it earlier, before it
//! is in the log.

/// How many bytes of keys and values one request may compare, delete, replace or, if it writes
/// nothing, read. Each key counts [`READ_ROW_OVERHEAD`] or [`CHANGED_ROW_OVERHEAD`] more. This is
/// enough to delete a million small keys in one request, or 250,000 of 1 KiB.
///
/// Deleted data take up to three times as much memory until the deletion is written to the store.
pub const MAX_TOUCHED_BYTES: u64 = 384 << 20;

/// How many scans of the latest keys one request may make to find what it touches, and again for
/// its response. A scan may have to skip any number of deleted keys before it finds one. A range is
/// one scan, or three if it has a limit.
pub const MAX_SCANS: u64 = 512;

/// How many bytes of values a transaction may write again by `ignore_value`. Each is written as
/// history and as the new value. Each key counts [`CHANGED_ROW_OVERHEAD`] more.
pub const MAX_REWRITTEN_BYTES: u64 = 64 << 20;

/// How many bytes of keys and values may be read for the response to a write, by ranges and by
/// `prev_kv`. Each key counts [`READ_ROW_OVERHEAD`] more. The apply thread reads them, and only if
/// a client waits for the response.
pub const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// How much a key that is read counts in addition to its key and value.
pub const READ_ROW_OVERHEAD: u64 = 128;

/// How much a key that is deleted or replaced counts in addition to its key and value. This is a
/// third of the memory that its rows need until they are written to the store, without their data.
pub const CHANGED_ROW_OVERHEAD: u64 = 288;

/// One step of a compaction ends when the keys in the changes that it examined have this many
/// bytes. Each batch that is written to the store includes a step. Its other rows usually have 32
/// MiB at most, and contain each key at least twice. So the removal is faster than the writes.
pub const MAX_REMOVED_BYTES: usize = 16 << 20;

/// The maximum number of alarms. At the limit, a node proposes no more alarms for operators.
pub const MAX_ALARMS: usize = 1000;

/// How many bytes all watchers of a member may take: two million with short keys.
pub const MAX_WATCHER_BYTES: u64 = 1 << 30;

/// How many bytes of events may wait in the queue of one stream of watches. One revision may exceed
/// it.
pub const MAX_WATCH_QUEUE_BYTES: usize = 4 << 20;

/// If the events in all queues take more bytes than this, each queue has room for 64 KiB only.
pub const MAX_QUEUED_WATCH_BYTES: u64 = 256 << 20;

/// How many bytes of keys and values one lease may have, since they are deleted in one revision.
/// They count as for [`MAX_TOUCHED_BYTES`].
pub const MAX_LEASE_BYTES: u64 = MAX_TOUCHED_BYTES;

/// After this many lookups for the permissions of its leases, a transaction may name no further
/// lease that has keys. The first lease is always checked, however many permissions the user has.
pub const MAX_LEASE_LOOKUPS: usize = 10_000;

/// The longest TTL of a lease, in seconds. It is that of etcd.
pub const MAX_LEASE_TTL_SECONDS: i64 = 9_000_000_000;

/// A read that goes through at most this many bytes of keys and values counts as small.
pub(crate) const SMALL_READ_BYTES: u64 = 2 << 20;

/// If the disk estimates that a deletion has fewer bytes than this, the deletion is not measured
/// before it is proposed. This is far below the limit of a deletion, since the data on the disk are
/// compressed.
pub(crate) const UNMEASURED_BYTES: u64 = 16 << 20;

/// In this many steps at the beginning of a transaction, a single key that is replaced or deleted
/// is not read just to count its value. Most transactions have no more steps than that, and reading
/// the values would double their cost.
pub(crate) const UNCOUNTED_STEPS: usize = 8;
