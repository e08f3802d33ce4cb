//! The dump format, in which an in-memory state is written to a snapshot.
//!
//! The snapshot has one file, `state`. All integers are little-endian:
//!
//! ```text
//!   magic      8 bytes  "BALSAMEM"
//!   format     u32      1
//!   keyspaces  u32      then the name of each: length u32, bytes
//!   records    each: keyspace u8, key length u32, value length u32, key, value
//!   end        u8       255
//! ```
//!
//! Records are sorted by keyspace and key, so equal states produce identical files.
//!
//! The RocksDB store can read a dump, and the in-memory store can read a RocksDB snapshot if it is
//! built with the feature `rocksdb`. So the members of a cluster may use different stores, provided
//! that all members are built with that feature.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::StorageError;
use crate::snapshot_store::{Chunk, SnapshotSink, SnapshotSource};
use crate::state_store::{Keyspace, Mutation};

/// The name of the dump's file. A RocksDB snapshot never has a file of this name, so the name tells
/// the two kinds of snapshots apart.
pub(crate) const FILE: &str = "state";
const MAGIC: &[u8; 8] = b"BALSAMEM";
const FORMAT: u32 = 1;
const END: u8 = 255;
/// How many bytes are written to the sink, or read from the source, at a time.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;
/// [`read_records`] ends a batch once its keys and values take this many bytes.
const BATCH_BYTES: usize = 1024 * 1024;

/// Writes a dump of `rows`, which must be sorted by keyspace and key.
pub(crate) fn write<'a>(
    names: &[String],
    rows: impl Iterator<Item = (Keyspace, &'a Bytes, &'a Bytes)>,
    sink: &mut dyn SnapshotSink,
) -> Result<(), StorageError> {
    sink.begin_file(FILE)?;
    let mut out = BytesMut::with_capacity(CHUNK_BYTES);
    out.put_slice(MAGIC);
    out.put_u32_le(FORMAT);
    out.put_u32_le(names.len() as u32);
    for name in names {
        out.put_u32_le(name.len() as u32);
        out.put_slice(name.as_bytes());
    }

    for (keyspace, key, value) in rows {
        out.put_u8(keyspace.0);
        out.put_u32_le(key.len() as u32);
        out.put_u32_le(value.len() as u32);
        out.put_slice(key);
        out.put_slice(value);
        if out.len() >= CHUNK_BYTES {
            sink.write(&out)?;
            out.clear();
        }
    }

    out.put_u8(END);
    sink.write(&out)
}

/// Reads the records of a dump and passes them to `take` in batches. `first` is the first chunk of
/// the snapshot.
pub(crate) fn read_records(
    names: &[String],
    first: Chunk,
    snapshot: &mut dyn SnapshotSource,
    take: &mut dyn FnMut(Vec<Mutation>) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut stream = DumpStream { bytes: BytesMut::from(&first.bytes[..]), snapshot };
    if stream.take(MAGIC.len())? != MAGIC[..] {
        return Err(invalid_snapshot("it was written by another kind of store"));
    }
    let format = stream.number()?;
    if format != FORMAT {
        return Err(invalid_snapshot(&format!(
            "its format is {format}, but this version reads only format {FORMAT}"
        )));
    }

    let mut found = Vec::new();
    for _ in 0..stream.number()? {
        let length = stream.number()?;
        found.push(stream.take(length as usize)?);
    }
    if !found.iter().eq(names.iter().map(String::as_bytes)) {
        return Err(invalid_snapshot("it has different keyspaces"));
    }

    let mut batch = Vec::new();
    let mut bytes = 0;

    loop {
        let keyspace = stream.take(1)?[0];
        if keyspace == END {
            break;
        }
        if usize::from(keyspace) >= names.len() {
            return Err(invalid_snapshot(&format!(
                "a record refers to the unknown keyspace {keyspace}"
            )));
        }

        let key_length = stream.number()? as usize;
        let value_length = stream.number()? as usize;
        bytes += key_length + value_length;
        let key = stream.take(key_length)?;
        let value = stream.take(value_length)?;
        batch.push(Mutation::Put(Keyspace(keyspace), key, value));

        if bytes >= BATCH_BYTES {
            take(std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }
    take(batch)?;

    // The file's checksum is verified when its last chunk is read.
    while stream.read()? {}
    Ok(())
}

/// Reads a dump from a snapshot, and buffers the bytes that have not been decoded yet.
struct DumpStream<'a> {
    bytes: BytesMut,
    snapshot: &'a mut dyn SnapshotSource,
}

impl DumpStream<'_> {
    fn take(&mut self, length: usize) -> Result<Bytes, StorageError> {
        while self.bytes.len() < length {
            if !self.read()? {
                return Err(invalid_snapshot("it is truncated"));
            }
        }
        Ok(self.bytes.split_to(length).freeze())
    }

    fn number(&mut self) -> Result<u32, StorageError> {
        Ok(self.take(size_of::<u32>())?.get_u32_le())
    }

    /// Reads the next chunk. Returns false at the end.
    fn read(&mut self) -> Result<bool, StorageError> {
        let Some(chunk) = self.snapshot.next_chunk(CHUNK_BYTES)? else { return Ok(false) };
        if chunk.file != FILE {
            return Err(invalid_snapshot(&format!("it has an unexpected file {:?}", chunk.file)));
        }
        self.bytes.extend_from_slice(&chunk.bytes);
        Ok(true)
    }
}

pub(crate) fn invalid_snapshot(what: &str) -> StorageError {
    let source = io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    StorageError::io("install a snapshot into", "memory", source)
}
