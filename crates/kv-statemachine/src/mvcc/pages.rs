//! Remembers the counts of recent pages of lists.
//!
//! Each page of a list reports how many keys remain. The index counts only the latest keys, so a
//! count at the list's revision would have to undo all changes since. With the count of an earlier
//! page, it only has to subtract the keys in between.

use std::collections::VecDeque;
use std::sync::Mutex;

use balsa_panics::lock;
use bytes::Bytes;

use crate::types::request::KeyRange;

/// How many lists are remembered.
const LISTS: usize = 128;
/// Fewer keys are quickly counted again.
const MIN_COUNT: u64 = 256;
/// A list with longer bounds is not remembered, in bytes.
const MAX_RANGE_BYTES: usize = 4 << 10;

/// The last page of each list, oldest first. The keys at a revision never change, so all views of a
/// store share this.
#[derive(Default)]
pub(crate) struct PageCounts(Mutex<VecDeque<PageCount>>);

struct PageCount {
    range: KeyRange,
    revision: i64,
    count: u64,
}

impl PageCount {
    fn precedes(&self, range: &KeyRange, revision: i64) -> bool {
        self.revision == revision
            && self.range.range_end == range.range_end
            && self.range.key <= range.key
    }
}

impl PageCounts {
    /// The start and the count of the nearest page that begins at or before `range`.
    pub(crate) fn find(&self, range: &KeyRange, revision: i64) -> Option<(Bytes, u64)> {
        let pages = lock(&self.0);
        let earlier = pages.iter().filter(|page| page.precedes(range, revision));
        earlier.map(|page| (page.range.key.clone(), page.count)).max()
    }

    /// Records a count in place of the pages before it.
    pub(crate) fn record(&self, range: &KeyRange, revision: i64, count: u64) {
        if count < MIN_COUNT || range.key.len() + range.range_end.len() > MAX_RANGE_BYTES {
            return;
        }

        let mut pages = lock(&self.0);
        pages.retain(|page| !page.precedes(range, revision));
        if pages.len() == LISTS {
            pages.pop_front();
        }

        // Slices would keep the buffer of the whole request alive.
        let range = KeyRange::between(range.key.to_vec(), range.range_end.to_vec());
        pages.push_back(PageCount { range, revision, count });
    }
}
