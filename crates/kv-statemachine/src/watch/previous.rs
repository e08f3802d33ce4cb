//! A cache of the values that the hub has delivered, for the next event of the same key.
//!
//! Kubernetes asks for the previous value of each event, and most of its writes renew small objects
//! such as node leases. Reading one of those from the store means decompressing a whole block.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::mvcc::rows::{Change, Value, Version};

/// The limit on the cache's memory, in bytes.
const MAX_BYTES: usize = 8 << 20;
/// Larger values are not cached. Each would evict many others, and save only one read.
const MAX_VALUE_BYTES: usize = 1 << 10;
/// The memory that a cached value takes in addition to its length, in bytes.
const ENTRY_OVERHEAD: usize = 64;

/// Current values that are not stored inline, keyed by the change that wrote them. The oldest are
/// evicted first.
#[derive(Default)]
pub(super) struct PreviousValues {
    values: BTreeMap<Change, Box<[u8]>>,
    bytes: usize,
}

impl PreviousValues {
    /// Caches the value of a new version, if that is worthwhile.
    pub(super) fn insert(&mut self, version: &Version) {
        let Value::Inline(value) = &version.value else { return };
        if !version.is_large() || value.len() > MAX_VALUE_BYTES {
            return;
        }

        // Copy the value, which would otherwise keep the buffer of a whole message alive.
        if self.values.insert(version.written, value[..].into()).is_none() {
            self.bytes += ENTRY_OVERHEAD + value.len();
        }
        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.values.pop_first()
        {
            self.bytes -= ENTRY_OVERHEAD + oldest.len();
        }
    }

    /// Moves the value of a version that has ended out of the cache and into the version, if it is
    /// cached.
    pub(super) fn take_into(&mut self, version: &mut Version) {
        if version.is_large()
            && let Some(value) = self.values.remove(&version.written)
        {
            self.bytes -= ENTRY_OVERHEAD + value.len();
            version.value = Value::Inline(Bytes::from(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_values_are_kept_within_the_limit() {
        let version = |revision, value| Version {
            written: Change::first_of(revision),
            value,
            ..Version::MISSING
        };
        let value = |revision: i64| Value::Inline(vec![revision as u8; 1000].into());
        let mut cache = PreviousValues::default();
        for revision in 1..=10_000 {
            cache.insert(&version(revision, value(revision)));
            assert!(cache.bytes <= MAX_BYTES);
        }

        let missing = Value::Separate { bytes: 1000 };
        for (revision, expected) in
            [(1, missing.clone()), (9000, value(9000)), (9000, missing.clone())]
        {
            let mut ended = version(revision, missing.clone());
            cache.take_into(&mut ended);
            assert_eq!(ended.value, expected, "revision {revision}");
        }
    }
}
