//! Buffered reads of a segment file.

use std::io;
use std::sync::Arc;

use crate::files::File;

/// The default number of bytes that are read at a time.
const BUFFER_BYTES: u64 = 1024 * 1024;

/// A buffered, sequential file reader.
pub(super) struct BufferedFile {
    file: Arc<dyn File>,
    length: u64,
    buffer_bytes: u64,
    /// The offset of the buffered bytes in the file.
    start: u64,
    bytes: Vec<u8>,
}

impl BufferedFile {
    pub(super) fn new(file: Arc<dyn File>) -> io::Result<BufferedFile> {
        let length = file.length()?;
        Ok(BufferedFile { file, length, buffer_bytes: BUFFER_BYTES, start: 0, bytes: Vec::new() })
    }

    /// A reader with a smaller buffer, for reading a part of the file.
    pub(super) fn with_buffer(file: Arc<dyn File>, buffer_bytes: u64) -> io::Result<BufferedFile> {
        Ok(BufferedFile { buffer_bytes, ..BufferedFile::new(file)? })
    }

    /// The length of the file when it was opened.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Returns a byte range, which must be within the file.
    pub(super) fn get(&mut self, offset: u64, length: u64) -> io::Result<&[u8]> {
        let end = self.start + self.bytes.len() as u64;
        if offset < self.start || offset + length > end {
            let wanted = length.max(self.buffer_bytes).min(self.length.saturating_sub(offset));
            let wanted = wanted.max(length) as usize;
            // Allocate a new buffer, because `resize` writes one byte at a time in builds without
            // full optimization.
            if self.bytes.len() != wanted {
                self.bytes = vec![0; wanted];
            }
            self.start = offset;
            if let Err(error) = self.file.read_at(offset, &mut self.bytes) {
                self.bytes.clear();
                return Err(error);
            }
        }

        let from = (offset - self.start) as usize;
        Ok(&self.bytes[from..from + length as usize])
    }
}
