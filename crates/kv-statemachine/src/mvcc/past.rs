//! Reads a range of keys as it was right after a past change.
//!
//! This takes two steps. A [`PastScan`] finds out which keys existed then, which is all that a
//! count needs. For a key that has changed since, it returns an entry point into the key's history.
//! [`PastVersions`] then finds the old versions of such keys, for a batch of keys at a time:
//!
//! ```text
//!   changes   … a@7 … b@9 … │ … b@12 … a@13 … a@15 … a@20 (marked) …
//!                           └ the read is at revision 10
//!
//!   backwards, from the entry point:    a@20 ─▶ a@15 ─▶ a@13 ─▶ a@7
//!   forwards, from the revision:        b@12 ─▶ b@9,    a@13 ─▶ a@7
//! ```
//!
//! Following the links backwards takes up to nine lookups for each key. Reading the history
//! forwards finds the right link at once, but passes over the changes of all other keys. So a batch
//! reads forwards for as long as that keeps finding its keys, and follows the links of the rest.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::vec;

use balsa_raft_storage::{Cursor, StateView, StorageError};
use bytes::Bytes;

use super::bulk::get_sorted;
use super::rows::{
    CHANGES, Change, ChangeRow, LatestScan, MARKS, Mark, Version, corrupt, escape, follow_changes,
    split_mark, unescape,
};
use crate::types::limits::CHANGED_ROW_OVERHEAD;

/// What a key was at the point in history that a [`PastScan`] reads.
pub(crate) enum Past {
    /// The scan has only passed over the key. It may appear again.
    Skipped,
    /// The key still has this version.
    Unchanged(Version),
    /// The key has changed since. It was created no later than in the revision that is read.
    Changed(Mark),
}

impl Past {
    /// The version right after the change `after`, with one lookup for each link.
    pub(crate) fn version(
        self,
        view: &dyn StateView,
        after: Change,
    ) -> Result<Option<Version>, StorageError> {
        match self {
            Past::Skipped => Ok(None),
            Past::Unchanged(version) => Ok(Some(version)),
            Past::Changed(mark) => follow_changes(view, mark, after),
        }
    }
}

/// Yields every key that it examines, in ascending order. A key may appear several times, but at
/// most once as anything other than [`Past::Skipped`].
///
/// This merges two scans. The first covers the keys that have a row in `marks` after the past
/// change, which includes all keys that have been deleted since. The second covers `latest`, and
/// finds the remaining keys. Every eighth change of a key is marked, so a key without a newer mark
/// has at most eight newer versions to step back through.
pub(crate) struct PastScan<'a> {
    view: &'a dyn StateView,
    after: Change,
    latest: Peekable<LatestScan<'a>>,
    marked: Peekable<MarkedKeys<'a>>,
}

impl<'a> PastScan<'a> {
    pub(crate) fn new(
        view: &'a dyn StateView,
        start: &[u8],
        end: Option<&[u8]>,
        after: Change,
    ) -> PastScan<'a> {
        PastScan {
            view,
            after,
            latest: LatestScan::new(view, start, end).peekable(),
            marked: MarkedKeys::new(view, start, end, after).peekable(),
        }
    }

    /// Counts the keys that existed.
    pub(crate) fn count_existing(mut self) -> Result<u64, StorageError> {
        let mut count = 0;
        while let Some((_, past)) = self.advance()? {
            let existed = match past {
                // Deletions are marked, so none lies between the key's creation and this mark.
                Past::Changed(mark) if Change::last_of(mark.create) <= self.after => true,
                past => past.version(self.view, self.after)?.is_some(),
            };
            count += u64::from(existed);
        }
        Ok(count)
    }

    /// Returns the keys that existed, with their versions. The caller expects to need `wanted` keys,
    /// so no more than that are read ahead.
    pub(crate) fn versions(self, wanted: usize) -> PastVersions<'a> {
        PastVersions { scan: self, wanted, batch: vec::IntoIter::default() }
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Past)>, StorageError> {
        let order = match (self.latest.peek(), self.marked.peek()) {
            (Some(Ok((latest, _))), Some(Ok((marked, _)))) => latest.cmp(marked),
            (_, None) | (Some(Err(_)), _) => Ordering::Less,
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
        };

        let marked = if order.is_ge() { self.marked.next().transpose()? } else { None };
        let (key, mark) = match marked {
            Some((key, None)) => return Ok(Some((key, Past::Skipped))),
            Some((key, Some(mark))) => {
                // A marked key has changed since, so its latest version is too new.
                if order.is_eq() {
                    self.latest.next();
                }
                (key, mark)
            }
            None => {
                let Some((key, version)) = self.latest.next().transpose()? else { return Ok(None) };
                if version.written <= self.after {
                    return Ok(Some((key, Past::Unchanged(version))));
                }
                (key, version.as_mark())
            }
        };

        let is_newer = mark.create > self.after.main;
        Ok(Some((key, if is_newer { Past::Skipped } else { Past::Changed(mark) })))
    }
}

impl Iterator for PastScan<'_> {
    type Item = Result<(Bytes, Past), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

/// The memory for the keys and the inline values of one batch, in bytes.
const BATCH_BYTES: u64 = 512 << 10;

/// A batch with fewer changed keys than this does not read the history forwards.
const MIN_FORWARD_KEYS: usize = 16;

/// How many more changes a batch may read forwards for each key that it finds there. Reading them
/// costs less than half of what following the key's links would.
const CHANGES_PER_FOUND_KEY: usize = 8;

/// The keys that existed at a past point, in ascending order, with the versions that they had.
pub(crate) struct PastVersions<'a> {
    scan: PastScan<'a>,
    wanted: usize,
    batch: vec::IntoIter<(Bytes, Option<Version>)>,
}

/// The next change to look up for the key at `position` in a batch.
struct Link {
    to: Change,
    position: usize,
}

impl PastVersions<'_> {
    fn advance(&mut self) -> Result<Option<(Bytes, Version)>, StorageError> {
        loop {
            if let Some(found) = self.batch.find_map(|(key, version)| Some((key, version?))) {
                return Ok(Some(found));
            }
            match self.scan.advance()? {
                None => return Ok(None),
                Some((_, Past::Skipped)) => {}
                Some((key, Past::Unchanged(version))) => return Ok(Some((key, version))),
                Some(changed) => self.batch = self.read_batch(changed)?.into_iter(),
            }
        }
    }

    fn read_batch(
        &mut self,
        first: (Bytes, Past),
    ) -> Result<Vec<(Bytes, Option<Version>)>, StorageError> {
        let mut batch = Vec::new();
        let mut links = Vec::new();
        let mut bytes = 0;

        let mut next = Some(first);
        while let Some((key, past)) = next.take() {
            if !matches!(past, Past::Skipped) {
                bytes += CHANGED_ROW_OVERHEAD + key.len() as u64;
            }
            match past {
                Past::Skipped => {}
                Past::Unchanged(version) => batch.push((key, Some(version))),
                Past::Changed(mark) => {
                    links.push(Link { to: mark.at, position: batch.len() });
                    batch.push((key, None));
                }
            }
            if batch.len() < self.wanted && bytes < BATCH_BYTES {
                next = self.scan.advance()?;
            }
        }

        if links.len() >= MIN_FORWARD_KEYS {
            self.shorten_links(&batch, &mut links)?;
        }
        while !links.is_empty() {
            links = self.follow_links(&mut batch, links)?;
        }
        Ok(batch)
    }

    /// Reads the history forwards. The first change of a key there points to the wanted version, and
    /// the key's link is replaced by that pointer. `links` must be in the order of their keys.
    fn shorten_links(
        &self,
        batch: &[(Bytes, Option<Version>)],
        links: &mut [Link],
    ) -> Result<(), StorageError> {
        let PastScan { view, after, .. } = self.scan;
        let mut changes = view.cursor(CHANGES, &after.next().encode(), None);
        let mut missing = links.len();
        let mut allowance = links.len();

        while missing > 0
            && allowance > 0
            && let Some((id, row)) = changes.next()?
        {
            let change = ChangeRow::parse(id, row)?;
            allowance = allowance.saturating_sub(change.cost_rows());

            if let Some(previous) = change.previous.filter(|previous| previous.written <= after)
                && let Ok(at) =
                    links.binary_search_by_key(&change.key, |link| &batch[link.position].0)
            {
                links[at].to = previous.written;
                missing -= 1;
                allowance += CHANGES_PER_FOUND_KEY;
            }
        }
        Ok(())
    }

    /// Looks up the change that each link points to. Stores the versions that are old enough in
    /// `batch`, and returns the next links of the other keys.
    fn follow_links(
        &self,
        batch: &mut [(Bytes, Option<Version>)],
        mut links: Vec<Link>,
    ) -> Result<Vec<Link>, StorageError> {
        links.sort_unstable_by_key(|link| link.to);
        let ids: Vec<_> = links.iter().map(|link| link.to.encode()).collect();
        let ids: Vec<&[u8]> = ids.iter().map(|id| id.as_slice()).collect();

        let mut next = Vec::new();
        get_sorted(self.scan.view, CHANGES, &ids, |at, row| {
            let missing = || corrupt("changes", ids[at]);
            let change = ChangeRow::parse(ids[at], row.ok_or_else(missing)?)?;
            let position = links[at].position;

            if change.at > self.scan.after {
                next.extend(
                    change.previous.map(|previous| Link { to: previous.written, position }),
                );
            } else {
                let version = change.written.ok_or_else(missing)?;
                batch[position].1 = Some(version.map(Bytes::copy_from_slice));
            }
            Ok(())
        })?;
        Ok(next)
    }
}

impl Iterator for PastVersions<'_> {
    type Item = Result<(Bytes, Version), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

/// After skipping this many marks of one key, the iterator seeks instead of stepping.
const STEPS_BEFORE_SEEK: usize = 8;

/// Neighbouring keys tend to be equally busy. So once stepping was in vain, the next seeks follow a
/// single step, until there have been this many.
const EARLY_SEEKS: usize = 16;

/// An iterator over the `marks` keyspace. For each key in a range, it yields the key's first mark
/// after a given change.
///
/// The iterator also yields each key that has no such mark, paired with `None`. Otherwise a single
/// call to `peek` could read all older marks in the range, even if the caller needs only a few keys.
struct MarkedKeys<'a> {
    rows: Box<dyn Cursor + 'a>,
    after: Change,
    /// The escaped key of the most recently read mark; empty before the first mark.
    escaped: Vec<u8>,
    /// That mark, if it has not been examined yet.
    unexamined: Option<Mark>,
    /// How many of the [`EARLY_SEEKS`] are left.
    early_seeks: usize,
}

impl<'a> MarkedKeys<'a> {
    fn new(view: &'a dyn StateView, start: &[u8], end: Option<&[u8]>, after: Change) -> Self {
        let rows = view.cursor(MARKS, &escape(start), end.map(escape).as_deref());
        MarkedKeys { rows, after, escaped: Vec::new(), unexamined: None, early_seeks: 0 }
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Option<Mark>)>, StorageError> {
        if self.unexamined.is_none() {
            self.first_mark_after(Change::last_of(i64::MAX))?;
        }
        let Some(first) = self.unexamined.take() else { return Ok(None) };

        let key = unescape(&self.escaped)?;
        let mark =
            if first.at > self.after { Some(first) } else { self.first_mark_after(self.after)? };
        Ok(Some((key, mark)))
    }

    /// Continues to the current key's first mark after a change. If there is no such mark, this
    /// stops at the first mark of the next key, and leaves it unexamined.
    fn first_mark_after(&mut self, after: Change) -> Result<Option<Mark>, StorageError> {
        let mut steps = 0;
        while let Some((id, row)) = self.rows.next()? {
            let (escaped, mark) = split_mark(id, row)?;
            if *escaped != self.escaped {
                escaped.clone_into(&mut self.escaped);
                self.unexamined = Some(mark);
                break;
            }
            if mark.at > after {
                return Ok(Some(mark));
            }

            steps += 1;
            if steps == STEPS_BEFORE_SEEK || self.early_seeks > 0 {
                self.early_seeks = self.early_seeks.checked_sub(1).unwrap_or(EARLY_SEEKS);
                self.rows.seek(&[&self.escaped[..], &after.encode(), &[0]].concat());
            }
        }
        Ok(None)
    }
}

impl Iterator for MarkedKeys<'_> {
    type Item = Result<(Bytes, Option<Mark>), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}
