//! Caches key counts between the pages of a paginated range request.
//!
//! Each page reports how many keys remain in the range, as of the revision at which the listing
//! began. The count index covers only the latest revision, so computing that number means undoing
//! all later changes. It is often cheaper to take the count of an earlier page and subtract the
//! keys between the two pages.

use std::collections::VecDeque;
use std::sync::Mutex;

use balsa_panics::lock;
use bytes::Bytes;

use crate::types::request::KeyRange;

/// The maximum number of paginated listings in the cache.
const LISTS: usize = 128;
/// Smaller counts are not cached, because they are cheap to recompute.
const MIN_COUNT: u64 = 256;
/// A range is not cached if its start and end keys together are longer than this, in bytes.
const MAX_RANGE_BYTES: usize = 4 << 10;

/// Caches, for each paginated listing, the key count that its most recent page reported. The oldest
/// listing comes first.
///
/// All views of a store share this cache, because the keys at a given revision never change.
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
    /// Finds the closest cached page of the same listing that starts at or before `range`. Returns
    /// that page's start key, and the number of keys from there to the end of the range.
    pub(crate) fn find(&self, range: &KeyRange, revision: i64) -> Option<(Bytes, u64)> {
        let pages = lock(&self.0);
        let earlier = pages.iter().filter(|page| page.precedes(range, revision));
        earlier.map(|page| (page.range.key.clone(), page.count)).max()
    }

    /// Records the count of a page, replacing the earlier pages of the same listing.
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
