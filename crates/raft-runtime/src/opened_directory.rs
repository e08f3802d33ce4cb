//! The directory that a running node has opened.
//!
//! A node writes its files by their paths. If an operator moves the directory away, or puts a copy
//! in its place, those writes would create the directory again or spoil the copy.

use std::io::{self, ErrorKind};
use std::time::SystemTime;

use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::FileId;
use serde::Serialize;

use crate::directory::{DataDir, LOG, MEMBER};

/// Tells whether a data directory's `member` is still the same directory. The methods block.
#[derive(Clone)]
pub(crate) struct OpenedDirectory {
    pub data_dir: DataDir,
    /// `None` if there was no such directory.
    mark: Option<Mark>,
}

/// The id and the birth time of a directory. A new directory often gets the id of a deleted one.
type Mark = (Option<FileId>, Option<SystemTime>);

impl OpenedDirectory {
    pub(crate) fn new(data_dir: &DataDir) -> Result<OpenedDirectory, StorageError> {
        Ok(OpenedDirectory { data_dir: data_dir.clone(), mark: read_mark(data_dir)? })
    }

    /// Whether the path still leads to the directory, and that has a log.
    pub(crate) fn is_in_place(&self) -> Result<bool, StorageError> {
        Ok(read_mark(&self.data_dir)? == self.mark && self.data_dir.has(LOG)?)
    }

    /// Like [`DataDir::write_metadata`], but writes only while the directory is in place. Returns
    /// whether it is.
    pub(crate) fn write_metadata(
        &self,
        name: &str,
        value: &impl Serialize,
    ) -> Result<bool, StorageError> {
        if !self.is_in_place()? {
            return Ok(false);
        }
        self.data_dir.write_metadata(name, value).map(|()| true)
    }
}

fn read_mark(data_dir: &DataDir) -> Result<Option<Mark>, StorageError> {
    let files = data_dir.files();
    let read = || -> io::Result<Mark> {
        Ok((files.status(MEMBER)?.map(|status| status.id), files.times(MEMBER)?.created))
    };
    match read() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        mark => mark.map(Some).map_err(data_dir.failed("look at", MEMBER)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn nothing_is_written_while_the_directory_is_away_or_replaced() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join(name);
        fs::create_dir_all(path("member/log")).unwrap();
        let opened = OpenedDirectory::new(&DataDir::from(root.path())).unwrap();

        fs::rename(path("member"), path("away")).unwrap();
        assert!(!opened.write_metadata("file", &1).unwrap());
        assert!(!path("member").exists());

        fs::create_dir_all(path("member/log")).unwrap();
        assert!(!opened.write_metadata("file", &1).unwrap());
        assert!(!path("member/file").exists());

        fs::remove_dir_all(path("member")).unwrap();
        fs::rename(path("away"), path("member")).unwrap();
        assert!(opened.write_metadata("file", &1).unwrap());
        assert!(path("member/file").exists());
    }
}
