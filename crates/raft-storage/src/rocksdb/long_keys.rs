//! Splits long keys into several rows, so that RocksDB sees only short ones.
//!
//! RocksDB copies whole keys into the index of each file, and keeps the first and the last key of
//! each file in memory. With keys of a megabyte, every lookup in such a file reads an index of many
//! megabytes, and the process needs about as much memory as the keys take. Partitioning the index
//! does not help with that, because its top level then has the same long keys.
//!
//! This module therefore stores long keys as a trie. Only the first bytes of a key, its *head*, are
//! in the keyspace's own column family. The rest, its *tail*, is cut into segments, which go into a
//! column family that all keyspaces share. This example uses heads and segments of three bytes:
//!
//! ```text
//!   keys          the keyspace       the tails
//!   ab            ab    → value
//!   abcde         abc…               id(abc) de       → value
//!   abcdefgh                         id(abc) def…
//!                                    id(abcdef) gh    → value
//! ```
//!
//! A row that ends with a zero byte, shown as `…`, is a *link*. It says that longer keys with this
//! prefix continue in a trie node among the tails. A link sorts exactly where those keys belong, so
//! a scan stays in order if it follows each link.
//!
//! The id of a node is a hash of its prefix, so a lookup or a put can compute the final row without
//! reading any links. A delete that leaves a node empty also removes the link to that node.
//!
//! A key that fits into a head is stored as an ordinary row.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;

use super::ROW_OVERHEAD;
use super::cursor::BlockUse;
use super::database::{Family, RocksView, corrupt};
use crate::error::StorageError;
use crate::state_store::{Keyspace, Order, Scan};

/// The length of a key's head, in bytes. Only longer keys are split into several rows.
pub(super) const HEAD_BYTES: usize = 1 << 10;

/// The length of each further part of a key, in bytes.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;

/// How many leading bytes of a key are copied into the ids of its trie nodes.
///
/// A node's id consists of the keyspace, these bytes, a hash of the node's prefix, and a zero byte.
/// The copied bytes keep the tails of a key range adjacent, so that their size can be estimated.
const LOCALITY_BYTES: usize = 64;
const ID_BYTES: usize = 1 + LOCALITY_BYTES + SHA256_OUTPUT_LEN + 1;

/// Whether a key is split.
pub(super) fn is_long(key: &[u8]) -> bool {
    key.len() > HEAD_BYTES
}

/// An upper bound on the memtable memory that a key takes, in bytes. It covers all rows of the key,
/// but not the value.
pub(super) fn stored_bytes(key: &[u8]) -> u64 {
    let tail_rows = key.len().saturating_sub(HEAD_BYTES).div_ceil(SEGMENT_BYTES) as u64;
    key.len() as u64 + ROW_OVERHEAD + tail_rows * (ROW_OVERHEAD + ID_BYTES as u64 + 1)
}

/// Returns the RocksDB key under which the value of a long key is stored. That row is in the column
/// family of the tails.
pub(super) fn value_row(keyspace: Keyspace, key: &[u8]) -> Bytes {
    let (id, rest) = walk(keyspace, key, |_, _| {});
    [&id[..], rest].concat().into()
}

/// Bounds that include the tails of all keys from `start` to `end`.
pub(super) fn tails_between(keyspace: Keyspace, start: &[u8], end: Option<&[u8]>) -> [Vec<u8>; 2] {
    let bound = |key: &[u8]| [&[keyspace.0], &key[..key.len().min(LOCALITY_BYTES)]].concat();
    let upper = match end {
        Some(end) if end.len() <= LOCALITY_BYTES => bound(end),
        _ => [&bound(end.unwrap_or_default())[..], &[0xff; ID_BYTES]].concat(),
    };
    [bound(start), upper]
}

/// The column family and the key of a row.
type Row = (Family, Bytes);

/// Returns all rows of a long key in order: first its links, starting with the head, and last the
/// row that holds its value.
fn rows_of(keyspace: Keyspace, key: &[u8]) -> Vec<Row> {
    let mut rows = vec![(Family::Keyspace(keyspace), link(&[], &key[..HEAD_BYTES]).into())];
    let add_link = |id: &[u8], segment: &[u8]| rows.push((Family::Tails, link(id, segment).into()));
    let (id, rest) = walk(keyspace, key, add_link);
    rows.push((Family::Tails, [&id[..], rest].concat().into()));
    rows
}

/// Calls `visit` with the trie node and the segment of each link in a long key's tail. Returns the
/// last node, and the rest of the key.
fn walk(keyspace: Keyspace, key: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> (Vec<u8>, &[u8]) {
    let (head, mut rest) = key.split_at(HEAD_BYTES);
    let mut id = first_id(keyspace, head);
    while rest.len() > SEGMENT_BYTES {
        let segment;
        (segment, rest) = rest.split_at(SEGMENT_BYTES);
        visit(&id, segment);
        id = child_id(&id, segment);
    }
    (id, rest)
}

fn link(id: &[u8], part: &[u8]) -> Vec<u8> {
    [id, part, &[0]].concat()
}

/// The id of the trie node that holds the next segment of all keys that start with `head`.
fn first_id(keyspace: Keyspace, head: &[u8]) -> Vec<u8> {
    child_id(&[&[keyspace.0], &head[..LOCALITY_BYTES]].concat(), head)
}

/// Derives the id of a trie node from its parent's id and the next part of the key.
///
/// The hash must be cryptographic. Clients choose the keys, and two prefixes with the same id would
/// share their tails.
fn child_id(parent: &[u8], part: &[u8]) -> Vec<u8> {
    let mut hash = Context::new(&SHA256);
    hash.update(parent);
    hash.update(part);
    [&parent[..=LOCALITY_BYTES], hash.finish().as_ref(), &[0]].concat()
}

/// The first key after all rows of a node.
fn end_of_node(id: &[u8]) -> Vec<u8> {
    [&id[..ID_BYTES - 1], &[1]].concat()
}

/// The changes that one commit makes to long keys.
#[derive(Default)]
pub(super) struct LongWrites {
    /// The new value of each row; `None` deletes it.
    rows: BTreeMap<Row, Option<Bytes>>,
    /// The trie nodes that lose a row in this commit, keyed by depth and id. Each value is the
    /// chain of links to the node, followed by the deleted row.
    shrinking: BTreeMap<(usize, Bytes), Vec<Row>>,
}

impl LongWrites {
    pub(crate) fn put(&mut self, keyspace: Keyspace, key: &[u8], value: Bytes) {
        let mut path = rows_of(keyspace, key);
        let last = path.pop().expect("a long key has a tail");
        self.rows.insert(last, Some(value));
        self.rows.extend(path.into_iter().map(|link| (link, Some(Bytes::new()))));
    }

    pub(crate) fn delete(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.delete_last(rows_of(keyspace, key));
    }

    /// Returns the rows to write. They include deletes for the links to trie nodes that have become
    /// empty. `view` must return the state before the commit, and is called only if needed.
    pub(crate) fn finish(
        mut self,
        view: impl Fn() -> RocksView,
    ) -> Result<BTreeMap<Row, Option<Bytes>>, StorageError> {
        // The deepest nodes come first, so each node is examined once, after all its children.
        while let Some(((_, id), mut path)) = self.shrinking.pop_last() {
            let (_, deleted) = path.pop().expect("a path ends with the deleted row");
            if self.is_empty(&view(), &id, &deleted)? {
                self.delete_last(path);
            }
        }
        Ok(self.rows)
    }

    /// Deletes the last row of `path`, which lists the rows from a key's head down to that row.
    /// Also notes that the row's trie node may have become empty.
    fn delete_last(&mut self, path: Vec<Row>) {
        let (family, key) = path.last().expect("a path begins with a head").clone();
        if family == Family::Tails {
            self.shrinking.insert((path.len(), key.slice(..ID_BYTES)), path);
        }
        self.rows.insert((family, key), None);
    }

    /// Whether the trie node `id` has no rows left after this commit. The search for a remaining
    /// row starts at `deleted`, a row that the commit deletes from this node.
    fn is_empty(&self, view: &RocksView, id: &Bytes, deleted: &[u8]) -> Result<bool, StorageError> {
        let end = Bytes::from(end_of_node(id));
        let mut written =
            self.rows.range((Family::Tails, id.clone())..(Family::Tails, end.clone()));
        if written.any(|(_, value)| value.is_some()) {
            return Ok(false);
        }

        // Search from the deleted row first, and only then from the start of the node. A key range
        // is deleted in ascending order over many commits, so a search from the start would have to
        // skip the tombstones of all earlier commits each time.
        let mut rows = view.raw_rows(Family::Tails, id, Some(&end), BlockUse::Cached)?;
        for start in [deleted, id] {
            rows.seek(start);
            while let Some(key) = rows.key() {
                if !self.rows.contains_key(&(Family::Tails, Bytes::copy_from_slice(key))) {
                    return Ok(false);
                }
                rows.next();
            }
            rows.status().map_err(|error| view.database().failed("read", &error))?;
        }

        Ok(true)
    }
}

/// A scan of a keyspace that reassembles long keys by following their links.
pub(super) struct KeyScan<'a> {
    view: &'a RocksView,
    keyspace: Keyspace,
    order: Order,
    bounds: LongBounds,
    heads: Scan<'a>,
    /// The stack of trie nodes that the scan has entered below the current head. They keep no
    /// iterators open, because each iterator would pin blocks in memory.
    nodes: Vec<Node>,
    /// The key prefix of the trie node on top of `nodes`.
    prefix: Vec<u8>,
}

/// The rows of a node that a scan has yet to visit.
struct Node {
    id: Vec<u8>,
    /// The inclusive lower bound of the remaining rows.
    lower: Vec<u8>,
    /// The exclusive upper bound of the remaining rows.
    upper: Vec<u8>,
    bounds: LongBounds,
}

/// A scan's bounds with the prefix of the current trie node removed. A bound is `None` if it does
/// not restrict the keys below that node.
struct LongBounds {
    start: Option<Bytes>,
    end: Option<Bytes>,
}

impl<'a> KeyScan<'a> {
    pub(crate) fn new(
        view: &'a RocksView,
        keyspace: Keyspace,
        start: &[u8],
        end: Option<&[u8]>,
        order: Order,
    ) -> KeyScan<'a> {
        let lower = is_long(start).then(|| lower_bound(&[], start, HEAD_BYTES));
        let upper = end.filter(|end| is_long(end)).map(|end| upper_bound(&[], end, HEAD_BYTES));
        let family = Family::Keyspace(keyspace);
        let heads =
            view.rows(family, lower.as_deref().unwrap_or(start), upper.as_deref().or(end), order);

        let if_long = |key: &[u8]| is_long(key).then(|| Bytes::copy_from_slice(key));
        let bounds = LongBounds { start: if_long(start), end: end.and_then(if_long) };
        KeyScan { view, keyspace, order, bounds, heads, nodes: Vec::new(), prefix: Vec::new() }
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        loop {
            let Some(node) = self.nodes.last_mut() else {
                let Some((key, value)) = self.heads.next().transpose()? else { return Ok(None) };
                if !is_long(&key) {
                    return Ok(Some((key, value)));
                }
                // A row with a long key must be a link. Treating anything else as a link would
                // silently skip its key.
                if key[HEAD_BYTES..] != [0] || !value.is_empty() {
                    let directory = self.view.database().directory();
                    return Err(corrupt(directory, "a long key is not split into rows"));
                }

                let head = &key[..HEAD_BYTES];
                self.nodes.push(Node::new(first_id(self.keyspace, head), head, &self.bounds));
                self.prefix = head.to_vec();
                continue;
            };

            let Some((row, value)) = node.next_row(self.view, self.order)? else {
                self.nodes.pop();
                self.prefix.truncate(self.prefix.len().saturating_sub(SEGMENT_BYTES));
                continue;
            };

            let rest = &row[ID_BYTES..];
            if rest.len() <= SEGMENT_BYTES {
                return Ok(Some(([&self.prefix[..], rest].concat().into(), value)));
            }

            let segment = &rest[..SEGMENT_BYTES];
            let child = Node::new(child_id(&node.id, segment), segment, &node.bounds);
            self.nodes.push(child);
            self.prefix.extend_from_slice(segment);
        }
    }
}

impl Iterator for KeyScan<'_> {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

impl Node {
    /// Creates the scan state for the child node that the link for `part` leads to.
    ///
    /// A bound of the parent applies to the child only if it starts with `part`. Otherwise all keys
    /// of the child are within that bound.
    fn new(id: Vec<u8>, part: &[u8], of_parent: &LongBounds) -> Node {
        let rest = |bound: &Option<Bytes>| {
            let bound = bound.as_ref().filter(|bound| bound.starts_with(part))?;
            Some(bound.slice(part.len()..))
        };
        let bounds = LongBounds { start: rest(&of_parent.start), end: rest(&of_parent.end) };

        let lower = lower_bound(&id, bounds.start.as_deref().unwrap_or_default(), SEGMENT_BYTES);
        let upper = match &bounds.end {
            Some(end) => upper_bound(&id, end, SEGMENT_BYTES),
            None => end_of_node(&id),
        };
        Node { id, lower, upper, bounds }
    }

    fn next_row(
        &mut self,
        view: &RocksView,
        order: Order,
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let mut rows = view.rows(Family::Tails, &self.lower, Some(&self.upper), order);
        let Some((key, value)) = rows.next().transpose()? else { return Ok(None) };
        match order {
            // Most nodes have a single row. Another step is cheaper than another iterator.
            _ if rows.next().is_none() => self.upper.clear(),
            Order::Ascending => self.lower = [&key[..], &[0]].concat(),
            Order::Descending => self.upper = key.to_vec(),
        }
        Ok(Some((key, value)))
    }
}

/// Converts a scan's inclusive lower bound into a row key of the node `id`. If `start` is longer
/// than the `part_bytes` that fit in one row, the result is the link that leads towards `start`.
fn lower_bound(id: &[u8], start: &[u8], part_bytes: usize) -> Vec<u8> {
    if start.len() > part_bytes { link(id, &start[..part_bytes]) } else { [id, start].concat() }
}

/// Converts a scan's exclusive upper bound into a row key of the node `id`. If `end` is longer than
/// the `part_bytes` that fit in one row, the range still includes the link that leads towards
/// `end`.
fn upper_bound(id: &[u8], end: &[u8], part_bytes: usize) -> Vec<u8> {
    if end.len() > part_bytes {
        [&link(id, &end[..part_bytes])[..], &[0]].concat()
    } else {
        [id, end].concat()
    }
}
