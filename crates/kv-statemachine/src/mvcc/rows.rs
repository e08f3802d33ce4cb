//! The store's rows and their encoding. See [`mvcc`](super) for the layout of the keyspaces.

use balsa_raft_storage::{Cursor, Keyspace, Order, StateView, StorageError};
use bytes::Bytes;

use crate::types::ids::{LeaseId, Revision};
use crate::types::limits::{MAX_INLINE_BYTES, READ_ROW_OVERHEAD};
use crate::types::response::KeyValue;

// The store's keyspaces.
pub(crate) const META: Keyspace = Keyspace(0);
pub(crate) const LATEST: Keyspace = Keyspace(1);
pub(crate) const CHANGES: Keyspace = Keyspace(2);
pub(crate) const MARKS: Keyspace = Keyspace(3);
pub(crate) const LEASES: Keyspace = Keyspace(4);
pub(crate) const VALUES: Keyspace = Keyspace(5);
pub(crate) const KEYSPACE_COUNT: usize = 6;
/// The names of the keyspaces, indexed by number.
pub(crate) const KEYSPACE_NAMES: [&str; KEYSPACE_COUNT] =
    ["meta", "latest", "changes", "marks", "leases", "values"];

/// Identifies a change by revision and sub-revision. Ordered chronologically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Change {
    /// The revision, at least 2.
    pub main: i64,
    /// The number within the revision, from 0.
    pub sub: u32,
}

/// A version of a key, without the key. `B` is `&[u8]` while the value is borrowed from a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version<B = Bytes> {
    /// The revision in which the key was created.
    pub create: i64,
    /// The change that wrote this version.
    pub written: Change,
    /// The number of writes since the key was created, including the first.
    pub version: i64,
    /// The lease id, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    pub value: Value<B>,
}

/// Where the value of a version is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value<B = Bytes> {
    /// The value is held in the version itself. On disk, only values of up to [`MAX_INLINE_BYTES`]
    /// are stored this way.
    Inline(B),
    /// The value is in the `values` keyspace, keyed by the change that wrote the version.
    Separate { bytes: u32 },
}

/// A row of `changes`: a put or a deletion of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChangeRow<B = Bytes> {
    pub at: Change,
    pub key: B,
    /// The version that a put wrote; `None` for a deletion.
    pub written: Option<Version<B>>,
    /// The version that the change replaced or deleted; `None` if the key did not exist.
    pub previous: Option<VersionLink>,
    /// Whether the change has a row in `marks`; see [`MARK_INTERVAL`].
    pub is_marked: bool,
}

/// Points to a version, which a compaction may have removed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionLink {
    /// The change that wrote the version. The version is stored in that change's row.
    pub written: Change,
    /// The length of the version's value, so that a compaction can remove the version without
    /// reading it.
    pub value_bytes: usize,
}

/// An entry point into the history of one key, as stored in the `marks` keyspace. The key itself is
/// not included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub at: Change,
    /// The create revision of the version that the marked change replaced or deleted. A read at a
    /// revision before `create` can skip this version without looking it up.
    pub create: i64,
}

/// How often a key's changes get a row in `marks`, the index of entry points into its history.
///
/// A read at an old revision seeks to the key's first mark after that revision, and follows the
/// key's changes backwards from there. A put gets a mark if it replaces version 8, 16, 24 and so
/// on. Every deletion gets a mark too.
pub(crate) const MARK_INTERVAL: i64 = 8;

impl<B: AsRef<[u8]>> Version<B> {
    /// The length of the value.
    pub(crate) fn value_bytes(&self) -> usize {
        match &self.value {
            Value::Inline(value) => value.as_ref().len(),
            Value::Separate { bytes } => *bytes as usize,
        }
    }

    /// Whether the value is too long to be stored inline.
    pub(crate) fn is_large(&self) -> bool {
        self.value_bytes() > MAX_INLINE_BYTES
    }

    /// Returns the same version, with an inline value converted by `convert`.
    pub(crate) fn map<'a, C>(&'a self, convert: impl FnOnce(&'a [u8]) -> C) -> Version<C> {
        let Version { create, written, version, lease, .. } = *self;
        let value = match &self.value {
            Value::Inline(value) => Value::Inline(convert(value.as_ref())),
            Value::Separate { bytes } => Value::Separate { bytes: *bytes },
        };
        Version { create, written, version, lease, value }
    }
}

impl<'a> Version<&'a [u8]> {
    /// Decodes a row of `latest` without copying its value.
    pub(crate) fn parse(row: &'a [u8]) -> Result<Self, StorageError> {
        Version::parse_fields(row).ok_or_else(|| corrupt("latest", row))
    }

    #[inline]
    fn parse_fields(mut rest: &'a [u8]) -> Option<Self> {
        let create = take_varint(&mut rest)? as i64;
        let written = take_change(&mut rest)?;
        let version = take_varint(&mut rest)? as i64;
        let lease = LeaseId(take_varint(&mut rest)? as i64);
        let value = match u32::try_from(take_varint(&mut rest)?).ok()? {
            0 => Value::Inline(rest),
            bytes if bytes as usize > MAX_INLINE_BYTES && rest.is_empty() => {
                Value::Separate { bytes }
            }
            _ => return None,
        };
        Some(Version { create, written, version, lease, value })
    }
}

impl Version {
    /// The version that a transaction's comparisons use for a key that does not exist.
    pub(crate) const MISSING: Version = Version {
        create: 0,
        written: Change { main: 0, sub: 0 },
        version: 0,
        lease: LeaseId::NONE,
        value: Value::Inline(Bytes::new()),
    };

    /// The same version, with an inline value borrowed.
    pub(crate) fn borrowed(&self) -> Version<&[u8]> {
        self.map(|value| value)
    }

    /// Reads the value.
    pub(crate) fn value(&self, view: &dyn StateView) -> Result<Bytes, StorageError> {
        if let Value::Inline(value) = &self.value {
            return Ok(value.clone());
        }
        let id = self.written.encode();
        let found = view.get(VALUES, &id)?.filter(|value| value.len() == self.value_bytes());
        found.ok_or_else(|| corrupt("values", &id))
    }

    /// The version without its value.
    pub(crate) fn without_value(self) -> Version {
        Version { value: Value::Inline(Bytes::new()), ..self }
    }

    /// What [`KeyValue::memory_bytes`] would return, without reading the value.
    pub(crate) fn memory_bytes(&self, key: &[u8]) -> u64 {
        READ_ROW_OVERHEAD + (key.len() + self.value_bytes()) as u64
    }

    /// Converts the version to the [`KeyValue`] that a response contains.
    pub(crate) fn to_kv(
        &self,
        view: &dyn StateView,
        key: &Bytes,
    ) -> Result<KeyValue, StorageError> {
        self.clone().into_kv(view, key.clone())
    }

    /// Like [`Version::to_kv`], but takes ownership. The first clone of a `Bytes` allocates, which
    /// adds up in a list.
    pub(crate) fn into_kv(
        self,
        view: &dyn StateView,
        key: Bytes,
    ) -> Result<KeyValue, StorageError> {
        Ok(KeyValue {
            key,
            create_revision: Revision(self.create),
            mod_revision: Revision(self.written.main),
            version: self.version,
            lease: self.lease,
            value: match self.value {
                Value::Inline(value) => value,
                Value::Separate { .. } => self.value(view)?,
            },
        })
    }

    /// Returns a [`Mark`] for the change that wrote this version. A read at an old revision follows
    /// the key's history backwards from this mark if the `marks` keyspace has no closer entry
    /// point.
    pub(crate) fn as_mark(&self) -> Mark {
        Mark { at: self.written, create: self.create }
    }

    /// A link to this version.
    pub(crate) fn link(&self) -> VersionLink {
        VersionLink { written: self.written, value_bytes: self.value_bytes() }
    }

    /// Encodes the version as a row of `latest`. A large value is left out.
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(VERSION_FIELDS_BYTES + self.inline_value().len());
        self.encode_into(&mut out);
        out.into()
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        put_varint(out, self.create as u64);
        put_varint(out, self.written.main as u64);
        put_varint(out, u64::from(self.written.sub));
        put_varint(out, self.version as u64);
        put_varint(out, self.lease.0 as u64);
        put_varint(out, if self.is_large() { self.value_bytes() as u64 } else { 0 });
        out.extend_from_slice(self.inline_value());
    }

    /// The value if it is small enough to be stored inline, and otherwise an empty slice.
    fn inline_value(&self) -> &[u8] {
        match &self.value {
            Value::Inline(value) if !self.is_large() => value,
            Value::Inline(_) | Value::Separate { .. } => &[],
        }
    }

    /// Decodes a row of `latest`.
    pub(crate) fn decode(row: &Bytes) -> Result<Version, StorageError> {
        Ok(Version::parse(row)?.map(|value| row.slice_ref(value)))
    }
}

/// The usual length of a version's fields other than the value, in bytes.
const VERSION_FIELDS_BYTES: usize = 24;

// The flags in the first byte of a row of `changes`.
const IS_PUT: u8 = 1;
const HAS_PREVIOUS: u8 = 2;
const IS_MARKED: u8 = 4;

impl<B: AsRef<[u8]>> ChangeRow<B> {
    pub(crate) fn is_deletion(&self) -> bool {
        self.written.is_none()
    }

    /// How this change affects the number of keys: 1 if it creates a key, -1 if it deletes a key,
    /// and 0 otherwise.
    pub(crate) fn added_keys(&self) -> i64 {
        i64::from(self.written.is_some()) - i64::from(self.previous.is_some())
    }

    /// How many rows this change counts as, for limits on the number of changes read. Each KiB of
    /// the key counts as one extra row, because a key can be a megabyte long.
    pub(crate) fn cost_rows(&self) -> usize {
        1 + self.key.as_ref().len() / 1024
    }

    /// Returns the same change, with its key and an inline value converted by `convert`.
    pub(crate) fn map<'a, C>(&'a self, convert: impl Fn(&'a [u8]) -> C) -> ChangeRow<C> {
        let ChangeRow { at, previous, is_marked, .. } = *self;
        let written = self.written.as_ref().map(|version| version.map(&convert));
        ChangeRow { at, key: convert(self.key.as_ref()), written, previous, is_marked }
    }
}

impl ChangeRow {
    pub(crate) fn encode(&self) -> Bytes {
        let value_bytes = self.written.as_ref().map_or(0, |written| written.inline_value().len());
        let mut out = Vec::with_capacity(2 * VERSION_FIELDS_BYTES + self.key.len() + value_bytes);
        out.push(
            (u8::from(self.written.is_some()) * IS_PUT)
                | (u8::from(self.previous.is_some()) * HAS_PREVIOUS)
                | (u8::from(self.is_marked) * IS_MARKED),
        );

        if let Some(VersionLink { written, value_bytes }) = self.previous {
            put_varint(&mut out, written.main as u64);
            put_varint(&mut out, u64::from(written.sub));
            put_varint(&mut out, value_bytes as u64);
        }
        put_varint(&mut out, self.key.len() as u64);
        out.extend_from_slice(&self.key);
        if let Some(written) = &self.written {
            written.encode_into(&mut out);
        }
        out.into()
    }

    pub(crate) fn decode(id: &[u8], row: &Bytes) -> Result<ChangeRow, StorageError> {
        Ok(ChangeRow::parse(id, row)?.map(|part| row.slice_ref(part)))
    }
}

impl<'a> ChangeRow<&'a [u8]> {
    /// Decodes a row of `changes` without copying its key and value.
    pub(crate) fn parse(id: &[u8], row: &'a [u8]) -> Result<Self, StorageError> {
        let read = || {
            let at = Change::decode(id)?;
            let (&flags, mut rest) = row.split_first()?;
            if flags & !(IS_PUT | HAS_PREVIOUS | IS_MARKED) != 0 {
                return None;
            }

            let mut previous = None;
            if flags & HAS_PREVIOUS != 0 {
                // A link that does not point backwards would make a read loop forever.
                let written = take_change(&mut rest).filter(|written| *written < at)?;
                let value_bytes = u32::try_from(take_varint(&mut rest)?).ok()? as usize;
                previous = Some(VersionLink { written, value_bytes });
            }

            let key_bytes = usize::try_from(take_varint(&mut rest)?).ok()?;
            let (key, rest) = rest.split_at_checked(key_bytes)?;
            let mut written = None;
            if flags & IS_PUT != 0 {
                written = Some(Version::parse_fields(rest).filter(|put| put.written == at)?);
            }

            let is_marked = flags & IS_MARKED != 0;
            Some(ChangeRow { at, key, written, previous, is_marked })
        };

        read().ok_or_else(|| corrupt("changes", id))
    }
}

impl Change {
    /// The length of [`Change::encode`], in bytes.
    pub(crate) const LENGTH: usize = 12;

    /// The first change of a revision.
    pub(crate) fn first_of(main: i64) -> Change {
        Change { main, sub: 0 }
    }

    /// The last possible change of a revision.
    pub(crate) fn last_of(main: i64) -> Change {
        Change { main, sub: u32::MAX }
    }

    /// The next possible change.
    pub(crate) fn next(self) -> Change {
        match self.sub.checked_add(1) {
            Some(sub) => Change { sub, ..self },
            None => Change::first_of(self.main + 1),
        }
    }

    pub(crate) fn encode(self) -> [u8; Change::LENGTH] {
        let mut out = [0; Change::LENGTH];
        out[..8].copy_from_slice(&(self.main as u64).to_be_bytes());
        out[8..].copy_from_slice(&self.sub.to_be_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Change> {
        let bytes: [u8; Change::LENGTH] = bytes.try_into().ok()?;
        let (main, sub) = bytes.split_at(8);
        let main = u64::from_be_bytes(main.try_into().ok()?);
        let sub = u32::from_be_bytes(sub.try_into().ok()?);
        Some(Change { main: i64::try_from(main).ok()?, sub })
    }
}

/// The prefix of all rows of a key in `marks`.
pub(crate) fn escape(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 2 + Change::LENGTH);
    let mut rest = key;
    while let Some(first_zero) = memchr::memchr(0, rest) {
        out.extend_from_slice(&rest[..first_zero]);
        rest = &rest[first_zero..];
        // Zeros often come in runs, and a search for each would take longer.
        while let [0, after @ ..] = rest {
            out.extend_from_slice(&[0, 0xff]);
            rest = after;
        }
    }
    out.extend_from_slice(rest);
    out.extend_from_slice(&[0, 1]);
    out
}

/// The key of a change's row in `marks`.
pub(crate) fn mark_key(key: &[u8], at: Change) -> Bytes {
    let mut out = escape(key);
    out.extend_from_slice(&at.encode());
    out.into()
}

/// The key that [`escape`] turns into `escaped`.
pub(crate) fn unescape(escaped: &[u8]) -> Result<Bytes, StorageError> {
    let read = || {
        let mut rest = escaped.strip_suffix(&[0, 1])?;
        let mut key = Vec::with_capacity(rest.len());
        while let Some(first_zero) = memchr::memchr(0, rest) {
            key.extend_from_slice(&rest[..first_zero]);
            rest = rest[first_zero..].strip_prefix(&[0, 0xff])?;
            key.push(0);
            while let [0, 0xff, after @ ..] = rest {
                key.push(0);
                rest = after;
            }
        }
        key.extend_from_slice(rest);
        Some(key.into())
    };
    read().ok_or_else(|| corrupt("marks", escaped))
}

/// Decodes a row of `marks`, but leaves the key escaped.
pub(crate) fn split_mark<'a>(
    row_key: &'a [u8],
    row: &[u8],
) -> Result<(&'a [u8], Mark), StorageError> {
    let read = || {
        let (escaped, at) = row_key.split_last_chunk::<{ Change::LENGTH }>()?;
        let create = i64::from_be_bytes(row.try_into().ok()?);
        escaped.ends_with(&[0, 1]).then_some((escaped, Mark { at: Change::decode(at)?, create }))
    };
    read().ok_or_else(|| corrupt("marks", row_key))
}

/// The error for a row that cannot be decoded.
pub(crate) fn corrupt(space: &str, row: &[u8]) -> StorageError {
    let start = &row[..row.len().min(64)];
    StorageError::Corrupt {
        file: format!("state keyspace {space}"),
        offset: 0,
        index: None,
        what: format!("cannot decode row {}", start.escape_ascii()),
        advice: StorageError::REPLACE_MEMBER,
    }
}

/// The current version of a key.
pub(crate) fn latest(view: &dyn StateView, key: &[u8]) -> Result<Option<Version>, StorageError> {
    view.get(LATEST, key)?.map(|row| Version::decode(&row)).transpose()
}

/// Finds the version that a key had at a past point in the history: right after the change `after`.
///
/// `newest` is the key's current version, or `None` if the key does not exist now. If there is a
/// current version, it must be newer than the change `after`. The revision of `after` must not be
/// compacted.
pub(crate) fn old_version(
    view: &dyn StateView,
    key: &[u8],
    newest: Option<&Version>,
    after: Change,
) -> Result<Option<Version>, StorageError> {
    let prefix = escape(key);
    let start = [prefix.as_slice(), &after.encode(), &[0]].concat();
    let end = [prefix.as_slice(), &[0xff; Change::LENGTH]].concat();
    let mark = view.scan(MARKS, &start, Some(&end), Order::Ascending).next().transpose()?;
    let first = match mark {
        Some((id, row)) => Some(split_mark(&id, &row)?.1),
        None => newest.map(Version::as_mark),
    };
    first.map_or(Ok(None), |first| follow_changes(view, first, after))
}

/// Finds the newest change of `key`, at or before `revision`, that has a row in the `marks`
/// keyspace.
pub(crate) fn last_mark(
    view: &dyn StateView,
    key: &[u8],
    revision: i64,
) -> Result<Option<Change>, StorageError> {
    let end = mark_key(key, Change::first_of(revision + 1));
    let mark = view.scan(MARKS, &escape(key), Some(&end), Order::Descending).next().transpose()?;
    mark.map(|(id, row)| Ok(split_mark(&id, &row)?.1.at)).transpose()
}

/// Reads a change that must exist.
pub(crate) fn change_at(view: &dyn StateView, at: Change) -> Result<ChangeRow, StorageError> {
    find_change(view, at)?.ok_or_else(|| corrupt("changes", &at.encode()))
}

/// Reads a change, unless a compaction has removed it.
pub(crate) fn find_change(
    view: &dyn StateView,
    at: Change,
) -> Result<Option<ChangeRow>, StorageError> {
    let id = at.encode();
    view.get(CHANGES, &id)?.map(|row| ChangeRow::decode(&id, &row)).transpose()
}

/// Reads the version that a put wrote, which must not be compacted.
pub(crate) fn version_at(view: &dyn StateView, at: Change) -> Result<Version, StorageError> {
    change_at(view, at)?.written.ok_or_else(|| corrupt("changes", &at.encode()))
}

/// Walks backwards through a key's history, starting at a mark, and returns the version that the
/// key had right after the change `after`. Returns `None` if the key did not exist then.
pub(crate) fn follow_changes(
    view: &dyn StateView,
    from: Mark,
    after: Change,
) -> Result<Option<Version>, StorageError> {
    if from.create > after.main {
        return Ok(None);
    }

    let mut change = from.at;
    while change > after {
        let Some(previous) = change_at(view, change)?.previous else { return Ok(None) };
        change = previous.written;
    }
    version_at(view, change).map(Some)
}

/// Iterates over the changes from `first` through revision `last`, inclusive.
pub(crate) fn changes<'a>(
    view: &'a dyn StateView,
    first: Change,
    last: i64,
) -> impl Iterator<Item = Result<ChangeRow, StorageError>> + 'a {
    let end = Change::first_of(last + 1).encode();
    assert!(last >= 0, "revisions are not negative");
    view.scan(CHANGES, &first.encode(), Some(&end), Order::Ascending).map(|row| {
        let (key, row) = row?;
        ChangeRow::decode(&key, &row)
    })
}

/// The keys of a range with their current versions, in ascending order.
pub(crate) struct LatestScan<'a>(Box<dyn Cursor + 'a>);

impl<'a> LatestScan<'a> {
    pub(crate) fn new(view: &'a dyn StateView, start: &[u8], end: Option<&[u8]>) -> Self {
        LatestScan(view.cursor(LATEST, start, end))
    }
}

impl Iterator for LatestScan<'_> {
    type Item = Result<(Bytes, Version), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.0.next().transpose()?.and_then(|(key, row)| {
            Ok((Bytes::copy_from_slice(key), Version::parse(row)?.map(Bytes::copy_from_slice)))
        }))
    }
}

/// Reads a row of `latest`.
pub(crate) fn read_latest(
    row: Result<(Bytes, Bytes), StorageError>,
) -> Result<(Bytes, Version), StorageError> {
    let (key, row) = row?;
    let version = Version::decode(&row)?;
    Ok((key, version))
}

/// Appends a number as LEB128: seven bits per byte, least significant first. The top bit is set if
/// more bytes follow.
fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes a revision and a sub-revision from the start of `bytes`, and advances `bytes` past them.
#[inline]
fn take_change(bytes: &mut &[u8]) -> Option<Change> {
    let main = take_varint(bytes)? as i64;
    let sub = u32::try_from(take_varint(bytes)?).ok()?;
    Some(Change { main, sub })
}

/// Consumes a varint from the front. Returns `None` if it is truncated or overflows.
#[inline]
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for (position, byte) in bytes.iter().enumerate().take(10) {
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            *bytes = &bytes[position + 1..];
            // The tenth byte has room for only one bit.
            return (position < 9 || *byte <= 1).then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_mark(row_key: &[u8], row: &[u8]) -> Result<(Bytes, Mark), StorageError> {
        let (escaped, mark) = split_mark(row_key, row)?;
        Ok((unescape(escaped)?, mark))
    }

    fn version() -> Version {
        let written = Change { main: 300, sub: 2 };
        let value = Value::Inline(Bytes::from_static(b"v"));
        Version { create: 2, written, version: 5, lease: LeaseId(-1), value }
    }

    #[test]
    fn rows_round_trip() {
        let version = version();
        assert_eq!(Version::decode(&version.encode()).unwrap(), version);
        let separate = Version { value: Value::Separate { bytes: 300 }, ..version.clone() };
        assert_eq!(Version::decode(&separate.encode()).unwrap(), separate);

        let at = version.written;
        let link = VersionLink { written: Change { main: 7, sub: 1 }, value_bytes: 300 };
        for written in [None, Some(version), Some(separate)] {
            for (previous, is_marked) in [(None, false), (Some(link), false), (Some(link), true)] {
                let key = Bytes::from_static(b"\0k");
                let row = ChangeRow { at, key, written: written.clone(), previous, is_marked };
                assert_eq!(ChangeRow::decode(&at.encode(), &row.encode()).unwrap(), row);
            }
        }
    }

    #[test]
    fn corrupt_rows_are_rejected() {
        let error = Version::decode(&Bytes::from_static(&[2, 0x80])).unwrap_err();
        assert!(error.to_string().contains("latest"), "{error}");
        let small_but_separate = Bytes::from_static(&[2, 2, 0, 1, 0, 5]);
        assert!(Version::decode(&small_but_separate).is_err());
        let row = Bytes::from_static(&[9]);
        assert!(ChangeRow::decode(&[0; 12], &row).is_err());
        assert!(ChangeRow::decode(&[0; 11], &Bytes::from_static(&[0])).is_err());

        let at = version().written;
        let previous = Some(version().link());
        let cycle = ChangeRow { at, key: "k".into(), written: None, previous, is_marked: true };
        assert!(ChangeRow::decode(&at.encode(), &cycle.encode()).is_err());

        assert!(decode_mark(b"short", &[0; 8]).is_err());
        assert!(decode_mark(b"a\0b\0\x01000000000000", &[0; 8]).is_err());
        assert!(decode_mark(&mark_key(b"a", at), &[0; 7]).is_err());
    }

    /// Existing disks contain these bytes, so they must never change.
    #[test]
    fn golden_rows() {
        let version = version();
        assert_eq!(
            version.encode().escape_ascii().to_string(),
            "\\x02\\xac\\x02\\x02\\x05\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\x01\\x00v"
        );
        assert_eq!(
            mark_key(b"a\0", version.written).escape_ascii().to_string(),
            "a\\x00\\xff\\x00\\x01\\x00\\x00\\x00\\x00\\x00\\x00\\x01,\\x00\\x00\\x00\\x02"
        );

        let change = ChangeRow {
            at: version.written,
            key: Bytes::from_static(b"k"),
            written: Some(Version { lease: LeaseId(3), ..version }),
            previous: Some(VersionLink { written: Change { main: 7, sub: 1 }, value_bytes: 9 }),
            is_marked: true,
        };
        assert_eq!(change.encode()[..], *b"\x07\x07\x01\x09\x01k\x02\xac\x02\x02\x05\x03\x00v");
    }

    /// Escaped keys sort like the originals and all versions of a key are adjacent, whatever bytes
    /// the keys contain.
    #[test]
    fn marks_sort_by_key_then_revision() {
        let mut keys = vec![Vec::new()];
        for length in 0..3 {
            for key in keys.clone().iter().filter(|key| key.len() == length) {
                for byte in [0, 1, 2, 0xfe, 0xff] {
                    keys.push([key.as_slice(), &[byte]].concat());
                }
            }
        }
        keys.sort();
        let changes = [
            Change { main: 2, sub: 0 },
            Change { main: 2, sub: 1 },
            Change { main: 1 << 40, sub: 0 },
        ];
        let rows: Vec<_> =
            keys.iter().flat_map(|key| changes.map(|change| (key, change))).collect();
        let encoded: Vec<_> = rows.iter().map(|(key, at)| mark_key(key, *at)).collect();
        assert!(encoded.windows(2).all(|pair| pair[0] < pair[1]));
        for ((key, change), row) in rows.iter().zip(&encoded) {
            let mark = Mark { at: *change, create: 2 };
            assert_eq!(
                decode_mark(row, &2_i64.to_be_bytes()).unwrap(),
                (Bytes::from((*key).clone()), mark)
            );
        }
    }

    #[test]
    fn varints_round_trip() {
        for number in [0, 1, 127, 128, 300, 1 << 35, u64::from(u32::MAX), i64::MAX as u64, u64::MAX]
        {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            bytes.push(7);
            let mut rest = bytes.as_slice();
            assert_eq!(take_varint(&mut rest), Some(number));
            assert_eq!(rest, [7]);
        }
    }

    #[test]
    fn incomplete_or_too_large_varints_are_rejected() {
        let too_large = [&[0xff; 9][..], &[2]].concat();
        for bytes in [&[][..], &[0x80], &[0xff; 9], &[0xff; 10], &[0xff; 11], &too_large] {
            assert_eq!(take_varint(&mut &*bytes), None, "{bytes:?}");
        }
    }
}
