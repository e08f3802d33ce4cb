//! Metadata files. Each holds one value: a line of JSON, and a line with its checksum. It is replaced
//! atomically.

use std::path::PathBuf;
use std::sync::Arc;

use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::{Files, ReadOnlyFiles, read_file, replace_file};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::membership::short_hash;

use super::{DataDir, MEMBER, member};

impl DataDir {
    /// Durably writes a metadata file in the directory `member`, and creates that directory if
    /// necessary. A crash leaves the old value or the new one.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the directory cannot be written.
    pub fn write_metadata(&self, name: &str, value: &impl Serialize) -> Result<(), StorageError> {
        write_value(&*self.member_files()?, name, value)
    }

    /// Reads a metadata file written by [`DataDir::write_metadata`]; `None` if there is no such
    /// file.
    ///
    /// # Errors
    ///
    /// [`StorageError::Corrupt`] if the file is damaged or holds another type, and
    /// [`StorageError::Io`] if it cannot be read.
    pub fn read_metadata<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, StorageError> {
        read_value(&*ReadOnlyFiles::protect(Arc::clone(&self.files)), &member(name))
    }

    /// Reads a metadata file without checking or parsing it.
    pub(crate) fn read_metadata_text(&self, name: &str) -> Result<Option<String>, StorageError> {
        read_text(&*ReadOnlyFiles::protect(Arc::clone(&self.files)), &member(name))
    }

    /// Durably deletes a metadata file written by [`DataDir::write_metadata`], if it exists.
    ///
    /// # Errors
    ///
    /// [`StorageError::Io`] if the directory cannot be written.
    pub fn remove_metadata(&self, name: &str) -> Result<(), StorageError> {
        if !self.has(name)? {
            return Ok(());
        }
        let path = member(name);
        self.files.remove_all(&path).map_err(self.failed("remove", &path))?;
        self.sync(MEMBER)
    }

    /// The path of a metadata file, for messages.
    pub fn metadata_path(&self, name: &str) -> PathBuf {
        self.files.describe(&member(name)).into()
    }

    /// Syncs the directory that holds the metadata files. Call this at startup, before relying on
    /// those files.
    ///
    /// A process that was killed may have left a change unsynced, which a power loss would then
    /// undo.
    pub(crate) fn sync_metadata(&self) -> Result<(), StorageError> {
        if self.exists(MEMBER)? { self.sync(MEMBER) } else { Ok(()) }
    }
}

pub(crate) fn write_value(
    files: &dyn Files,
    name: &str,
    value: &impl Serialize,
) -> Result<(), StorageError> {
    write_line(files, name, &serde_json::to_string(value).expect("metadata has a form in JSON"))
}

/// Reads the metadata file at `path`; see [`DataDir::read_metadata`].
pub(crate) fn read_value<T: DeserializeOwned>(
    files: &dyn Files,
    path: &str,
) -> Result<Option<T>, StorageError> {
    let Some(text) = read_text(files, path)? else { return Ok(None) };
    let value = checked_text(&text).and_then(|line| serde_json::from_str(line).ok());
    let corrupt = || StorageError::corrupt(files.describe(path), "its contents are invalid");
    value.map(Some).ok_or_else(corrupt)
}

pub(super) fn write_line(files: &dyn Files, name: &str, line: &str) -> Result<(), StorageError> {
    replace_file(files, name, &unfinished_metadata(name), with_checksum(line).as_bytes())
}

/// The name of a metadata file while it is being written.
pub(super) fn unfinished_metadata(name: &str) -> String {
    format!("{name}.part")
}

/// Formats the contents of a metadata file: `line`, followed by a second line with its checksum.
fn with_checksum(line: &str) -> String {
    format!("{line}\n{:016x}\n", short_hash([line.as_bytes()].into_iter()))
}

/// Parses the output of [`with_checksum`], and returns its first line; `None` if the text is
/// damaged.
pub(crate) fn checked_text(text: &str) -> Option<&str> {
    text.lines().next().filter(|line| with_checksum(line) == text)
}

pub(super) fn read_text(files: &dyn Files, path: &str) -> Result<Option<String>, StorageError> {
    let failed = |error| StorageError::io("read", files.describe(path), error);
    // Invalid UTF-8 fails to parse, so the caller reports it as corruption.
    let bytes = read_file(files, path).map_err(failed)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

#[cfg(test)]
mod tests {
    use balsa_raft_storage::testing::{Outage, SimFiles};

    use super::*;

    #[test]
    fn any_flipped_bit_or_truncation_of_a_metadata_file_is_damage() {
        let data_dir = DataDir::in_memory();
        let value = (1234, "two\nlines".to_owned());
        data_dir.write_metadata("note", &value).unwrap();
        assert_eq!(data_dir.read_metadata("note").unwrap(), Some(value));

        let files = data_dir.member_files().unwrap();
        let intact = read_file(&*files, "note").unwrap().unwrap();
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for damaged in [&flipped[..], &intact[..bit / 8]] {
                replace_file(&*files, "note", "new", damaged).unwrap();
                let error = data_dir.read_metadata::<(u32, String)>("note").unwrap_err();
                assert!(error.is_damage(), "{error}");
            }
        }
    }

    #[test]
    fn a_note_that_a_start_has_read_survives_a_power_loss() {
        for seed in 0..20 {
            for operation in 1.. {
                let files = SimFiles::new(seed);
                files.crash_at(Some(operation));
                if DataDir::new(files.clone()).write_metadata("note", &"text").is_ok() {
                    break;
                }

                let files = files.restart(Outage::Kill);
                let data_dir = DataDir::new(files.clone());
                data_dir.sync_metadata().unwrap();
                let read = data_dir.read_metadata::<String>("note").unwrap();
                let left = DataDir::new(files.restart(Outage::PowerLoss)).read_metadata("note");
                assert_eq!(left.unwrap(), read, "seed {seed}, operation {operation}");
            }
        }
    }
}
