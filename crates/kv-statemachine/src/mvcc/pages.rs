//! Caches key counts between the pages of a paginated range request.
//!
//! Each page reports how many keys remain in the range, as of the revision at which the listing
//! began. The count index covers only the latest revision, so computing that number means undoing
//! all later changes. It is cheaper to take the count at the last key of the previous page, and
//! subtract the keys since then. Usually that is just the last key itself.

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

/// Where a page has ended.
pub(crate) struct PageEnd {
    /// The last key of the page.
    pub key: Bytes,
    /// How many keys of the page's range come before that key.
    pub preceding: u64,
}

struct PageCount {
    range: KeyRange,
    revision: i64,
    count: u64,
    end: Option<PageEnd>,
}

impl PageCount {
    /// If `range` can continue this page's listing, returns the closest key at or before its start
    /// whose count is known, and that count.
    fn before(&self, range: &KeyRange, revision: i64) -> Option<(&Bytes, u64)> {
        if self.revision != revision || self.range.range_end != range.range_end {
            return None;
        }
        let end = self.end.as_ref().map(|end| (&end.key, self.count - end.preceding));
        end.into_iter().chain([(&self.range.key, self.count)]).find(|(key, _)| **key <= range.key)
    }
}

impl PageCounts {
    /// Finds the closest key at or before the start of `range` whose count is cached. Returns that
    /// key, and the number of keys from there to the end of the range.
    pub(crate) fn find(&self, range: &KeyRange, revision: i64) -> Option<(Bytes, u64)> {
        let pages = lock(&self.0);
        let (key, count) = pages.iter().filter_map(|page| page.before(range, revision)).max()?;
        Some((key.clone(), count))
    }

    /// Records the count of a page, in place of the closest earlier page. A page that is further
    /// back belongs to another client, which is listing the same keys more slowly.
    pub(crate) fn record(&self, range: &KeyRange, revision: i64, count: u64, end: Option<PageEnd>) {
        let bytes = range.key.len() + range.range_end.len();
        if count < MIN_COUNT || bytes > MAX_RANGE_BYTES {
            return;
        }

        let mut pages = lock(&self.0);
        let earlier = pages.iter().map(|page| page.before(range, revision)).zip(0..).max();
        if let Some((Some(_), closest)) = earlier {
            pages.remove(closest);
        } else if pages.len() == LISTS {
            pages.pop_front();
        }

        // Slices would keep the buffer of the whole request or row alive.
        let range = KeyRange::between(range.key.to_vec(), range.range_end.to_vec());
        let end = end.filter(|end| end.key.len() <= MAX_RANGE_BYTES);
        let end = end.map(|end| PageEnd { key: end.key.to_vec().into(), ..end });
        pages.push_back(PageCount { range, revision, count, end });
    }
}
