//! The format of a backup: the files of a snapshot, in one stream. Numbers are little-endian.
//!
//! ```text
//!   header     MAGIC, FORMAT (1 byte), the application (a block), term (8), index (8)
//!   records    FILE, its name (a block)        begins a file
//!              DATA, a block                   continues it
//!              END
//!   checksum   XXH3-128 of everything before it (16)
//!
//!   a block    its length (4), and that many bytes
//! ```
//!
//! The header has no data version, because the snapshot's reply table file already records it.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use balsa_raft_core::LogId;
use balsa_raft_net::Application;
use balsa_raft_storage::{SnapshotSink, SnapshotSource, StorageError};
use twox_hash::XxHash3_128;

use balsa_raft_runtime::StartError;

use crate::pipe::{CHUNK_BYTES, Piece, SnapshotPipe};

const MAGIC: [u8; 8] = *b"BALSABAK";
const FORMAT: u8 = 1;

const END: u8 = 0;
const FILE: u8 = 1;
const DATA: u8 = 2;

/// The maximum length of a block.
const BLOCK_BYTES: usize = 1 << 20;
const _: () = assert!(CHUNK_BYTES <= BLOCK_BYTES, "each chunk of a pipe becomes one block");

/// Encodes a snapshot as a backup, a block at a time.
pub(crate) struct Encoder {
    /// The snapshot to encode; `None` once it has been read to the end.
    source: Option<Source>,
    /// The last entry that the backup includes.
    pub position: LogId,
    /// Encoded bytes that `next_bytes` has not returned yet.
    buffer: Vec<u8>,
    hasher: XxHash3_128,
}

/// Where a backup comes from.
pub(crate) enum Source {
    /// A snapshot on the node's disk.
    Stored(Box<dyn SnapshotSource>),
    /// A snapshot that the state machine writes directly to the backup, without storing it.
    Streamed(SnapshotPipe),
}

impl Source {
    fn next_piece(&mut self) -> Result<Option<Piece>, StorageError> {
        match self {
            Source::Stored(snapshot) => Ok(snapshot.next_chunk(BLOCK_BYTES)?.map(|chunk| Piece {
                file: (chunk.offset == 0).then_some(chunk.file),
                bytes: chunk.bytes,
            })),
            Source::Streamed(pipe) => pipe.next_piece(),
        }
    }
}

/// The header fields and the checksum of a verified backup.
pub(crate) struct Summary {
    pub application: Application,
    /// The last log entry that the backup includes.
    pub position: LogId,
    pub checksum: u128,
}

impl Encoder {
    pub(crate) fn new(application: Application, position: LogId, source: Source) -> Encoder {
        let mut buffer = MAGIC.to_vec();
        buffer.push(FORMAT);
        put_block(&mut buffer, application.to_string().as_bytes());
        buffer.extend(position.term.0.to_le_bytes());
        buffer.extend(position.index.0.to_le_bytes());

        Encoder { source: Some(source), position, buffer, hasher: XxHash3_128::new() }
    }

    /// The next bytes of the backup, or `None` at its end. This call blocks.
    pub(crate) fn next_bytes(&mut self) -> Result<Option<Vec<u8>>, StorageError> {
        let Some(source) = &mut self.source else { return Ok(None) };
        let mut bytes = std::mem::take(&mut self.buffer);

        if let Some(piece) = source.next_piece()? {
            if let Some(name) = piece.file {
                bytes.push(FILE);
                put_block(&mut bytes, name.as_bytes());
            }
            bytes.push(DATA);
            put_block(&mut bytes, &piece.bytes);
            self.hasher.write(&bytes);
        } else {
            self.source = None;
            bytes.push(END);
            self.hasher.write(&bytes);
            bytes.extend(self.hasher.finish_128().to_le_bytes());
        }
        Ok(Some(bytes))
    }
}

/// Reads and verifies a whole backup, and writes its files to `sink`. This call blocks.
pub(crate) fn read(path: &Path, sink: &mut dyn SnapshotSink) -> Result<Summary, StartError> {
    let file = File::open(path).map_err(|error| unusable(path, error))?;
    let mut decoder = Decoder { path, file: BufReader::new(file), hasher: XxHash3_128::new() };

    if decoder.array()? != MAGIC {
        return Err(unusable(path, "it is not a backup of a `ReplicatedNode`"));
    }
    if decoder.array()? != [FORMAT] {
        return Err(unusable(path, "it is damaged, or a later version of Balsa has written it"));
    }
    let application = Application::new(&decoder.text()?);
    let term = u64::from_le_bytes(decoder.array()?);
    let index = u64::from_le_bytes(decoder.array()?);

    decoder.copy_files(sink)?;
    let checksum = decoder.finish()?;
    Ok(Summary { application, position: LogId::new(term, index), checksum })
}

/// The error for a backup that cannot be restored.
pub(crate) fn unusable(
    path: &Path,
    why: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> StartError {
    StartError::Backup { path: path.to_owned(), source: why.into() }
}

fn put_block(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(u32::try_from(bytes.len()).expect("a block is small").to_le_bytes());
    out.extend_from_slice(bytes);
}

struct Decoder<'a> {
    path: &'a Path,
    file: BufReader<File>,
    /// The running hash of all bytes read so far.
    hasher: XxHash3_128,
}

impl Decoder<'_> {
    fn copy_files(&mut self, sink: &mut dyn SnapshotSink) -> Result<(), StartError> {
        loop {
            match self.array()? {
                [END] => return Ok(()),
                [FILE] => sink.begin_file(&self.text()?)?,
                [DATA] => sink.write(&self.block()?)?,
                _ => return Err(self.damaged()),
            }
        }
    }

    /// Verifies the checksum, and returns it.
    fn finish(mut self) -> Result<u128, StartError> {
        let checksum = self.hasher.finish_128();
        let recorded = u128::from_le_bytes(self.array()?);
        let rest = self.file.read(&mut [0]).map_err(|error| self.failed(error))?;
        if checksum == recorded && rest == 0 { Ok(checksum) } else { Err(self.damaged()) }
    }

    fn text(&mut self) -> Result<String, StartError> {
        String::from_utf8(self.block()?).map_err(|_| self.damaged())
    }

    fn block(&mut self) -> Result<Vec<u8>, StartError> {
        let length = u32::from_le_bytes(self.array()?) as usize;
        if length > BLOCK_BYTES {
            return Err(self.damaged());
        }

        let mut bytes = vec![0; length];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], StartError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), StartError> {
        self.file.read_exact(bytes).map_err(|error| self.failed(error))?;
        self.hasher.write(bytes);
        Ok(())
    }

    fn failed(&self, error: io::Error) -> StartError {
        if error.kind() == ErrorKind::UnexpectedEof {
            unusable(self.path, "it is incomplete: use another backup")
        } else {
            unusable(self.path, error)
        }
    }

    fn damaged(&self) -> StartError {
        unusable(self.path, "it is damaged: use another backup")
    }
}
