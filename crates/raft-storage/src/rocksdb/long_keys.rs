//! Splits long keys into several rows, so that RocksDB sees only short ones.
//!
//! RocksDB copies whole keys into the index of each file, and keeps the first and the last key of
//! each file in memory. With keys of a megabyte, every lookup in such a file reads an index of many
//! megabytes, and the process needs about as much memory as the keys take. Partitioning the index
//! does not help with that, because its top level then has the same long keys.
//!
//! So the long keys form a trie. Only the *head* of a key is in the keyspace's own column family.
//! Its *tail* is cut into segments, in a column family that all keyspaces share. With heads and
//! segments of three bytes:
//!
//! ```text
//!   keys          the keyspace       the tails
//!   ab            ab    → value
//!   abcde         abc…               id(abc) de       → value
//!   abcdefgh                         id(abc) def…
//!                                    id(abcdef) gh    → value
//! ```
//!
//! A row that ends with `…`, a zero byte, is a *link*: it says that keys continue in the node for
//! that prefix. It sorts exactly where these keys belong, so a scan stays in order if it follows each
//! link. The id of a node is a hash of its prefix, so a lookup or a put reads no links. A delete
//! removes the links to the nodes that it leaves empty.
//!
//! Keys up to the length of a head never touch the tails.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::Bytes;

use super::ROW_OVERHEAD;
use super::database::{Family, RocksView, corrupt};
use crate::error::StorageError;
use crate::state_store::{Keyspace, Order, Scan};

/// A longer key is split, in bytes.
pub(super) const HEAD_BYTES: usize = 1 << 10;

/// The length of each further part of a key, in bytes.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;

/// The id of a node is the keyspace, this many bytes of its prefix, the hash, and a zero. So the
/// tails of a range of keys are adjacent, and their size can be estimated.
const LOCALITY_BYTES: usize = 64;
const ID_BYTES: usize = 1 + LOCALITY_BYTES + SHA256_OUTPUT_LEN + 1;

/// Whether a key is split.
pub(super) fn is_long(key: &[u8]) -> bool {
    key.len() > HEAD_BYTES
}

/// An upper bound on the memtable memory for the rows of a key, without its value, in bytes.
pub(super) fn stored_bytes(key: &[u8]) -> u64 {
    let tail_rows = key.len().saturating_sub(HEAD_BYTES).div_ceil(SEGMENT_BYTES) as u64;
    key.len() as u64 + ROW_OVERHEAD + tail_rows * (ROW_OVERHEAD + ID_BYTES as u64 + 1)
}

/// The key of the row among the tails that has the value of a long key.
pub(super) fn value_row(keyspace: Keyspace, key: &[u8]) -> Bytes {
    rows_of(keyspace, key).pop().expect("a long key has a tail").1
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

/// Where a row is, and its key.
type Row = (Family, Bytes);

/// The rows of a long key: its links from the head on, and then the row with its value.
fn rows_of(keyspace: Keyspace, key: &[u8]) -> Vec<Row> {
    let (head, mut rest) = key.split_at(HEAD_BYTES);
    let mut rows = vec![(Family::Keyspace(keyspace), link(&[], head).into())];
    let mut id = first_id(keyspace, head);

    while rest.len() > SEGMENT_BYTES {
        let segment;
        (segment, rest) = rest.split_at(SEGMENT_BYTES);
        rows.push((Family::Tails, link(&id, segment).into()));
        id = child_id(&id, segment);
    }

    rows.push((Family::Tails, [&id[..], rest].concat().into()));
    rows
}

fn link(id: &[u8], part: &[u8]) -> Vec<u8> {
    [id, part, &[0]].concat()
}

/// The id of the node in which the keys with this head continue.
fn first_id(keyspace: Keyspace, head: &[u8]) -> Vec<u8> {
    child_id(&[&[keyspace.0], &head[..LOCALITY_BYTES]].concat(), head)
}

/// Clients choose the keys, and two prefixes with the same id would share their tails. So the hash
/// must be a cryptographic one.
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
    /// The nodes that lose a row, by depth and id. With each, the links to it and that row.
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

    /// Returns the rows to write, which include the deletions of the links to empty nodes. `view`
    /// is called for the state before the commit, if that is needed.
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

    /// Deletes the last row of a path.
    fn delete_last(&mut self, path: Vec<Row>) {
        let (family, key) = path.last().expect("a path begins with a head").clone();
        if family == Family::Tails {
            self.shrinking.insert((path.len(), key.slice(..ID_BYTES)), path);
        }
        self.rows.insert((family, key), None);
    }

    /// Whether a node has no rows after this commit. `deleted` is one of the rows that it loses.
    fn is_empty(&self, view: &RocksView, id: &Bytes, deleted: &[u8]) -> Result<bool, StorageError> {
        let end = Bytes::from(end_of_node(id));
        let mut written =
            self.rows.range((Family::Tails, id.clone())..(Family::Tails, end.clone()));
        if written.any(|(_, value)| value.is_some()) {
            return Ok(false);
        }

        // A range is deleted in ascending order, over many commits. Starting at the beginning of
        // the node would skip the tombstones of all earlier commits each time.
        for (start, end) in [(deleted, &end[..]), (&id[..], deleted)] {
            for row in view.rows(Family::Tails, start, Some(end), Order::Ascending) {
                if !self.rows.contains_key(&(Family::Tails, row?.0)) {
                    return Ok(false);
                }
            }
        }

        Ok(true)
    }
}

/// A scan of a keyspace that follows the links.
pub(super) struct KeyScan<'a> {
    view: &'a RocksView,
    keyspace: Keyspace,
    order: Order,
    bounds: LongBounds,
    heads: Scan<'a>,
    /// The nodes below the current head. They have no open iterators, since each would pin blocks.
    nodes: Vec<Node>,
    /// The prefix of the last of these nodes.
    prefix: Vec<u8>,
}

/// The rows of a node that a scan has yet to visit.
struct Node {
    id: Vec<u8>,
    /// Inclusive.
    lower: Vec<u8>,
    /// Exclusive.
    upper: Vec<u8>,
    bounds: LongBounds,
}

/// What is left of a scan's bounds after the prefix of a node, if they continue beyond its rows.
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
                // Following such a row as a link would skip its key in silence.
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
    /// The node that the link for `part` leads to. A bound applies to it only if it continues with
    /// that part; otherwise all keys of the node are within the bound.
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
        let row = view.rows(Family::Tails, &self.lower, Some(&self.upper), order).next();
        let Some((key, value)) = row.transpose()? else { return Ok(None) };
        match order {
            Order::Ascending => self.lower = [&key[..], &[0]].concat(),
            Order::Descending => self.upper = key.to_vec(),
        }
        Ok(Some((key, value)))
    }
}

/// The first row of a node that may have or lead to keys from `start` on. Its rows have up to
/// `part_bytes` of a key.
fn lower_bound(id: &[u8], start: &[u8], part_bytes: usize) -> Vec<u8> {
    if start.len() > part_bytes { link(id, &start[..part_bytes]) } else { [id, start].concat() }
}

/// The first row of a node that neither has nor leads to keys before `end`.
fn upper_bound(id: &[u8], end: &[u8], part_bytes: usize) -> Vec<u8> {
    if end.len() > part_bytes {
        [&link(id, &end[..part_bytes])[..], &[0]].concat()
    } else {
        [id, end].concat()
    }
}
