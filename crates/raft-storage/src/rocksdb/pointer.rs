//! The `current` file, which names the RocksDB database that holds the state machine's data.
//!
//! It is 28 bytes long. All integers are little-endian:
//!
//! ```text
//!    0  magic       8 bytes  "BALSACUR"
//!    8  format      u32      1
//!   12  database    u64      the number in the database's directory name
//!   20  installing  u32      1 while a snapshot is being installed, otherwise 0
//!   24  checksum    u32      CRC-32C of all bytes before it
//! ```
//!
//! The file is replaced atomically by a rename, so a crash leaves either the old or the new
//! contents.

use std::path::Path;

use bytes::BufMut;

use super::database;
use crate::directory::{read_small_file, replace_file};
use crate::encoding::Reader;
use crate::error::StorageError;
use crate::files::Files;

pub(super) const POINTER: &str = "current";
/// The name under which the file is written before the rename.
pub(super) const POINTER_TEMPORARY: &str = "current.tmp";

const MAGIC: &[u8; 8] = b"BALSACUR";
const FORMAT: u32 = 1;
const LENGTH: usize = 28;

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pointer {
    /// The number of the database.
    pub(super) database: u64,
    /// Whether the database was installed from a snapshot and `finish_install` was not yet called.
    pub(super) installing: bool,
}

impl Pointer {
    /// Reads the file. Returns `None` if it does not exist.
    pub(super) fn read(files: &dyn Files) -> Result<Option<Pointer>, StorageError> {
        let Some(bytes) = read_small_file(files, POINTER)? else { return Ok(None) };
        let corrupt = |what| database::corrupt(Path::new(&files.describe(POINTER)), what);
        decode(&bytes).map(Some).map_err(corrupt)
    }

    /// Durably replaces the file.
    pub(super) fn write(&self, files: &dyn Files) -> Result<(), StorageError> {
        replace_file(files, POINTER, POINTER_TEMPORARY, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(LENGTH);
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u64_le(self.database);
        out.put_u32_le(u32::from(self.installing));
        out.put_u32_le(crc32c::crc32c(&out));
        out
    }
}

fn decode(bytes: &[u8]) -> Result<Pointer, &'static str> {
    let (body, checksum) = bytes.split_last_chunk::<4>().ok_or("it is truncated")?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return Err("its checksum does not match");
    }

    let mut reader =
        Reader { rest: body.strip_prefix(MAGIC).ok_or("it has the wrong magic number")? };
    if reader.u32()? != FORMAT {
        return Err("its format differs from its directory's");
    }

    let database = reader.u64()?;
    let installing = match reader.u32()? {
        0 => false,
        1 => true,
        _ => return Err("its installing flag is neither 0 nor 1"),
    };
    if reader.rest.is_empty() {
        Ok(Pointer { database, installing })
    } else {
        Err("it is too long")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Outage, SimFiles};

    const OLD: Pointer = Pointer { database: 1, installing: false };
    const NEW: Pointer = Pointer { database: 2, installing: true };

    #[test]
    fn every_flipped_bit_is_detected_and_the_format_is_pinned() {
        let whole = NEW.encode();
        assert_eq!(decode(&whole), Ok(NEW));
        let hex: String = whole.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "42414c534143555201000000020000000000000001000000e01f94b9");
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            decode(&bytes).unwrap_err();
        }
        for length in 0..whole.len() {
            decode(&whole[..length]).unwrap_err();
        }
    }

    #[test]
    fn after_a_crash_the_pointer_is_the_old_or_the_new_one() {
        for outage in [Outage::PowerLoss, Outage::Kill] {
            let mut operation = 0;
            loop {
                operation += 1;
                let files = SimFiles::new(operation);
                OLD.write(&files).unwrap();
                files.crash_at(Some(files.counters().operations + operation));
                let done = NEW.write(&files).is_ok();
                let files = files.restart(outage);
                let found = Pointer::read(&files).unwrap();
                assert!(found == Some(NEW) || (!done && found == Some(OLD)), "{found:?}");
                if done {
                    break;
                }
            }
            assert!(operation > 4, "a crash hit each step");
        }
    }
}
