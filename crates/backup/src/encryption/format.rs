//! The header and the chunks of an age file.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::iter;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, Identity, Recipient};
use age_core::format::{FILE_KEY_BYTES, FileKey, Stanza};
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};

use super::keys::{Key, KeyId};

/// The data in a chunk. Only the last chunk may have less.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The authentication tag after each chunk's data.
pub(super) const TAG_BYTES: usize = 16;
pub(super) const SEALED_CHUNK_BYTES: usize = CHUNK_BYTES + TAG_BYTES;
/// The nonce after the header.
pub(super) const FILE_NONCE_BYTES: usize = 16;

/// The size limit of a header. A post-quantum key takes under 2 KiB of it.
pub(super) const MAX_HEADER_BYTES: usize = 64 << 10;

/// The type of the stanza that Balsa adds to a header. Its argument is the key's id. Other programs
/// skip a stanza that they do not know.
const STANZA: &str = "balsa";

/// The header of an age file, and the file key that is encrypted in it.
pub(crate) struct Header {
    pub bytes: Vec<u8>,
    /// Whether Balsa has written the file.
    pub is_own: bool,
    file_key: [u8; FILE_KEY_BYTES],
}

/// Why a header cannot be opened.
#[derive(Debug)]
pub(crate) enum HeaderError {
    Damaged,
    Passphrase,
    /// None of the keys fits. A file that Balsa has written names the right one.
    OtherKey(Option<KeyId>),
}

impl Header {
    /// Creates a header with a new file key.
    pub(crate) fn new(key: &Key) -> Header {
        let wrapper = Wrapper { key, file_key: Cell::default() };
        let encryptor = Encryptor::with_recipients(iter::once(&wrapper as &dyn Recipient));
        let encryptor = encryptor.expect("a secret key's own public key is valid");

        let mut bytes = Vec::new();
        drop(encryptor.wrap_output(&mut bytes).expect("writing to memory succeeds"));
        bytes.truncate(bytes.len() - FILE_NONCE_BYTES);
        Header { bytes, is_own: true, file_key: wrapper.file_key.get() }
    }

    /// Opens and authenticates the header at the start of `file`. If this succeeds, `file` also has
    /// the nonce.
    pub(crate) fn open(file: &[u8], keys: &[Arc<Key>]) -> Result<Header, HeaderError> {
        let start = &file[..file.len().min(MAX_HEADER_BYTES)];
        let mut rest = start;
        let decryptor = Decryptor::new_buffered(&mut rest).map_err(|_| HeaderError::Damaged)?;
        if decryptor.is_scrypt() {
            return Err(HeaderError::Passphrase);
        }

        let unwrapper = Unwrapper { keys, id: RefCell::default(), file_key: Cell::default() };
        let opened = decryptor.decrypt(iter::once(&unwrapper as &dyn Identity)).map(drop);
        let id = unwrapper.id.take();
        let has_key = keys.iter().any(|key| Some(&key.id) == id.as_ref());
        match opened {
            Ok(()) => Ok(Header {
                bytes: start[..start.len() - rest.len() - FILE_NONCE_BYTES].to_vec(),
                is_own: id.is_some(),
                file_key: unwrapper.file_key.get(),
            }),
            Err(DecryptError::NoMatchingKeys) if !has_key => Err(HeaderError::OtherKey(id)),
            Err(_) => Err(HeaderError::Damaged),
        }
    }

    /// Appends the header and a new nonce to `out`, and returns the cipher for the chunks.
    pub(super) fn begin_file(&self, out: &mut Vec<u8>) -> Cipher {
        let mut nonce = [0; FILE_NONCE_BYTES];
        getrandom::fill(&mut nonce).expect("the operating system provides random numbers");
        out.extend_from_slice(&self.bytes);
        out.extend_from_slice(&nonce);
        self.cipher(&nonce)
    }

    /// The cipher for the chunks of a file with this header and this nonce.
    pub(super) fn cipher(&self, nonce: &[u8]) -> Cipher {
        let mut key = [0; 32];
        let secret = Salt::new(HKDF_SHA256, nonce).extract(&self.file_key);
        let derived = secret.expand(&[b"payload"], HKDF_SHA256).and_then(|okm| okm.fill(&mut key));
        derived.expect("the key is as long as a SHA-256");

        let aead = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes");
        Cipher { aead: LessSafeKey::new(aead), key }
    }
}

/// Encrypts and decrypts the chunks of one file.
pub(super) struct Cipher {
    aead: LessSafeKey,
    key: [u8; 32],
}

/// The place of a chunk in its file. A chunk cannot be decrypted at any other place, so reordering
/// and truncation are detected.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub index: u64,
    pub is_last: bool,
}

impl Place {
    fn nonce(self) -> [u8; NONCE_LEN] {
        let mut nonce = [0; NONCE_LEN];
        nonce[3..11].copy_from_slice(&self.index.to_be_bytes());
        nonce[11] = self.is_last.into();
        nonce
    }
}

impl Cipher {
    /// Encrypts a chunk's data in place, and returns its tag.
    pub(super) fn seal(&self, place: Place, data: &mut [u8]) -> Tag {
        let nonce = Nonce::assume_unique_for_key(place.nonce());
        let tag = self.aead.seal_in_place_separate_tag(nonce, Aad::empty(), data);
        tag.expect("a chunk is short enough")
    }

    /// Authenticates a chunk, and decrypts it in place. Returns its data, or `None` if it is
    /// damaged.
    pub(super) fn open<'a>(&self, place: Place, chunk: &'a mut [u8]) -> Option<&'a [u8]> {
        let nonce = Nonce::assume_unique_for_key(place.nonce());
        let data = self.aead.open_in_place(nonce, Aad::empty(), chunk).ok()?;
        // The format allows an empty chunk only in an empty file.
        (!data.is_empty() || place.index == 0).then_some(data)
    }

    /// Decrypts the bytes at `offset` within a chunk, without authenticating them.
    pub(super) fn decrypt_range(&self, place: Place, offset: usize, bytes: &mut [u8]) {
        let mut stream = ChaCha20::new(&self.key.into(), &place.nonce().into());
        // The first 64 bytes of the key stream are used for the tag.
        stream.seek(64 + offset as u64);
        stream.apply_keystream(bytes);
    }
}

/// Returns `prefix`, followed by an age file with this header and `data`.
///
/// The result reuses the buffer of `data`. For a large object, the page faults of a second buffer
/// would cost as much as the cipher.
pub(crate) fn encrypt(mut prefix: Vec<u8>, header: &Header, mut data: Vec<u8>) -> Vec<u8> {
    let cipher = header.begin_file(&mut prefix);
    let length = data.len();
    let chunks = length.div_ceil(CHUNK_BYTES).max(1);
    let added = prefix.len() + chunks * TAG_BYTES;
    data.reserve_exact(added);
    data.resize(length + added, 0);

    // Each chunk moves toward the end, so the last one must move first.
    for index in (0..chunks).rev() {
        let plain = index * CHUNK_BYTES..length.min((index + 1) * CHUNK_BYTES);
        let start = prefix.len() + index * SEALED_CHUNK_BYTES;
        let end = start + plain.len();
        data.copy_within(plain, start);
        let place = Place { index: index as u64, is_last: index + 1 == chunks };
        let tag = cipher.seal(place, &mut data[start..end]);
        data[end..end + TAG_BYTES].copy_from_slice(tag.as_ref());
    }

    data[..prefix.len()].copy_from_slice(&prefix);
    data
}

/// Decrypts an age file that begins with `header`, in place. Returns its data, or `None` if it is
/// damaged.
pub(crate) fn decrypt<'a>(header: &Header, file: &'a mut [u8]) -> Option<&'a [u8]> {
    let rest = file.get_mut(header.bytes.len()..)?;
    let (nonce, payload) = rest.split_at_mut_checked(FILE_NONCE_BYTES)?;
    let cipher = header.cipher(nonce);

    let chunks = payload.len().div_ceil(SEALED_CHUNK_BYTES).max(1);
    let mut length = 0;
    for index in 0..chunks {
        let start = index * SEALED_CHUNK_BYTES;
        let end = payload.len().min(start + SEALED_CHUNK_BYTES);
        let place = Place { index: index as u64, is_last: index + 1 == chunks };
        let bytes = cipher.open(place, &mut payload[start..end])?.len();
        payload.copy_within(start..start + bytes, length);
        length += bytes;
    }
    Some(&payload[..length])
}

/// Encrypts a file key to a key, and remembers it, since the crate `age` does not return it.
struct Wrapper<'a> {
    key: &'a Key,
    file_key: Cell<[u8; FILE_KEY_BYTES]>,
}

impl Recipient for Wrapper<'_> {
    fn wrap_file_key(
        &self,
        file_key: &FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        self.file_key.set(*file_key.expose_secret());
        let (mut stanzas, labels) = self.key.recipient.wrap_file_key(file_key)?;
        let args = vec![self.key.id.to_string()];
        stanzas.push(Stanza { tag: STANZA.to_owned(), args, body: Vec::new() });
        Ok((stanzas, labels))
    }
}

/// Decrypts a file key with any of the keys, and remembers it and the id in Balsa's stanza.
struct Unwrapper<'a> {
    keys: &'a [Arc<Key>],
    id: RefCell<Option<KeyId>>,
    file_key: Cell<[u8; FILE_KEY_BYTES]>,
}

impl Identity for Unwrapper<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        let unwrapped = self.keys.iter().find_map(|key| key.identity.unwrap_stanza(stanza))?;
        Some(unwrapped.inspect(|file_key| self.file_key.set(*file_key.expose_secret())))
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, DecryptError>> {
        let own = stanzas.iter().find(|stanza| stanza.tag == STANZA);
        self.id.replace(own.and_then(|own| KeyId::parse(own.args.first()?.as_bytes())));
        stanzas.iter().find_map(|stanza| self.unwrap_stanza(stanza))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;
    use crate::encryption::tests::{generate, key_file};

    fn open(file: &[u8], keys: &[Arc<Key>]) -> Option<Vec<u8>> {
        let header = Header::open(file, keys).ok()?;
        decrypt(&header, &mut file.to_vec()).map(Vec::from)
    }

    #[test]
    fn the_crate_age_reads_and_writes_the_same_files() {
        let post_quantum = age::pq::Identity::generate().to_string();
        let keys = key_file(&format!("{}\n{}", generate().0, post_quantum.expose_secret()));
        let keys = keys.all().unwrap();

        for key in &keys {
            for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES] {
                let data: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();

                let ours = encrypt(Vec::new(), &Header::new(key), data.clone());
                let decryptor = Decryptor::new_buffered(&ours[..]).unwrap();
                let mut reader = decryptor.decrypt(iter::once(&*key.identity as _)).unwrap();
                let mut decrypted = Vec::new();
                reader.read_to_end(&mut decrypted).unwrap();
                assert!(decrypted == data, "{length}");

                let encryptor = Encryptor::with_recipients(iter::once(&*key.recipient as _));
                let mut writer = encryptor.unwrap().wrap_output(Vec::new()).unwrap();
                writer.write_all(&data).unwrap();
                assert!(open(&writer.finish().unwrap(), &keys) == Some(data), "{length}");
            }
        }
    }

    #[test]
    fn chunks_cannot_be_dropped_added_or_reordered() {
        let keys = key_file(&generate().0).all().unwrap();
        let header = Header::new(&keys[0]);
        let file = encrypt(Vec::new(), &header, vec![7; 3 * CHUNK_BYTES]);

        let (start, payload) = file.split_at(header.bytes.len() + FILE_NONCE_BYTES);
        let chunks: Vec<&[u8]> = payload.chunks(SEALED_CHUNK_BYTES).collect();
        for order in [&[0, 1, 2][..], &[], &[0, 1], &[0, 2], &[1, 0, 2], &[0, 1, 2, 2]] {
            let mut changed = start.to_vec();
            order.iter().for_each(|index: &usize| changed.extend_from_slice(chunks[*index]));
            assert_eq!(open(&changed, &keys).is_some(), order == [0, 1, 2], "{order:?}");
        }
    }

    #[test]
    fn files_that_share_a_header_do_not_share_a_key_stream() {
        let header = Header::new(&key_file(&generate().0).current().unwrap());
        let [one, other] = [(); 2].map(|()| {
            let mut file = encrypt(Vec::new(), &header, vec![0; 32]);
            file.split_off(header.bytes.len() + FILE_NONCE_BYTES)
        });
        assert_ne!(one[..32], other[..32]);
    }
}
