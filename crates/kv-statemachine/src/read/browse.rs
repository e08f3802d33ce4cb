//! Browsing: one level of the key tree, substring search, and the history of a key.
//!
//! ```text
//!   keys                 the level `app/`
//!   app/db/host          app/db/    directory, 2 keys
//!   app/db/port          app/name   key
//!   app/name
//! ```
//!
//! Each call returns a page of results, and the position of the next page. Listing a level seeks
//! past each directory and gets its number of keys from the count index, so the cost does not
//! depend on the size of the directories. At a past revision, a page must also step through the
//! history of the keys that it covers, as a range request does.
//!
//! A page ends early once it has read 4 MiB of rows, including skipped rows. A page may therefore
//! be empty although more pages follow.
//!
//! Levels and searches cover only the keys in a [`Scope`], so that users see the part of the tree
//! that they may read, and no trace of the rest.

use std::ops::ControlFlow::{self, Break, Continue};

use balsa_memory_budget::Meter;
use balsa_raft_storage::StorageError;
use bytes::Bytes;
use memchr::memmem::Finder;

use crate::mvcc::budget::BudgetedView;
use crate::mvcc::rows::{Value, Version, last_mark};
use crate::mvcc::snapshot::Snapshot;
use crate::read::view::KvView;
use crate::types::auth::Caller;
use crate::types::error::{KvError, ReadError};
use crate::types::ids::LeaseId;
use crate::types::limits::READ_ROW_OVERHEAD;
use crate::types::request::KeyRange;

/// A page ends once its keys have this many bytes.
const PAGE_BYTES: u64 = 1 << 20;
/// The read budget for one page of a directory listing or of a search, in bytes. The page ends once
/// it has read this much.
const STEP_BYTES: u64 = 4 << 20;
/// How many bytes of context a search result shows on each side of the match.
const CONTEXT_BYTES: usize = 40;

/// The keys that a caller may browse: those that start with a given prefix and that the caller has
/// permission to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    prefix: Bytes,
    /// The readable key ranges, sorted and disjoint.
    ranges: Vec<KeyRange>,
}

/// Selects a page of a directory listing or of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The key to start at. Smaller keys are omitted.
    pub start: Bytes,
    /// The maximum number of results, at least 1.
    pub limit: usize,
    /// The revision to read at; 0 or less means the latest.
    pub revision: i64,
}

/// A version of a key without its value, or a deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionInfo {
    /// The revision of the put or the deletion.
    pub mod_revision: i64,
    /// The number of puts since the key was created; 0 for a deletion.
    pub version: i64,
    /// The lease id, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// The length of the value.
    pub value_bytes: u64,
}

/// A page of one level of the key tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// The keys and directories of this page in key order, each with its full key or prefix.
    pub children: Vec<(Bytes, Child)>,
    /// The start of the next page, if there is one.
    pub next: Option<Bytes>,
    /// The number of keys in the whole scope.
    pub keys: u64,
}

/// An entry of a [`Level`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Child {
    /// A key without a `/` after the level's prefix.
    Key(VersionInfo),
    /// The keys that share a prefix up to their next `/`.
    Directory {
        /// The number of keys in the directory, including its subdirectories.
        keys: u64,
    },
}

/// What to search for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// The substring.
    pub text: Bytes,
    /// Whether to search the values as well as the keys.
    pub in_values: bool,
    /// Whether to ignore the case of letters in UTF-8.
    pub ignore_case: bool,
}

/// The result of one step of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchStep {
    /// The matching keys, in key order.
    pub matches: Vec<Match>,
    /// The start of the next step, if there is one.
    pub next: Option<Bytes>,
    /// How many keys were examined.
    pub examined: u64,
    /// How many keys remain, at the latest revision.
    pub remaining: u64,
}

/// A key that a search has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Match {
    /// The key.
    pub key: Bytes,
    /// The key's version at the searched revision.
    pub version: VersionInfo,
    /// An excerpt of the value around the first match. Empty if the value does not match.
    pub excerpt: Bytes,
}

/// A page of the history of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyHistory {
    /// The versions and deletions of the key, newest first.
    pub versions: Vec<VersionInfo>,
    /// The revision at which the next page starts, if there is one.
    pub next: Option<i64>,
}

/// Methods for browsing the keys. Like all reads, they check no permissions.
///
/// They fail with [`KvError::Compacted`] or [`KvError::FutureRevision`] if the revision cannot be
/// read, and with [`KvError::TooLarge`] if the result does not fit in `memory`. They also fail if
/// the disk fails.
impl KvView {
    /// Returns the scope of the keys that start with `prefix` and that `caller` may read.
    pub fn scope(&self, caller: &Caller, prefix: Bytes) -> Scope {
        let whole = Scope { ranges: self.auth.readable(caller), prefix: Bytes::new() };
        whole.below(prefix)
    }

    /// Lists one page of the keys and subdirectories directly below the scope's prefix.
    pub fn list(
        &self,
        scope: &Scope,
        cursor: &Cursor,
        memory: &mut Meter,
    ) -> Result<Level, ReadError> {
        // Bypass the cache of counts for paginated listings, so that the directory counts do not
        // evict its entries.
        let snapshot = Snapshot { pages: None, listed: None, ..self.snapshot() };
        let revision = snapshot.resolve(cursor.revision)?;

        let mut level = Level { keys: scope.count(snapshot, revision)?, ..Level::default() };

        let counted = BudgetedView::unlimited(snapshot.view);
        let snapshot = Snapshot { view: &counted, ..snapshot };

        let mut previous = None;
        let mut bytes = 0;

        // Each directory ends the scan, and the next scan starts after it.
        let mut next_scan = Some(cursor.start.clone());
        while let Some(start) = next_scan.take() {
            scope.starting_at(start).examine(snapshot, revision, |key, version| {
                if ends_before(key, &mut previous, counted.spent_bytes()) {
                    level.next = Some(Bytes::copy_from_slice(key));
                    return Ok(Break(()));
                }

                let Some(version) = version else { return Ok(Continue(())) };

                let separator = memchr::memchr(b'/', &key[scope.prefix.len()..]);
                let length = separator.map_or(key.len(), |at| scope.prefix.len() + at + 1);
                let name = Bytes::copy_from_slice(&key[..length]);
                if level.children.len() >= cursor.limit || bytes >= PAGE_BYTES {
                    level.next = Some(name);
                    return Ok(Break(()));
                }
                bytes += charge(memory, &name)?;

                if separator.is_none() {
                    level.children.push((name, Child::Key(VersionInfo::from(&version))));
                    return Ok(Continue(()));
                }
                next_scan = Some(KeyRange::prefix(name.clone()).range_end);
                let keys = scope.below(name.clone()).count(snapshot, revision)?;
                level.children.push((name, Child::Directory { keys }));
                Ok(Break(()))
            })?;
        }
        Ok(level)
    }

    /// Performs one step of a search.
    pub fn search(
        &self,
        scope: &Scope,
        query: &Query,
        cursor: &Cursor,
        memory: &mut Meter,
    ) -> Result<SearchStep, ReadError> {
        let snapshot = Snapshot { pages: None, listed: None, ..self.snapshot() };
        let revision = snapshot.resolve(cursor.revision)?;

        let counted = BudgetedView::unlimited(snapshot.view);
        let snapshot = Snapshot { view: &counted, ..snapshot };

        let mut step = SearchStep::default();
        let mut matcher = Matcher::new(query);
        let mut previous = None;
        let mut bytes = 0;

        scope.starting_at(cursor.start.clone()).examine(snapshot, revision, |key, version| {
            let is_full = step.matches.len() >= cursor.limit || bytes >= PAGE_BYTES;
            if ends_before(key, &mut previous, counted.spent_bytes())
                || (is_full && version.is_some())
            {
                let next = Bytes::copy_from_slice(key);
                step.remaining =
                    scope.starting_at(next.clone()).count(snapshot, snapshot.revision)?;
                step.next = Some(next);
                return Ok(Break(()));
            }

            let Some(version) = version else { return Ok(Continue(())) };
            step.examined += 1;

            let mut excerpt = None;
            if query.in_values {
                let value = match version.value {
                    Value::Inline(value) => value,
                    Value::Separate { .. } => {
                        &version.map(Bytes::copy_from_slice).value(snapshot.view)?
                    }
                };
                excerpt = matcher.find(value).map(|at| {
                    let end = value.len().min(at + query.text.len() + CONTEXT_BYTES);
                    Bytes::copy_from_slice(&value[at.saturating_sub(CONTEXT_BYTES)..end])
                });
            }

            if excerpt.is_some() || matcher.find(key).is_some() {
                let (key, excerpt) = (Bytes::copy_from_slice(key), excerpt.unwrap_or_default());
                bytes += charge(memory, &key)? + charge(memory, &excerpt)?;
                step.matches.push(Match { key, version: VersionInfo::from(&version), excerpt });
            }
            Ok(Continue(()))
        })?;
        Ok(step)
    }

    /// Lists up to `limit` versions and deletions of a key, from `revision` backwards.
    pub fn history(
        &self,
        key: &[u8],
        revision: i64,
        limit: usize,
        memory: &mut Meter,
    ) -> Result<KeyHistory, ReadError> {
        let snapshot = self.snapshot();
        let mut history = KeyHistory::default();
        let mut revision = snapshot.resolve(revision)?;

        while revision >= self.oldest_revision() {
            let info = match snapshot.get(key, revision)? {
                Some(version) => VersionInfo::from(&version),
                // The key does not exist at this revision, so its last mark, if any, is its
                // deletion. Ignore deletions up to the compact revision, which are being removed.
                None => match last_mark(snapshot.view, key, revision)? {
                    Some(deletion) if deletion.main > snapshot.compact_revision => {
                        VersionInfo { mod_revision: deletion.main, ..VersionInfo::default() }
                    }
                    _ => break,
                },
            };

            if history.versions.len() >= limit {
                history.next = Some(revision);
                break;
            }

            charge(memory, &[])?;
            history.versions.push(info);
            revision = info.mod_revision - 1;
        }
        Ok(history)
    }

    /// The oldest revision that can be read, at least 1.
    pub fn oldest_revision(&self) -> i64 {
        self.compact_revision().max(1)
    }
}

impl Scope {
    /// The keys of the scope, as sorted and disjoint ranges.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    /// Narrows the scope to the keys that start with `prefix`, which extends the scope's own
    /// prefix.
    fn below(&self, prefix: Bytes) -> Scope {
        Scope { ranges: self.within(&KeyRange::prefix(prefix.clone())), prefix }
    }

    /// Narrows the scope to the keys at or after `start`.
    fn starting_at(&self, start: Bytes) -> Scope {
        Scope { ranges: self.within(&KeyRange::from_key(start)), prefix: self.prefix.clone() }
    }

    fn within(&self, bounds: &KeyRange) -> Vec<KeyRange> {
        let intersect = |range: &KeyRange| {
            let ends_first =
                bounds.end().is_none_or(|bound| range.end().is_some_and(|end| end < bound));
            let end = if ends_first { &range.range_end } else { &bounds.range_end };
            KeyRange::between((&range.key).max(&bounds.key).clone(), end.clone())
        };
        self.ranges.iter().map(intersect).filter(|range| !range.is_empty()).collect()
    }

    /// Applies [`Snapshot::examine`] to each range, until `visit` breaks.
    fn examine(
        &self,
        snapshot: Snapshot<'_>,
        revision: i64,
        mut visit: impl FnMut(&[u8], Option<Version<&[u8]>>) -> Result<ControlFlow<()>, ReadError>,
    ) -> Result<(), ReadError> {
        for range in &self.ranges {
            if snapshot.examine(range, revision, &mut visit)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn count(&self, snapshot: Snapshot<'_>, revision: i64) -> Result<u64, StorageError> {
        self.ranges.iter().map(|range| snapshot.count(range, revision)).sum()
    }
}

impl<B: AsRef<[u8]>> From<&Version<B>> for VersionInfo {
    fn from(version: &Version<B>) -> VersionInfo {
        VersionInfo {
            mod_revision: version.written.main,
            version: version.version,
            lease: version.lease,
            value_bytes: version.value_bytes() as u64,
        }
    }
}

/// Whether a page has read too much and must end before `key`. A page always finishes the key that
/// it is examining, so that the next page makes progress and repeats nothing. `previous` keeps
/// the key for the next call.
fn ends_before(key: &[u8], previous: &mut Option<Vec<u8>>, read_bytes: u64) -> bool {
    let ends =
        read_bytes >= STEP_BYTES && previous.as_ref().is_some_and(|previous| previous != key);
    key.clone_into(previous.get_or_insert_default());
    ends
}

/// Charges a part of a response to `memory`, and returns the number of bytes charged.
fn charge(memory: &mut Meter, part: &[u8]) -> Result<u64, KvError> {
    let bytes = READ_ROW_OVERHEAD + part.len() as u64;
    if memory.add(bytes) { Ok(bytes) } else { Err(KvError::TooLarge) }
}

/// Finds a substring, in linear time.
struct Matcher {
    finder: Finder<'static>,
    case: Case,
    /// A buffer for the input in lower case.
    lowered: Vec<u8>,
}

/// The letters whose case a search ignores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Exact,
    /// This is much faster, and enough for a text that has only ASCII.
    Ascii,
    Unicode,
}

impl Matcher {
    fn new(query: &Query) -> Matcher {
        let case = match query {
            Query { ignore_case: false, .. } => Case::Exact,
            Query { text, .. } if text.is_ascii() => Case::Ascii,
            _ => Case::Unicode,
        };
        let mut lowered = Vec::new();
        let finder = Finder::new(case.fold(&query.text, &mut lowered)).into_owned();
        Matcher { finder, case, lowered }
    }

    fn find(&mut self, input: &[u8]) -> Option<usize> {
        self.finder.find(self.case.fold(input, &mut self.lowered))
    }
}

impl Case {
    /// Returns `input` in lower case, as far as case is ignored. Every letter keeps its position, so
    /// the few whose lower case has another length stay as they are.
    fn fold<'a>(self, input: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if self == Case::Exact {
            return input;
        }
        input.clone_into(buffer);
        buffer.make_ascii_lowercase();
        if self == Case::Ascii || input.is_ascii() {
            return buffer;
        }

        let mut start = 0;
        for chunk in input.utf8_chunks() {
            for (at, letter) in
                chunk.valid().char_indices().filter(|(_, letter)| !letter.is_ascii())
            {
                // The detour through upper case unites the two forms of the Greek sigma.
                let mut lower = letter.to_uppercase().flat_map(char::to_lowercase);
                if let (Some(lower), None) = (lower.next(), lower.next())
                    && lower.len_utf8() == letter.len_utf8()
                {
                    lower.encode_utf8(&mut buffer[start + at..]);
                }
            }
            start += chunk.valid().len() + chunk.invalid().len();
        }
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_case_of_all_letters_is_ignored_and_positions_stay() {
        let find = |text: &'static str, ignore_case, input: &[u8]| {
            Matcher::new(&Query { text: text.into(), in_values: true, ignore_case }).find(input)
        };
        let input = [b"\xff", "İẞ ÄRGER ΟΔΟΣ".as_bytes()].concat();
        assert_eq!(find("ärger", true, &input), Some(7));
        assert_eq!(find("οδος", true, &input), Some(14));
        assert_eq!(find("İẞ", true, &input), Some(1));
        assert_eq!(find("ärger", false, &input), None);
    }
}
