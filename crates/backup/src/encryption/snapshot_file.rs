//! Reads and writes snapshot files, encrypted or not. An encrypted snapshot is an age file that
//! contains the plain one.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{
    CHUNK_BYTES, Cipher, FILE_NONCE_BYTES, Header, HeaderError, MAX_HEADER_BYTES, Place,
    SEALED_CHUNK_BYTES, TAG_BYTES,
};
use super::keys::{KeyFile, missing_key};
use crate::archive::SnapshotHash;
use crate::error::Error;

const MAGIC: &[u8] = b"age-encryption.org/";
const ARMOR_MAGIC: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE";

/// How much a [`SnapshotWriter`] collects before it writes encrypted chunks.
const WRITE_BYTES: usize = 4 * SEALED_CHUNK_BYTES;

/// Whether a file that begins with these bytes is encrypted with age. 32 bytes are enough.
pub fn is_encrypted(start: &[u8]) -> bool {
    start.starts_with(MAGIC) || start.starts_with(ARMOR_MAGIC)
}

/// A snapshot file that reads as a plain one: a database in etcd's format, followed by its SHA-256.
///
/// An encrypted file is decrypted as it is read, so no plain copy is written. Clones share the
/// file, and each has its own position. All methods block.
#[derive(Clone)]
pub struct SnapshotFile {
    path: PathBuf,
    file: Arc<File>,
    payload: Option<Arc<Payload>>,
    /// The size of the plain snapshot.
    length: u64,
    position: u64,
}

/// The chunks of an encrypted file.
struct Payload {
    cipher: Cipher,
    /// The offset of the first chunk in the file.
    start: u64,
    chunks: u64,
    /// Whether Balsa has encrypted the file, which it does only to a verified snapshot.
    is_own: bool,
}

impl Payload {
    /// The place of a chunk, and its offset in the file.
    fn locate(&self, index: u64) -> (Place, u64) {
        let place = Place { index, is_last: index + 1 == self.chunks };
        (place, self.start + index * SEALED_CHUNK_BYTES as u64)
    }
}

impl SnapshotFile {
    /// Opens a snapshot, and reads it once to verify it. A plain file needs no `keys`.
    ///
    /// # Errors
    ///
    /// [`Error::Key`] if the file needs a key that `keys` lacks, [`Error::Broken`] if it is damaged,
    /// or [`Error::File`].
    pub fn open(path: &Path, keys: Option<&KeyFile>) -> Result<SnapshotFile, Error> {
        let file = File::open(path).map_err(Error::file(path))?;
        let snapshot = SnapshotFile::unverified(file, path, keys)?;
        snapshot.verify()?;
        Ok(snapshot)
    }

    /// Reads only the header of a file, which checks the key. What is read from the result cannot
    /// be trusted until [`SnapshotFile::verify`] has passed. `path` names the file in errors.
    ///
    /// # Errors
    ///
    /// Those of [`SnapshotFile::open`].
    pub fn unverified(
        file: File,
        path: &Path,
        keys: Option<&KeyFile>,
    ) -> Result<SnapshotFile, Error> {
        let length = file.metadata().map_err(Error::file(path))?.len();
        let mut start = vec![0; length.min(MAX_HEADER_BYTES as u64) as usize];
        file.read_exact_at(&mut start, 0).map_err(Error::file(path))?;

        let file = Arc::new(file);
        let plain =
            SnapshotFile { path: path.to_owned(), file, payload: None, length, position: 0 };
        if !is_encrypted(&start) {
            return Ok(plain);
        }

        let header = open_header(&start, path, keys)?;
        let cipher = header.cipher(&start[header.bytes.len()..][..FILE_NONCE_BYTES]);
        let start = (header.bytes.len() + FILE_NONCE_BYTES) as u64;
        let chunks = (length - start).div_ceil(SEALED_CHUNK_BYTES as u64).max(1);
        let last_chunk_bytes = length - start - (chunks - 1) * SEALED_CHUNK_BYTES as u64;
        if last_chunk_bytes < TAG_BYTES as u64 {
            return Err(undecryptable(path));
        }

        let length = length - start - chunks * TAG_BYTES as u64;
        let payload = Payload { cipher, start, chunks, is_own: header.is_own };
        Ok(SnapshotFile { payload: Some(Arc::new(payload)), length, ..plain })
    }

    /// Reads the whole file, and checks that it is an intact snapshot.
    ///
    /// # Errors
    ///
    /// [`Error::Broken`] if it is not, or [`Error::File`].
    pub fn verify(&self) -> Result<(), Error> {
        if self.payload.as_ref().is_some_and(|payload| payload.is_own) {
            return self.authenticate();
        }

        let mut hash = SnapshotHash::default();
        self.scan(|bytes| hash.update(bytes))?;
        let why = format!("{} is damaged: its SHA-256 does not match", self.path.display());
        hash.finish().map(drop).ok_or_else(|| Error::broken(why))
    }

    /// Checks that an encrypted file is unchanged since it was encrypted, whatever it contains. A
    /// plain file always passes.
    ///
    /// # Errors
    ///
    /// Those of [`SnapshotFile::verify`].
    pub fn authenticate(&self) -> Result<(), Error> {
        if self.payload.is_some() { self.scan(|_| {}) } else { Ok(()) }
    }

    /// Passes the whole plain snapshot to `receive`, and authenticates each chunk before that.
    fn scan(&self, mut receive: impl FnMut(&[u8])) -> Result<(), Error> {
        let mut buffer = vec![0; SEALED_CHUNK_BYTES];
        let plain_chunks = self.length.div_ceil(CHUNK_BYTES as u64);

        for index in 0..self.payload.as_ref().map_or(plain_chunks, |payload| payload.chunks) {
            let position = index * CHUNK_BYTES as u64;
            let bytes = (self.length - position).min(CHUNK_BYTES as u64) as usize;
            let Some(payload) = &self.payload else {
                let chunk = &mut buffer[..bytes];
                self.file.read_exact_at(chunk, position).map_err(Error::file(&self.path))?;
                receive(chunk);
                continue;
            };

            let (place, offset) = payload.locate(index);
            let chunk = &mut buffer[..bytes + TAG_BYTES];
            self.file.read_exact_at(chunk, offset).map_err(Error::file(&self.path))?;
            receive(payload.cipher.open(place, chunk).ok_or_else(|| undecryptable(&self.path))?);
        }
        Ok(())
    }
}

impl Read for SnapshotFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.length.saturating_sub(self.position);
        let mut bytes = rest.min(buffer.len() as u64) as usize;
        if bytes == 0 {
            return Ok(0);
        }

        // Decrypt only the bytes that are asked for. The pages of etcd's databases are in any
        // order, so decrypting a whole chunk for each page would take 16 times as long.
        if let Some(payload) = &self.payload {
            let (place, offset) = payload.locate(self.position / CHUNK_BYTES as u64);
            let within = (self.position % CHUNK_BYTES as u64) as usize;
            bytes = bytes.min(CHUNK_BYTES - within);
            self.file.read_exact_at(&mut buffer[..bytes], offset + within as u64)?;
            payload.cipher.decrypt_range(place, within, &mut buffer[..bytes]);
        } else {
            bytes = self.file.read_at(&mut buffer[..bytes], self.position)?;
        }
        self.position += bytes as u64;
        Ok(bytes)
    }
}

impl Seek for SnapshotFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.length.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Writes a snapshot to `W`, and encrypts it if there are keys.
pub struct SnapshotWriter<W> {
    out: W,
    cipher: Option<Cipher>,
    /// Encrypted bytes that are not written yet, followed by the data of the open chunk.
    buffer: Vec<u8>,
    /// Where the open chunk begins in `buffer`.
    chunk_start: usize,
    /// The index of the open chunk.
    index: u64,
}

impl<W: Write> SnapshotWriter<W> {
    /// Creates a writer that has written nothing yet.
    ///
    /// # Errors
    ///
    /// [`Error::Key`] if the key file cannot be read.
    pub fn new(out: W, keys: Option<&KeyFile>) -> Result<SnapshotWriter<W>, Error> {
        let key = keys.map(KeyFile::current).transpose()?;
        let mut buffer = Vec::new();
        let cipher = key.map(|key| Header::new(&key).begin_file(&mut buffer));
        Ok(SnapshotWriter { out, cipher, chunk_start: buffer.len(), buffer, index: 0 })
    }

    /// Completes the file. Call this only if the snapshot matches its SHA-256, because a reader
    /// does not compare that again in a file that this writer has encrypted. Without this call, an
    /// encrypted file counts as truncated.
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn finish(mut self) -> io::Result<()> {
        if let Some(cipher) = &self.cipher {
            let place = Place { index: self.index, is_last: true };
            let tag = cipher.seal(place, &mut self.buffer[self.chunk_start..]);
            self.buffer.extend_from_slice(tag.as_ref());
            self.out.write_all(&self.buffer)?;
        }
        self.out.flush()
    }
}

impl<W: Write> Write for SnapshotWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(cipher) = &self.cipher else { return self.out.write(bytes) };

        // A full chunk stays open until more data arrives, because it may be the last one.
        if self.buffer.len() - self.chunk_start == CHUNK_BYTES && !bytes.is_empty() {
            let place = Place { index: self.index, is_last: false };
            let tag = cipher.seal(place, &mut self.buffer[self.chunk_start..]);
            self.buffer.extend_from_slice(tag.as_ref());
            self.index += 1;
            self.chunk_start = self.buffer.len();
        }
        if self.chunk_start >= WRITE_BYTES {
            self.flush()?;
        }

        let taken = bytes.len().min(self.chunk_start + CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// Writes everything but the open chunk.
    fn flush(&mut self) -> io::Result<()> {
        self.out.write_all(&self.buffer[..self.chunk_start])?;
        self.buffer.drain(..self.chunk_start);
        self.chunk_start = 0;
        self.out.flush()
    }
}

impl<W> fmt::Debug for SnapshotWriter<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").finish_non_exhaustive()
    }
}

fn open_header(start: &[u8], path: &Path, keys: Option<&KeyFile>) -> Result<Header, Error> {
    let name = path.display().to_string();
    let unsupported =
        |how| Error::Key(format!("{name} is encrypted {how}: decrypt it with `age -d` first"));
    if start.starts_with(ARMOR_MAGIC) {
        return Err(unsupported("in age's text format"));
    }

    let all = keys.map(KeyFile::all).transpose()?.unwrap_or_default();
    Header::open(start, &all).map_err(|error| match error {
        HeaderError::Damaged => undecryptable(path),
        HeaderError::Passphrase => unsupported("with a passphrase"),
        HeaderError::OtherKey(id) => missing_key(&name, id.as_ref(), keys),
    })
}

fn undecryptable(path: &Path) -> Error {
    let path = path.display();
    Error::broken(format!("{path} is damaged: it was changed or truncated after its encryption"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use aws_lc_rs::digest::{SHA256, digest};

    use super::*;
    use crate::encryption::tests::{generate, key_file};

    /// A snapshot of this size.
    fn snapshot(bytes: usize) -> Vec<u8> {
        let database: Vec<u8> = (32..bytes).map(|at| (at % 251) as u8).collect();
        [&database, digest(&SHA256, &database).as_ref()].concat()
    }

    fn written(snapshot: &[u8], keys: Option<&KeyFile>) -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = SnapshotWriter::new(&mut file, keys).unwrap();
        snapshot.chunks(50_000).for_each(|bytes| writer.write_all(bytes).unwrap());
        writer.finish().unwrap();
        file
    }

    fn open(contents: &[u8], keys: Option<&KeyFile>) -> Result<SnapshotFile, Error> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, contents).unwrap();
        SnapshotFile::open(file.path(), keys)
    }

    #[test]
    fn any_range_reads_as_in_the_plain_snapshot() {
        let keys = key_file(&generate().0);
        for length in [5000, CHUNK_BYTES, CHUNK_BYTES + 1, 6 * CHUNK_BYTES + 32] {
            let plain = snapshot(length);
            for encrypting in [None, Some(&keys)] {
                let mut file = open(&written(&plain, encrypting), Some(&keys)).unwrap();
                assert_eq!(file.seek(SeekFrom::End(0)).unwrap(), length as u64);

                for start in [length - 1, 0, length, 63, length - 4097, length / 2] {
                    let mut read = Vec::new();
                    file.seek(SeekFrom::Start(start as u64)).unwrap();
                    file.read_to_end(&mut read).unwrap();
                    assert!(read == plain[start..], "{start} of {length}");
                }
            }
        }
    }

    #[test]
    fn a_changed_or_truncated_file_is_damaged() {
        let keys = key_file(&generate().0);
        let file = written(&snapshot(2 * CHUNK_BYTES), Some(&keys));
        let boundary = file.len() - SEALED_CHUNK_BYTES;
        let first_chunk = boundary - SEALED_CHUNK_BYTES;

        for at in [0, 40, 80, first_chunk - 1, first_chunk, boundary, boundary + 5, file.len() - 1]
        {
            let mut changed = file.clone();
            changed[at] ^= 1;
            for damaged in [&changed[..], &file[..at]] {
                let opened = open(damaged, Some(&keys));
                assert!(matches!(opened, Err(Error::Broken { .. })), "{at}: {opened:?}");
            }
        }
    }

    #[test]
    fn a_missing_key_is_named() {
        let (secret, public) = generate();
        let file = written(&snapshot(100), Some(&key_file(&secret)));
        let other = key_file(&generate().0);
        for (keys, remedy) in [(None, "--backup-key-file"), (Some(&other), "lacks its key")] {
            let Err(Error::Key(why)) = open(&file, keys) else { panic!("{remedy}") };
            assert!(why.contains(&public[..16]) && why.contains(remedy), "{why}");
        }
    }

    #[test]
    fn the_sha256_is_compared_if_another_program_has_encrypted_the_file() {
        let (secret, _) = generate();
        let recipient = secret.parse::<age::x25519::Identity>().unwrap().to_public();
        let mut plain = snapshot(1000);
        for is_intact in [true, false] {
            let opened = open(&age::encrypt(&recipient, &plain).unwrap(), Some(&key_file(&secret)));
            assert_eq!(opened.is_ok(), is_intact, "{opened:?}");
            plain[500] ^= 1;
        }
    }
}
