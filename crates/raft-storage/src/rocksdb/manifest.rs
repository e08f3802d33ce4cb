//! Reads the checksums of the SST files from RocksDB's manifest.
//!
//! RocksDB computes the CRC-32C of an SST file (a *table*) while it writes the file, so any later
//! damage causes a mismatch. The checksum covers every byte, and verifying it needs no
//! decompression. But RocksDB's C API neither returns nor verifies it, so this module parses the
//! manifest itself.
//!
//! ```text
//!   manifest   blocks of 32 KiB, each with whole records
//!   record     masked CRC-32C u32, length u16, type u8, then an edit or a fragment of one
//!   edit       tagged fields, of which one kind adds a table
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;

use super::checkpoint::CURRENT;
use super::database::corrupt;
use crate::error::StorageError;
use crate::files::bad_sectors::find_bad_sector;

const BLOCK_BYTES: usize = 32 * 1024;
const RECORD_HEADER_BYTES: usize = 7;
/// RocksDB masks a record's checksum by rotating it and adding this constant.
const CHECKSUM_MASK: u32 = 0xa282_ead8;

// The types of the records that complete an edit.
const FULL_RECORD: u8 = 1;
const LAST_FRAGMENT: u8 = 4;

// The tags in an edit.
const COMPARATOR: u64 = 1;
const COMPACTION_CURSOR: u64 = 5;
const DELETED_TABLE: u64 = 6;
const NEW_TABLE: u64 = 103;
const ADDED_FAMILY: u64 = 201;
/// The tags of counters and ids. Each of these tags is followed by one varint.
const NUMBERS: [u64; 8] = [2, 3, 4, 9, 10, 200, 203, 300];
/// If a tag has this bit set, its value is a length-prefixed string. A reader that does not know
/// the tag can therefore skip the value.
const SKIPPABLE: u64 = 1 << 13;

// The tags in the field `NEW_TABLE`.
const END_OF_TABLE: u64 = 1;
const TABLE_CHECKSUM: u64 = 7;

/// The SST files (tables) that a RocksDB manifest lists, with their checksums.
#[derive(Debug, Default)]
pub(super) struct Manifest {
    /// Maps the file name of each table in the manifest to its checksum, if it has one. Tables that
    /// were later deleted are included.
    tables: BTreeMap<String, Option<u32>>,
    /// Whether the manifest has fields that this parser does not know, from a later RocksDB
    /// version. The rest of such an edit is skipped, so `tables` may be incomplete.
    has_unknown_fields: bool,
    /// Whether the manifest ends in the middle of a record, as it may after a crash or during a
    /// write.
    pub is_torn: bool,
}

impl Manifest {
    /// Reads the current manifest of a database, and verifies its records.
    pub(super) fn read(directory: &Path) -> Result<Manifest, StorageError> {
        let read = |path: &Path| {
            fs::read(path).map_err(|error| {
                StorageError::unreadable(
                    path.display().to_string(),
                    find_bad_sector(path).unwrap_or(error),
                )
            })
        };
        let current = directory.join(CURRENT);
        let text = String::from_utf8(read(&current)?).unwrap_or_default();
        let name = text.strip_suffix('\n').filter(|name| is_manifest_name(name));
        let path = directory.join(name.ok_or_else(|| corrupt(&current, "it names no manifest"))?);

        Manifest::decode(&read(&path)?).map_err(|offset| {
            corrupt(&path, &format!("the record at offset {offset} does not match its checksum"))
        })
    }

    /// The CRC-32C of a table.
    pub(super) fn checksum(&self, table: &str) -> Option<u32> {
        *self.tables.get(table)?
    }

    /// Whether a table is certainly missing from the manifest. Returns false if parts of the
    /// manifest could not be parsed.
    pub(super) fn lacks(&self, table: &str) -> bool {
        !self.has_unknown_fields && !self.tables.contains_key(table)
    }

    /// Parses a manifest. The error is the offset of a damaged record.
    fn decode(bytes: &[u8]) -> Result<Manifest, usize> {
        let mut manifest = Manifest { is_torn: true, ..Manifest::default() };
        let mut edit = Vec::new();
        for range in records(bytes) {
            let Some(record) = bytes.get(range.clone()) else { break };
            let (header, payload) = record.split_at(RECORD_HEADER_BYTES);
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), payload);
            if header[..4] != checksum.rotate_right(15).wrapping_add(CHECKSUM_MASK).to_le_bytes() {
                return Err(range.start);
            }

            edit.extend_from_slice(payload);
            if matches!(header[6], FULL_RECORD | LAST_FRAGMENT) {
                manifest.has_unknown_fields |= manifest.add_edit(&mut edit.as_slice()).is_none();
                manifest.is_torn = range.end < bytes.len();
                edit.clear();
            }
        }
        Ok(manifest)
    }

    fn add_edit(&mut self, edit: &mut &[u8]) -> Option<()> {
        while !edit.is_empty() {
            match take_varint(edit)? {
                NEW_TABLE => self.add_table(edit)?,
                DELETED_TABLE => skip(edit, 2, 0)?,
                COMPACTION_CURSOR => skip(edit, 1, 1)?,
                COMPARATOR | ADDED_FAMILY => skip(edit, 0, 1)?,
                tag if tag & SKIPPABLE != 0 => skip(edit, 0, 1)?,
                tag if NUMBERS.contains(&tag) => skip(edit, 1, 0)?,
                _ => return None,
            }
        }
        Some(())
    }

    fn add_table(&mut self, edit: &mut &[u8]) -> Option<()> {
        let _level = take_varint(edit)?;
        let number = take_varint(edit)?;
        // Skip the table's size, its smallest and largest key, and its range of sequence numbers.
        skip(edit, 1, 2)?;
        skip(edit, 2, 0)?;

        let mut checksum = None;
        loop {
            match take_varint(edit)? {
                END_OF_TABLE => break,
                TABLE_CHECKSUM => {
                    checksum = take_string(edit)?.try_into().ok().map(u32::from_be_bytes);
                }
                _ => skip(edit, 0, 1)?,
            }
        }
        self.tables.insert(format!("{number:06}.sst"), checksum);
        Some(())
    }
}

/// Returns the byte range of each record of a manifest, according to the record headers. The range
/// of a torn or damaged record may extend beyond the end of the manifest.
pub(super) fn records(manifest: &[u8]) -> Vec<Range<usize>> {
    let mut records = Vec::new();
    for (number, block) in manifest.chunks(BLOCK_BYTES).enumerate() {
        let mut start = 0;
        while let Some(header) = block.get(start..start + RECORD_HEADER_BYTES) {
            let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
            let end = (start + RECORD_HEADER_BYTES + length).min(BLOCK_BYTES);
            records.push(number * BLOCK_BYTES + start..number * BLOCK_BYTES + end);
            start = end;
        }
    }
    records
}

fn is_manifest_name(name: &str) -> bool {
    name.strip_prefix("MANIFEST-").is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Skips the given number of varints, and then the given number of length-prefixed strings.
fn skip(bytes: &mut &[u8], varints: usize, strings: usize) -> Option<()> {
    (0..varints).try_for_each(|_| take_varint(bytes).map(drop))?;
    (0..strings).try_for_each(|_| take_string(bytes).map(drop))
}

fn take_string<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(bytes)?).ok()?;
    bytes.split_off(..length)
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}
