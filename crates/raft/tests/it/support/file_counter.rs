//! A state machine that keeps its state in a file.

use std::collections::BTreeMap;
use std::fs;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use balsa_raft::{Batch, BoxError, Damaged, Row, SnapshotWriter, StateMachine};
use serde::{Deserialize, Serialize};

/// A counter that writes its file only when it is flushed. Like a copy of a database, its snapshots
/// include the rows.
#[derive(Debug)]
pub(crate) struct FileCounter {
    path: PathBuf,
    contents: Contents,
    /// The total that the file had at the start.
    pub opened_with: u64,
    /// Makes each batch fail halfway, until a snapshot is restored.
    pub is_damaged: AtomicBool,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Contents {
    total: u64,
    rows: BTreeMap<u64, Vec<u8>>,
}

impl FileCounter {
    pub(crate) fn open(directory: &Path) -> Result<FileCounter, BoxError> {
        let path = directory.join("counter");
        let contents = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Contents::default(),
            bytes => postcard::from_bytes(&bytes?)?,
        };
        Ok(FileCounter {
            path,
            opened_with: contents.total,
            contents,
            is_damaged: AtomicBool::new(false),
        })
    }

    pub(crate) fn total(&self) -> u64 {
        self.contents.total
    }
}

impl StateMachine for FileCounter {
    type Command = u64;
    type Reply = u64;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        Ok(self.contents.rows.clone().into_iter().collect())
    }

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> Result<(), BoxError> {
        let changes = batch.apply(|amount| {
            self.contents.total += amount;
            Ok(self.contents.total)
        })?;
        if self.is_damaged.load(Ordering::Relaxed) {
            self.contents.total = u64::MAX;
            return Err(Damaged("a page is corrupt".into()).into());
        }
        for (key, value) in changes {
            match value {
                Some(value) => self.contents.rows.insert(key, value),
                None => self.contents.rows.remove(&key),
            };
        }
        Ok(())
    }

    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        let bytes = postcard::to_stdvec(&self.contents)?;
        Ok(Box::new(move |out| Ok(out.write_all(&bytes)?)))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.contents = postcard::from_bytes(&bytes)?;
        self.is_damaged.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), BoxError> {
        Ok(fs::write(&self.path, postcard::to_stdvec(&self.contents)?)?)
    }
}
