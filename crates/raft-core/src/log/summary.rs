//! A summary of the log, which gives the core terms and memberships without reading entries.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};

use crate::entry::{Entry, EntryKind};
use crate::membership::Membership;
use crate::types::{Index, LogId, Term};

/// A position in the log, together with the membership at that position. It describes where a
/// snapshot ends, and where a purged log begins. The membership is included because the entries
/// that defined it may have been purged.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotMeta {
    /// The last entry covered.
    pub position: LogId,
    /// The membership at that entry.
    pub membership: Membership,
}

impl SnapshotMeta {
    /// The bootstrap snapshot of a new cluster: the same on all its nodes.
    pub fn bootstrap(membership: Membership) -> SnapshotMeta {
        SnapshotMeta { position: LogId::ZERO, membership }
    }
}

impl fmt::Display for SnapshotMeta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.position, self.membership)
    }
}

/// A summary of a log: its first and last index, the term of every entry, its memberships, and the
/// size of its parts. It is small even for a long log, since consecutive entries share a term:
///
/// ```text
///   index   41 42 43 44 45 46 47 48          runs  (41, 3) (44, 5) (48, 6)
///   term     3  3  3  5  5  5  5  6          base  40@3    last  48@6
/// ```
///
/// Log stores build it when they open. The core updates it as the log grows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LogSummary {
    /// The position just before the log's first entry.
    base: LogId,
    last: Index,
    /// The first index and the term of each run of entries that share a term, in log order.
    runs: Vec<(Index, Term)>,
    pub(crate) history: MembershipHistory,
    sizes: LogSizes,
}

/// Why entries do not continue a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BrokenLog {
    /// An entry's index is too high, so that it leaves a gap, or so low that it falls into the
    /// purged part of the log.
    Gap {
        /// The index that the entry should have followed.
        last: Index,
        /// The entry's index.
        found: Index,
    },
    /// An entry's term is lower than its predecessor's.
    TermDecreases(LogId),
    /// A membership entry cannot be decoded.
    BadMembership(LogId),
    /// The kind of an entry, or the format of a membership, is unknown. A later version wrote it,
    /// so this node must be upgraded.
    UnknownKind(LogId),
}

impl fmt::Display for BrokenLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BrokenLog::Gap { last, found } => {
                write!(f, "entry {found} does not follow entry {last}")
            }
            BrokenLog::TermDecreases(at) => write!(f, "the term decreases at entry {at}"),
            BrokenLog::BadMembership(at) => {
                write!(f, "the membership in entry {at} cannot be decoded")
            }
            BrokenLog::UnknownKind(at) => write!(
                f,
                "entry {at} is of a kind or format that this version does not know: \
                 upgrade this node"
            ),
        }
    }
}

impl std::error::Error for BrokenLog {}

impl LogSummary {
    /// The summary of an empty log that continues from the position and the membership in `meta`.
    pub fn new(meta: SnapshotMeta) -> LogSummary {
        LogSummary {
            base: meta.position,
            last: meta.position.index,
            runs: Vec::new(),
            history: MembershipHistory::new(meta.position.index, meta.membership),
            sizes: LogSizes::default(),
        }
    }

    /// Replaces the recorded sizes of the entries. A log store may build the summary from entries
    /// without their payloads. The recorded sizes are then too small, and the store must supply the
    /// real ones.
    #[must_use]
    pub fn with_sizes(self, mut sizes: LogSizes) -> LogSummary {
        sizes.purge(self.base.index, self.last);
        LogSummary { sizes, ..self }
    }

    /// The position before the first entry.
    pub fn base(&self) -> LogId {
        self.base
    }

    /// The last entry's position, or [`LogSummary::base`] of an empty log.
    pub fn last(&self) -> LogId {
        LogId { term: self.runs.last().map_or(self.base.term, |run| run.1), index: self.last }
    }

    /// The index of the first entry; in an empty log, the index that it will have.
    pub fn first_index(&self) -> Index {
        self.base.index.next()
    }

    /// The term of the entry at `index`, or of the base; `None` outside the log.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last {
            return None;
        }
        let after = self.runs.partition_point(|(first, _)| *first <= index);
        Some(self.runs[after - 1].1)
    }

    /// Whether the log holds an entry with this index and term.
    pub fn holds(&self, position: LogId) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Searches backwards from `index` for an entry whose term is at most `term`, and returns its
    /// position. The search includes [`LogSummary::base`]. Returns `None` if there is no such
    /// entry.
    pub fn last_at_most(&self, index: Index, term: Term) -> Option<LogId> {
        let mut found = index.min(self.last);
        for (first, run_term) in self.runs.iter().rev() {
            if *first > found {
                continue;
            }
            if *run_term <= term {
                return Some(LogId { term: *run_term, index: found });
            }
            found = first.prev();
        }
        Some(self.base).filter(|base| base.term <= term && base.index <= index)
    }

    /// The current membership.
    pub fn membership(&self) -> &Membership {
        self.history.current()
    }

    /// The index of the last membership change in the log. If the log has no change, this is the
    /// index of [`LogSummary::base`]. An entry that only records a [`TermStart`](crate::TermStart)
    /// does not count as a change.
    pub fn membership_index(&self) -> Index {
        let change =
            self.history.list.iter().rfind(|(index, membership)| !membership.is_term_start(*index));
        change.map_or(self.base.index, |(index, _)| *index)
    }

    /// The membership before the last change. If the log has no change, this is the membership at
    /// its base.
    pub fn membership_before_last(&self) -> &Membership {
        self.history.at(self.membership_index().prev().max(self.base.index))
    }

    /// The position and the membership at `index`; `None` if `index` is outside the log.
    pub fn meta_at(&self, index: Index) -> Option<SnapshotMeta> {
        let term = self.term_at(index)?;
        let membership = self.membership_at(index).clone();
        Some(SnapshotMeta { position: LogId { term, index }, membership })
    }

    /// The membership as of an index in the log.
    pub(crate) fn membership_at(&self, index: Index) -> &Membership {
        self.history.at(index)
    }

    /// Whether the membership at an index is known. A node that joined with an empty membership
    /// does not know the members at any index before its first membership entry.
    pub(crate) fn knows_members_at(&self, index: Index) -> bool {
        !self.membership_at(index).members.is_empty()
    }

    /// Adds the disk space that a write takes in addition to its entries.
    pub(crate) fn add_write_overhead(&mut self) {
        self.sizes.add_write_overhead();
    }

    /// The index up to which the log must be purged so that at most `bytes` remain, as counted by
    /// [`LogSizes`]. If the log is already small enough, this is the index of [`LogSummary::base`].
    /// For a long log the result may be slightly too high.
    pub fn before_last_bytes(&self, bytes: u64) -> Index {
        self.sizes.tail(bytes).map_or(self.last, Index::prev).max(self.base.index)
    }

    /// The size of the entries after an index, as counted by [`LogSizes`].
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let later = self.sizes.ranges.iter().rev().take_while(|(first, _)| *first > index);
        later.map(|(_, bytes)| bytes).sum()
    }

    /// Checks that these consecutive entries continue the log or replace its end.
    ///
    /// # Errors
    ///
    /// [`BrokenLog`] if they do not. It describes the first invalid entry.
    pub fn check(&self, entries: &[Entry]) -> Result<(), BrokenLog> {
        let Some(first) = entries.first() else { return Ok(()) };
        if first.index <= self.base.index || first.index > self.last.next() {
            return Err(BrokenLog::Gap { last: self.last, found: first.index });
        }

        let term = self.term_at(first.index.prev()).expect("the predecessor is in the log");
        let mut before = LogId { term, index: first.index.prev() };

        for entry in entries {
            if entry.index != before.index.next() {
                return Err(BrokenLog::Gap { last: before.index, found: entry.index });
            }
            if entry.term < before.term {
                return Err(BrokenLog::TermDecreases(entry.position()));
            }
            if !entry.kind.is_known() {
                return Err(BrokenLog::UnknownKind(entry.position()));
            }
            membership_of(entry)?;
            before = entry.position();
        }

        Ok(())
    }

    /// Appends an entry. If the log already has an entry at that index, the old entry and all later
    /// entries are removed first.
    ///
    /// # Errors
    ///
    /// [`BrokenLog`] if the entry does not continue the log, which is then left unchanged.
    pub fn append(&mut self, entry: &Entry) -> Result<(), BrokenLog> {
        self.check(std::slice::from_ref(entry))?;
        let membership = membership_of(entry)?;

        if entry.index <= self.last {
            self.truncate(entry.index);
        }
        if self.last().term != entry.term || self.runs.is_empty() {
            self.runs.push((entry.index, entry.term));
        }

        self.last = entry.index;
        self.sizes.push(entry.index, entry.size());
        if let Some(membership) = membership {
            self.history.push(entry.index, membership);
        }
        Ok(())
    }

    /// Removes the entries from `first` on.
    ///
    /// # Panics
    ///
    /// If `first` is not after the base.
    pub fn truncate(&mut self, first: Index) {
        assert!(first > self.base.index, "the start of the log is never replaced");
        if first > self.last {
            return;
        }
        self.runs.retain(|(start, _)| *start < first);
        self.history.truncate(first);
        self.sizes.truncate(first);
        self.last = first.prev();
    }

    /// Removes the entries up to and including `index`.
    ///
    /// # Panics
    ///
    /// If `index` is outside the log.
    pub fn purge(&mut self, index: Index) {
        let term = self.term_at(index).expect("a purge stays within the log");
        let after = self.runs.partition_point(|(first, _)| *first <= index);
        self.runs.drain(..after.saturating_sub(1));

        if index == self.last {
            self.runs.clear();
        } else if let Some(run) = self.runs.first_mut().filter(|run| run.0 <= index) {
            run.0 = index.next();
            let ends_here = self.runs.get(1).is_some_and(|next| next.0 == index.next());
            if ends_here {
                self.runs.remove(0);
            }
        }

        self.base = LogId { term, index };
        self.history.purge(index);
        self.sizes.purge(index, self.last);
    }
}

/// The membership in an entry, if it is a membership entry.
fn membership_of(entry: &Entry) -> Result<Option<Membership>, BrokenLog> {
    if entry.kind != EntryKind::MEMBERSHIP {
        return Ok(None);
    }
    match Membership::decode(entry.format, &entry.payload) {
        Ok(membership) => Ok(Some(membership)),
        Err(_) if entry.format > Membership::FORMAT => {
            Err(BrokenLog::UnknownKind(entry.position()))
        }
        Err(_) => Err(BrokenLog::BadMembership(entry.position())),
    }
}

/// All memberships in a log, in index order. The first is the membership with which the log begins,
/// and each membership entry adds another. The last is the current membership.
///
/// ```text
///   base @40   entry @57   entry @63
///   {a b c}    {a b c d}   {a b c d e}   ← current
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MembershipHistory {
    /// Each membership with the index at which it took effect. The list is never empty.
    pub(crate) list: Vec<(Index, Membership)>,
}

impl MembershipHistory {
    pub(crate) fn new(base: Index, membership: Membership) -> MembershipHistory {
        MembershipHistory { list: vec![(base, membership)] }
    }

    pub(crate) fn push(&mut self, index: Index, membership: Membership) {
        assert!(index > self.index(), "memberships are appended in order");
        self.list.push((index, membership));
    }

    /// Removes the memberships at index `first` and later. Called when those log entries are
    /// replaced.
    pub(crate) fn truncate(&mut self, first: Index) {
        assert!(first > self.list[0].0, "the start of the log is never replaced");
        self.list.retain(|(index, _)| *index < first);
    }

    /// Drops the memberships that are obsolete once the log is purged up to `base`. The membership
    /// that is in effect at `base` becomes the first in the list.
    pub(crate) fn purge(&mut self, base: Index) {
        let keep_from = self.list.partition_point(|(index, _)| *index <= base) - 1;
        self.list.drain(..keep_from);
        self.list[0].0 = base;
    }

    /// The current membership.
    pub(crate) fn current(&self) -> &Membership {
        &self.list[self.list.len() - 1].1
    }

    /// The index at which the current membership took effect. If the log has no membership entry,
    /// this is the index just before the log's first entry.
    pub(crate) fn index(&self) -> Index {
        self.list[self.list.len() - 1].0
    }

    /// The membership at an index, which must not be before the log's base.
    pub(crate) fn at(&self, index: Index) -> &Membership {
        let after = self.list.partition_point(|(start, _)| *start <= index);
        assert!(after > 0, "the index is before the start of the log");
        &self.list[after - 1].1
    }
}

/// The on-disk size of a log, by ranges of consecutive entries.
///
/// A write takes more space than its entries, since it has a header and starts at a new sector. If
/// small entries are written one at a time, headers and padding make up most of the log.
///
/// A log of up to `MAX_RANGES` entries has one range per entry. In a longer log, neighbours share a
/// range to bound memory use, and a size is off by at most 1/2000 of the log.
///
/// Any two `LogSizes` compare as equal. The ranges depend on how a log has grown, so they must not
/// make two logs with the same entries differ.
#[derive(Clone, Debug, Default)]
pub struct LogSizes {
    /// The first index and the size in bytes of each range.
    ranges: VecDeque<(Index, u64)>,
    /// Entries are added to the last range while it has fewer bytes than this.
    range_bytes: u64,
}

/// The maximum number of ranges in [`LogSizes`].
const MAX_RANGES: usize = 4096;

impl LogSizes {
    /// The estimated disk space that a write takes in addition to its entries, in bytes. It
    /// accounts for the write's header and for the padding to the next sector.
    pub const WRITE_OVERHEAD: u64 = 512;

    /// Adds the disk overhead of one write. Call this after pushing the write's last entry.
    pub fn add_write_overhead(&mut self) {
        if let Some((_, last)) = self.ranges.back_mut() {
            *last += LogSizes::WRITE_OVERHEAD;
        }
    }

    /// Adds the next entry, with its [`Entry::size`](crate::Entry::size).
    pub fn push(&mut self, index: Index, bytes: u64) {
        match self.ranges.back_mut() {
            Some((_, last)) if *last < self.range_bytes => *last += bytes,
            _ => self.ranges.push_back((index, bytes)),
        }
        if self.ranges.len() > MAX_RANGES {
            self.range_bytes = self.coarse_range_bytes();
            for (first, bytes) in std::mem::take(&mut self.ranges) {
                self.push(first, bytes);
            }
        }
    }

    /// Removes the entries from `first` on.
    pub fn truncate(&mut self, first: Index) {
        while self.ranges.back().is_some_and(|(start, _)| *start >= first) {
            self.ranges.pop_back();
        }
    }

    /// Removes the entries up to and including `index`. `last` is the log's last index, which is
    /// needed to tell where the last range ends.
    pub fn purge(&mut self, index: Index, last: Index) {
        let end = |next: Option<&(Index, u64)>| next.map_or(last, |(first, _)| first.prev());
        while !self.ranges.is_empty() && end(self.ranges.get(1)) <= index {
            self.ranges.pop_front();
        }
        // The log is shorter after a purge, so new entries can be counted in smaller ranges again.
        self.range_bytes = self.range_bytes.min(self.coarse_range_bytes());
    }

    /// The lowest index such that the entries from there to the end of the log total at most
    /// `bytes`. `None` if the last entry alone is larger.
    fn tail(&self, bytes: u64) -> Option<Index> {
        let mut sum = 0_u64;
        let fits = |(_, bytes_here): &&(Index, u64)| {
            sum = sum.saturating_add(*bytes_here);
            sum <= bytes
        };
        self.ranges.iter().rev().take_while(fits).last().map(|(first, _)| *first)
    }

    /// The size, in bytes, that each range must have for the whole log to fit into `MAX_RANGES / 2`
    /// ranges.
    fn coarse_range_bytes(&self) -> u64 {
        let all: u64 = self.ranges.iter().map(|(_, bytes)| bytes).sum();
        all / (MAX_RANGES as u64 / 2)
    }
}

impl PartialEq for LogSizes {
    fn eq(&self, _: &LogSizes) -> bool {
        true
    }
}

impl Eq for LogSizes {}

impl Hash for LogSizes {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_entry() {
        let gap = BrokenLog::Gap { last: Index(4), found: Index(6) };
        assert_eq!(gap.to_string(), "entry 6 does not follow entry 4");
        let later = BrokenLog::UnknownKind(LogId::new(2, 7)).to_string();
        assert!(later.contains("entry 7@2") && later.ends_with("upgrade this node"), "{later}");
    }

    /// Entries 1 to `last`, of 100 bytes each.
    fn filled(last: u64) -> LogSizes {
        let mut sizes = LogSizes::default();
        (1..=last).for_each(|index| sizes.push(Index(index), 100));
        sizes
    }

    #[test]
    fn a_short_log_is_counted_by_entries() {
        let mut sizes = filled(10);
        assert_eq!(sizes.tail(99), None);
        assert_eq!(sizes.tail(100), Some(Index(10)));
        assert_eq!(sizes.tail(399), Some(Index(8)));
        assert_eq!(sizes.tail(u64::MAX), Some(Index(1)));
        sizes.truncate(Index(9));
        assert_eq!(sizes.tail(200), Some(Index(7)));
        sizes.purge(Index(5), Index(8));
        assert_eq!(sizes.tail(u64::MAX), Some(Index(6)));
        sizes.purge(Index(8), Index(8));
        assert_eq!(sizes.tail(u64::MAX), None);
    }

    #[test]
    fn entries_written_one_by_one_take_more_space() {
        let mut one_by_one = LogSizes::default();
        let mut at_once = filled(8);
        for index in 1..=8 {
            one_by_one.push(Index(index), 100);
            one_by_one.add_write_overhead();
        }
        at_once.add_write_overhead();
        // 1312 bytes are enough for two entries written alone (612 bytes each), or for all eight
        // entries in one write.
        assert_eq!(one_by_one.tail(1312), Some(Index(7)));
        assert_eq!(at_once.tail(1312), Some(Index(1)));
    }

    #[test]
    fn a_long_log_is_counted_in_bounded_memory() {
        let last = 1_000_000;
        let mut sizes = filled(last);
        assert!(sizes.ranges.len() <= MAX_RANGES);
        for kept in [10_000, 500_000, 999_000] {
            let first = sizes.tail(kept * 100).expect("the last entry is smaller").0;
            let exact = last + 1 - kept;
            assert!((exact..exact + last / 1000).contains(&first), "{kept} entries: {first}");
        }
        sizes.purge(Index(last - 100_000), Index(last));
        (last + 1..=2 * last).for_each(|index| sizes.push(Index(index), 100));
        sizes.purge(Index(2 * last - 1000), Index(2 * last));
        (2 * last + 1..=2 * last + 1000).for_each(|index| sizes.push(Index(index), 100));
        assert_eq!(
            sizes.tail(1000),
            Some(Index(2 * last + 991)),
            "new entries are counted exactly"
        );
    }
}
