//! Reads the checksums of the SST files from RocksDB's manifest.
//!
//! RocksDB computes the CRC-32C of a table while it writes the table, so that checksum cannot include
//! any later damage. It covers every byte, and verifying it needs no decompression. But RocksDB's C
//! API neither returns nor verifies it.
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
/// RocksDB rotates a record's checksum, and adds this.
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
/// Counters and ids, each of which is one varint.
const NUMBERS: [u64; 8] = [2, 3, 4, 9, 10, 200, 203, 300];
/// A tag with this bit is followed by a string, so that older readers can skip it.
const SKIPPABLE: u64 = 1 << 13;

// The tags in the field `NEW_TABLE`.
const END_OF_TABLE: u64 = 1;
const TABLE_CHECKSUM: u64 = 7;

/// What a manifest says about tables.
#[derive(Debug, Default)]
pub(super) struct Manifest {
    /// The checksum of each table that it has ever added, by file name, if the table has one.
    tables: BTreeMap<String, Option<u32>>,
    /// Whether it has fields of a later RocksDB, behind which tables may hide.
    has_unknown_fields: bool,
    /// Whether it ends within a record, as it may after a crash or during a write.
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

    /// Whether the manifest certainly does not know a table.
    pub(super) fn lacks(&self, table: &str) -> bool {
        !self.has_unknown_fields && !self.tables.contains_key(table)
    }

    /// Fails with the offset of a damaged record.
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
        // Its size, and the bounds of its keys and of its sequence numbers.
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

/// Where the records of a manifest are, according to their headers. A torn or damaged one may reach
/// beyond the end.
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

/// Skips some varints, and then some strings.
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
