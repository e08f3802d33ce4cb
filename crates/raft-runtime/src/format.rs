//! Tells a data directory in another format from a damaged one.
//!
//! The difference matters, because a damaged member gives up its data and is replaced. If all
//! members took an older format for damage, each would ask for that after an upgrade.
//!
//! The file `record` decides. A record that this version cannot parse is in another format if its
//! checksum matches, and is damaged otherwise.

use balsa_raft_storage::StorageError;

use crate::directory::{DataDir, checked_text};
use crate::identity::{RECORD, Record};
use crate::membership::short_hash;

const OLDER: &str = "its data is in an older format, from before release 0.1.0, which this \
    version cannot read. Nothing was changed. To migrate, start the cluster with the old program, \
    take a backup with it, and restore that backup with this version into new directories \
    (https://github.com/balsa-kv/balsa/blob/main/docs/upgrades.md#data-from-before-the-first-release)";

const UNKNOWN: &str = "its data is intact, but in a format that this version cannot read. Nothing \
    was changed. Run the version that wrote it, or take a backup with that version and restore it \
    with this one \
    (https://github.com/balsa-kv/balsa/blob/main/docs/upgrades.md)";

impl DataDir {
    /// Fails if the directory was written in a format that this version cannot read. Call this
    /// before anything is written to the directory.
    ///
    /// A directory that is new, damaged or unreadable passes. Opening it reports the problem.
    ///
    /// # Errors
    ///
    /// [`StorageError::Rejected`], with the steps of a migration.
    pub fn check_format(&self) -> Result<(), StorageError> {
        let Ok(Some(text)) = self.read_metadata_text(RECORD) else { return Ok(()) };
        match checked_text(&text) {
            Some(line) if serde_json::from_str::<Record>(line).is_err() => {
                Err(self.rejected(UNKNOWN))
            }
            None if is_older_record(&text) => Err(self.rejected(OLDER)),
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether `text` is an intact record from before release 0.1.0. The first line of such a record
/// has the checksum of the other lines.
fn is_older_record(text: &str) -> bool {
    text.split_once('\n').is_some_and(|(first, fields)| {
        first == format!("checksum {:016x}", short_hash([fields.as_bytes()].into_iter()))
    })
}

#[cfg(test)]
mod tests {
    use balsa_raft_storage::files::replace_file;

    use super::*;

    const OLDER_RECORD: &str = "checksum 5dbd8e64aa7cc050\nstage settled\nannounced \n\
        application balsa-kv\nepoch 0\ninitial-voter false\nforce off\nabandoned \noutlived 0\n\
        token trial\n";

    fn error_for(record: &[u8]) -> StorageError {
        let data_dir = DataDir::in_memory();
        replace_file(&*data_dir.member_files().unwrap(), RECORD, "new", record).unwrap();
        data_dir.identify().unwrap_err()
    }

    #[test]
    fn an_older_record_is_damaged_only_if_it_has_changed() {
        let intact = OLDER_RECORD.as_bytes();
        let error = error_for(intact);
        assert!(!error.is_damage() && error.to_string().contains("older format"), "{error}");

        for bit in 0..8 * intact.len() {
            let mut flipped = intact.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(error_for(&flipped).is_damage(), "bit {bit}");
            assert!(error_for(&intact[..bit / 8]).is_damage(), "{} bytes", bit / 8);
        }
    }

    #[test]
    fn an_intact_record_with_an_unknown_field_is_not_damaged() {
        let data_dir = DataDir::in_memory();
        let record = serde_json::json!({"stage": "settled", "colour": "green"});
        data_dir.write_metadata(RECORD, &record).unwrap();
        let error = data_dir.identify().unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("is intact"), "{error}");
    }
}
