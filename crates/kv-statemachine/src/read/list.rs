//! Reads a range in parts, so that a list of any size takes little memory.
//!
//! A gRPC message begins with its length, so the size of the whole response must be known before
//! the first part is sent. Each version's row records the length of its value, so a first pass over
//! the rows can compute that size without reading large values. A second pass reads the parts:
//!
//! ```text
//!   first pass    ├── kept, with values ──┼──────────────── measured ────────────────┤
//!   second pass                           ├─── part ───┼─── part ───┼─── part ───┤
//! ```
//!
//! A list that fits in one part has no second pass.

use balsa_memory_budget::Meter;
use bytes::Bytes;

use super::view::KvView;
use crate::codec::listed_bytes;
use crate::mvcc::bulk::key_values;
use crate::mvcc::range::{select, visit_range};
use crate::mvcc::rows::Version;
use crate::types::error::{KvError, ReadError};
use crate::types::ids::Revision;
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::request::RangeRequest;
use crate::types::response::{KeyValue, RangeResponse};

/// The position in a list that is being read in parts. At least one key remains to be read.
///
/// The cursor records the revision of the list, so the list can be continued on any later view
/// until that revision is compacted.
#[derive(Clone, Debug)]
pub struct ListCursor {
    /// The request, with its range narrowed to begin at the next unread key.
    request: RangeRequest,
    keys: u64,
    encoded_bytes: u64,
}

impl ListCursor {
    /// How many bytes the remaining keys add to the protobuf encoding of etcd's `RangeResponse`.
    pub fn encoded_bytes(&self) -> u64 {
        self.encoded_bytes
    }
}

/// Methods for reading a list in parts. A part takes at most `part_bytes`, as measured by
/// [`KeyValue::memory_bytes`], but always contains at least one key.
impl KvView {
    /// Like [`KvView::range_within`], but the response to a [list](RangeRequest::is_list) contains
    /// only the first part of the keys. Its `count` and `more` fields still describe the whole
    /// list.
    ///
    /// # Errors
    ///
    /// Those of [`KvView::range_within`].
    pub fn begin_list(
        &self,
        request: &RangeRequest,
        part_bytes: u64,
        memory: &mut Meter,
    ) -> Result<(RangeResponse, Option<ListCursor>), ReadError> {
        if !request.is_list() {
            return Ok((self.range_within(request, memory)?, None));
        }

        let snapshot = self.snapshot();
        let revision = snapshot.resolve(request.revision.0)?;

        let mut first = ListPart::new(part_bytes);
        let mut rest: Option<ListCursor> = None;
        let mut visited = 0;

        let count = visit_range(snapshot, request, |key, version| {
            visited += 1;
            if request.limit > 0 && visited > request.limit {
                return Ok(());
            }

            if rest.is_none() && first.has_room(&key, &version) {
                return Ok(first.push(key, version, memory)?);
            }

            let rest = rest.get_or_insert_with(|| {
                let mut request = RangeRequest { revision: Revision(revision), ..request.clone() };
                request.range.key = key.clone();
                ListCursor { request, keys: 0, encoded_bytes: 0 }
            });
            rest.keys += 1;
            rest.encoded_bytes += listed_bytes(&key, &version);
            Ok(())
        })?;

        let more = request.limit > 0 && visited > request.limit;
        let kvs = first.read_values(self)?;

        Ok((RangeResponse { revision: Revision(snapshot.revision), kvs, more, count }, rest))
    }

    /// Reads the next part of a list. Also returns a cursor for the rest, if any keys remain.
    ///
    /// # Errors
    ///
    /// [`KvError::TooLarge`] if the part does not fit in `memory`, or a storage error if the disk
    /// fails. On a later view than the one on which the list began, [`KvError::Compacted`] if the
    /// list's revision has been compacted since.
    pub fn continue_list(
        &self,
        cursor: &ListCursor,
        part_bytes: u64,
        memory: &mut Meter,
    ) -> Result<(Vec<KeyValue>, Option<ListCursor>), ReadError> {
        let request = &cursor.request;
        let snapshot = self.snapshot();
        let revision = snapshot.resolve(request.revision.0)?;

        let mut part = ListPart::new(part_bytes);
        let mut rest = cursor.clone();

        let mean_bytes = READ_ROW_OVERHEAD + cursor.encoded_bytes / cursor.keys;
        let expected_keys = cursor.keys.min(part_bytes / mean_bytes + 2);

        for found in snapshot.first_keys(&request.range, revision, expected_keys as usize)? {
            let (key, version) = found?;
            let Some(version) = select(version, request) else { continue };

            if !part.has_room(&key, &version) {
                rest.request.range.key = key;
                return Ok((part.read_values(self)?, Some(rest)));
            }

            rest.keys -= 1;
            rest.encoded_bytes -= listed_bytes(&key, &version);
            part.push(key, version, memory)?;

            if rest.keys == 0 {
                break;
            }
        }

        assert_eq!(rest.encoded_bytes, 0, "the keys at a revision never change");
        Ok((part.read_values(self)?, None))
    }
}

/// The keys of a part, before their values are read.
struct ListPart {
    versions: Vec<(Bytes, Version)>,
    free_bytes: u64,
}

impl ListPart {
    fn new(bytes: u64) -> ListPart {
        ListPart { versions: Vec::new(), free_bytes: bytes }
    }

    fn has_room(&self, key: &[u8], version: &Version) -> bool {
        self.versions.is_empty() || version.memory_bytes(key) <= self.free_bytes
    }

    fn push(&mut self, key: Bytes, version: Version, memory: &mut Meter) -> Result<(), KvError> {
        let bytes = version.memory_bytes(&key);
        if !memory.add(bytes) {
            return Err(KvError::TooLarge);
        }
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
        self.versions.push((key, version));
        Ok(())
    }

    fn read_values(self, view: &KvView) -> Result<Vec<KeyValue>, ReadError> {
        Ok(key_values(view.view.as_ref(), self.versions)?)
    }
}
