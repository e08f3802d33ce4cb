//! Upper bounds on the disk space that compactions need.
//!
//! A compaction writes no more than it reads, and RocksDB limits what it reads. From level 0, it
//! may take all files, with all files of the *base level*, the highest level in use below it. From
//! any other level, it takes one file and the files that this overlaps in the next level. RocksDB
//! cuts its files so that these are at most [`StoreOptions::compaction_bytes`] together.
//!
//! The bounds therefore follow from the sizes of the levels, and stop growing with the state. They
//! count no file as freed, because a snapshot may keep the replaced files on disk.
//!
//! [`StoreOptions::compaction_bytes`]: super::options::StoreOptions::compaction_bytes

use std::collections::BTreeMap;
use std::sync::Arc;

use balsa_panics::lock;
use rocksdb::LiveFile;

use super::database::{Database, RocksView};
use crate::error::StorageError;
use crate::state_store::{Keyspace, Order};

/// What the compactions of one column family may write before they free any space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FamilyNeeds {
    /// For one automatic compaction, which merges two levels.
    pub automatic_bytes: u64,
    /// For one step of a manual compaction, which passes through all levels.
    pub step_bytes: u64,
}

/// What the compactions of a database may write.
pub(super) struct CompactionNeeds {
    /// A number that changes whenever the database's files do.
    version: u64,
    families: BTreeMap<String, FamilyNeeds>,
}

impl CompactionNeeds {
    pub(super) fn of(&self, name: &str) -> FamilyNeeds {
        self.families.get(name).copied().unwrap_or_default()
    }

    /// The space that is enough for any one compaction, in bytes.
    pub(super) fn max_bytes(&self) -> u64 {
        let bytes = |needs: &FamilyNeeds| needs.step_bytes.max(needs.automatic_bytes);
        self.families.values().map(bytes).max().unwrap_or(0)
    }
}

impl Database {
    /// What compactions of the current files may write. This is cheap unless the files have changed.
    pub(super) fn compaction_needs(&self) -> Result<Arc<CompactionNeeds>, StorageError> {
        let version = self.sum("rocksdb.current-super-version-number")?;
        let mut cached = lock(&self.compaction_needs);
        if let Some(needs) = cached.as_ref().filter(|needs| needs.version == version) {
            return Ok(Arc::clone(needs));
        }

        let files = self.files()?;
        let mut families = BTreeMap::new();
        for name in self.family_names() {
            let levels = level_bytes(files.iter().filter(|file| file.column_family_name == name));
            let needs = family_needs(levels, self.base_level(name)?, self.setup.compaction_bytes());
            families.insert(name.to_owned(), needs);
        }
        Ok(Arc::clone(cached.insert(Arc::new(CompactionNeeds { version, families }))))
    }

    /// An upper bound on the space that compacting all keys of a column family at once needs, in
    /// bytes. `None` if it is unknown, or no less than that of a step.
    ///
    /// Such a compaction writes only live rows and tombstones into each level. The output for one
    /// level is the input for the next, so two copies can exist at a time.
    pub(super) fn whole_compaction_bytes(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<Option<u64>, StorageError> {
        let limit = self.compaction_needs()?.of(name).step_bytes / 2;
        let sequence = self.rocks().latest_sequence_number();

        let mut bytes = 0;
        let mut levels = level_bytes(&self.files_of(name)?);
        // The tombstones of the last level are dropped when they are read.
        levels.pop_last();
        for (level, file_bytes) in levels {
            bytes += self.key_bytes(name, level)?.unwrap_or(file_bytes).min(file_bytes);
        }

        let view = RocksView::new(Arc::clone(self));
        for row in view.rows(self.family_id(name), &[], None, Order::Ascending) {
            let (key, value) = row?;
            bytes += Keyspace::row_bytes(key.len() + value.len());
            if bytes >= limit {
                return Ok(None);
            }
        }
        drop(view);

        // An older view, such as that of a backup, keeps deleted rows alive. 0 means no view.
        let oldest = self.property(name, "rocksdb.oldest-snapshot-sequence")?;
        Ok((oldest == 0 || oldest >= sequence).then_some(2 * bytes))
    }

    /// The uncompressed size of the keys in a level, which bounds that of its tombstones.
    fn key_bytes(&self, name: &str, level: i32) -> Result<Option<u64>, StorageError> {
        let property = format!("rocksdb.aggregated-table-properties-at-level{level}");
        let text = self.text_property(name, &property)?.unwrap_or_default();
        let field = text.split("; ").find_map(|field| field.strip_prefix("raw key size="));
        Ok(field.and_then(|bytes| bytes.parse().ok()))
    }
}

/// The total size of these files in each level that has any.
pub(super) fn level_bytes<'a>(files: impl IntoIterator<Item = &'a LiveFile>) -> BTreeMap<i32, u64> {
    let mut levels = BTreeMap::new();
    for file in files {
        *levels.entry(file.level).or_default() += file.size as u64;
    }
    levels
}

/// The needs of a column family whose level 0 is merged into the level `base`. `bound` limits any
/// other compaction.
fn family_needs(mut levels: BTreeMap<i32, u64>, base: i32, bound: u64) -> FamilyNeeds {
    let newest = levels.remove(&0).unwrap_or(0);
    let between_levels = bound.min(levels.values().sum());
    let into_base = if newest > 0 { newest + levels.remove(&base).unwrap_or(0) } else { 0 };
    FamilyNeeds {
        automatic_bytes: into_base.max(between_levels),
        step_bytes: into_base + levels.values().map(|bytes| bound.min(*bytes)).sum::<u64>(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_automatic_compaction_merges_two_levels_and_a_manual_step_all() {
        let needs = |levels: &[(i32, u64)]| {
            let needs = family_needs(levels.iter().copied().collect(), 4, 50);
            (needs.automatic_bytes, needs.step_bytes)
        };
        assert_eq!(needs(&[]), (0, 0));
        assert_eq!(needs(&[(6, 200)]), (50, 50));
        assert_eq!(needs(&[(0, 5), (5, 30), (6, 200)]), (50, 85));
        assert_eq!(needs(&[(0, 60), (4, 70), (5, 30), (6, 100)]), (130, 210));
    }
}
