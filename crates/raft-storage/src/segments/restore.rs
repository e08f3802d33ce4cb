//! Writes a segment again after another program has deleted, moved or replaced it. The open file
//! still has its contents.

use std::io;
use std::sync::Arc;

use super::SegmentLog;
use crate::error::StorageError;
use crate::files::tracked::{Presence, displaced, is_missing};
use crate::files::{File, Files};

/// The name of a copy until it is complete.
pub(super) const TEMPORARY: &str = "segment.tmp";
/// How many bytes are copied at a time.
const CHUNK_BYTES: usize = 256 * 1024;

impl SegmentLog {
    /// Puts all segments back under their names, and returns what was lost.
    ///
    /// The newest segment comes first. A crash in between then leaves a log with a gap, which no
    /// start can mistake for a complete, older log.
    pub(super) fn restore_segments(&mut self) -> Result<Option<String>, StorageError> {
        let shared = Arc::clone(&self.files.shared);
        let files = &*shared.files;
        let mut lost = Vec::new();
        for (position, segment) in shared.data().into_iter().enumerate().rev() {
            match segment.find(files)? {
                Presence::InPlace(_) => {}
                Presence::Displaced => lost.push((position, segment)),
                Presence::Overwritten => segment.verify(files)?,
            }
        }
        let what = lost.first().map(|(_, newest)| displaced(files, &newest.name).without_advice());

        for (position, original) in lost {
            shared.verify_directory()?;
            let segment = &mut self.segments[position];
            let copy = copy(files, &*original.file, segment.length, &original.name);
            let copy = copy.map_err(|error| {
                // Give the space back, in case the disk is full. The next attempt tries this again.
                let _ = remove_unfinished(files);
                StorageError::io("restore", segment.path.clone(), error)
            })?;
            let tracked = original.replaced_by(files, Arc::clone(&copy))?;
            shared.tracked().data[position] = tracked;
            segment.file = copy;
            self.index.lock().add_segment(segment.clone());
        }
        Ok(what)
    }
}

/// Deletes the copy that a crash or an error has left unfinished, if there is one.
pub(super) fn remove_unfinished(files: &dyn Files) -> io::Result<()> {
    match files.remove(TEMPORARY) {
        Err(error) if is_missing(&error) => Ok(()),
        removed => removed,
    }
}

/// Durably and atomically stores the contents of `original` under `name`.
fn copy(
    files: &dyn Files,
    original: &dyn File,
    length: u64,
    name: &str,
) -> io::Result<Arc<dyn File>> {
    remove_unfinished(files)?;
    let copy = files.create(TEMPORARY)?;
    copy.disable_readahead();
    copy.preallocate(length)?;

    let zeros = vec![0; CHUNK_BYTES];
    let mut buffer = vec![0; CHUNK_BYTES];
    for offset in (0..length).step_by(CHUNK_BYTES) {
        let chunk = &mut buffer[..(length - offset).min(CHUNK_BYTES as u64) as usize];
        original.read_at(offset, chunk)?;
        if *chunk != zeros[..chunk.len()] {
            copy.write_at(offset, chunk)?;
        }
    }

    copy.sync()?;
    files.rename(TEMPORARY, name)?;
    files.sync_dir("")?;
    Ok(copy)
}
