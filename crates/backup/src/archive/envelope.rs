//! How segments, manifests and parts are encoded as objects, plain or encrypted.
//!
//! ```text
//!   plain message        Zstandard frame │ SHA-256 of the frame
//!   plain part           Zstandard frame
//!   encrypted message    label │ age file of ( Zstandard frame │ HMAC of the name and the label )
//!   encrypted part       age file of ( Zstandard frame )
//!
//!   label                "balsa-encrypted " KEY-ID "\n" │ length │ public fields │ SHA-256 of these
//! ```
//!
//! The *label* repeats the few fields that a member reads at its start, so that a restart needs no
//! key. A reader with the key takes all fields from the encrypted message. The HMAC shows that the
//! writer had the secret key, and that the object still has its name and its label. A part needs no
//! HMAC, because its manifest has the SHA-256 of the snapshot.
//!
//! Creating or opening an age header takes a key exchange, which is slow for a small segment. So
//! the messages that a process writes with one key share a header, and a reader opens that header
//! once. Each message still has its own nonce, and therefore its own payload key.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::{fmt, slice};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use aws_lc_rs::{constant_time, hmac};
use balsa_panics::lock;
use balsa_proto::balsa::standby::v1::{Generation, Halt, Segment, SnapshotManifest};
use bytes::{BufMut, Bytes};
use prost::Message;

use crate::encryption::{Header, Key, KeyFile, KeyId, decrypt, encrypt, is_encrypted, missing_key};
use crate::error::Error;

/// The maximum decompressed size of an object. A recorder never writes a larger object, so a larger
/// one is treated as damaged.
pub(crate) const MAX_OBJECT_BYTES: usize = 1 << 30;

/// The Zstandard compression level. It is the fastest of the regular levels, so that compressing a
/// snapshot does not delay the recording of segments.
const COMPRESSION_LEVEL: i32 = 1;

const LABEL_MAGIC: &[u8] = b"balsa-encrypted ";

/// How many opened headers a reader remembers. Each run of a recorder has one.
const REMEMBERED_HEADERS: usize = 32;

/// A message that is stored as an object.
pub(super) trait Stored: Message + Default + PartialEq {
    /// A copy with only the fields that may be read without the key. The reason of a generation or
    /// a halt is not among them, since it may quote a key.
    fn public_fields(&self) -> Self;
}

impl Stored for Segment {
    fn public_fields(&self) -> Segment {
        let generation = |generation: &Generation| Generation {
            source_cluster: generation.source_cluster,
            ..Generation::default()
        };
        let halt = |halt: &Halt| Halt {
            is_accepted: halt.is_accepted,
            source_cluster: halt.source_cluster,
            ..Halt::default()
        };
        Segment {
            number: self.number,
            generation: self.generation.as_ref().map(generation),
            recorder: self.recorder,
            closed_ms: self.closed_ms,
            halt: self.halt.as_ref().map(halt),
            claim: self.claim,
            highest_revision: self.highest_revision,
            ..Segment::default()
        }
    }
}

impl Stored for SnapshotManifest {
    fn public_fields(&self) -> SnapshotManifest {
        SnapshotManifest { segment: self.segment, ..SnapshotManifest::default() }
    }
}

/// Encodes and decodes objects with the keys of an archive.
#[derive(Default)]
pub(super) struct Envelopes {
    pub keys: Option<KeyFile>,
    /// Whether only the public fields of encrypted messages are read.
    pub reads_labels: bool,
    /// The header that this process writes with each key.
    written: Mutex<Vec<(KeyId, Arc<Header>)>>,
    /// The headers that were opened last, the latest first.
    opened: Mutex<VecDeque<Arc<Header>>>,
}

impl Envelopes {
    pub(super) fn with_keys(keys: Option<KeyFile>) -> Envelopes {
        Envelopes { keys, ..Envelopes::default() }
    }

    pub(super) fn for_labels() -> Envelopes {
        Envelopes { reads_labels: true, ..Envelopes::default() }
    }

    /// The key that encrypts, if there are keys.
    pub(super) fn current_key(&self) -> Result<Option<Arc<Key>>, Error> {
        self.keys.as_ref().map(KeyFile::current).transpose()
    }

    /// The key `id`, which is needed for the object `name`.
    pub(super) fn key(&self, id: &KeyId, name: &str) -> Result<Arc<Key>, Error> {
        let found = self.keys.as_ref().map(|keys| keys.find(id)).transpose()?.flatten();
        let what = || format!("the archive's object {name}");
        found.ok_or_else(|| missing_key(&what(), Some(id), self.keys.as_ref()))
    }

    /// Encodes a message as the object `name`, and encrypts it if there is a key.
    pub(super) fn seal(&self, name: &str, message: &impl Stored, key: Option<&Key>) -> Bytes {
        let mut frame = compress(&message.encode_to_vec());
        let Some(key) = key else {
            append_sha256(&mut frame);
            frame.shrink_to_fit();
            return frame.into();
        };

        let public = message.public_fields().encode_to_vec();
        let mut object = [LABEL_MAGIC, format!("{}\n", key.id).as_bytes()].concat();
        object.put_u32(public.len() as u32);
        object.extend_from_slice(&public);
        append_sha256(&mut object);

        frame.extend_from_slice(mac(key, name, &object).as_ref());
        let mut object = encrypt(object, &self.shared_header(key), frame);
        object.shrink_to_fit();
        object.into()
    }

    /// Decodes the object `name`. Also returns its key's id, if it is encrypted.
    pub(super) fn open<M: Stored>(
        &self,
        name: &str,
        object: Bytes,
    ) -> Result<(M, Option<KeyId>), Error> {
        let damaged = |why| Error::broken(format!("{name} is damaged: {why}"));
        let mismatch = || damaged("its SHA-256 does not match");
        if !has_label(&object) {
            return Ok((open_plain(&object).ok_or_else(mismatch)?, None));
        }

        let Label { id, public, bytes } = Label::parse(&object).ok_or_else(mismatch)?;
        let message = if self.reads_labels {
            M::decode(public).ok()
        } else {
            let key = self.key(&id, name)?;
            self.open_encrypted(name, &key, object.into(), bytes)
        };
        let message = message.ok_or_else(|| damaged("it was changed, truncated or renamed"))?;
        Ok((message, Some(id)))
    }

    /// Encodes a part of a snapshot, and encrypts it if there is a key.
    pub(super) fn seal_part(contents: &[u8], key: Option<&Key>) -> Bytes {
        let frame = compress(contents);
        let Some(key) = key else { return frame.into() };
        encrypt(Vec::new(), &Header::new(key), frame).into()
    }

    /// Decodes a part. Returns `None` if it is damaged. A part has the key of its manifest, which
    /// the caller has read, so a part that needs another key is damaged too.
    pub(super) fn open_part(&self, object: Bytes) -> Result<Option<Bytes>, Error> {
        if !is_encrypted(&object) {
            return Ok(decompress(&object));
        }
        let keys = self.keys.as_ref().map(KeyFile::known).transpose()?.unwrap_or_default();
        let Ok(header) = Header::open(&object, &keys) else { return Ok(None) };
        Ok(decrypt(&header, &mut Vec::from(object)).and_then(decompress))
    }

    fn open_encrypted<M: Stored>(
        &self,
        name: &str,
        key: &Arc<Key>,
        mut object: Vec<u8>,
        label_bytes: usize,
    ) -> Option<M> {
        let (label, file) = object.split_at_mut(label_bytes);
        let header = self.opened_header(file, key)?;
        let (frame, stored) = decrypt(&header, file)?.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
        constant_time::verify_slices_are_equal(mac(key, name, label).as_ref(), stored).ok()?;
        M::decode(decompress(frame)?).ok()
    }

    fn shared_header(&self, key: &Key) -> Arc<Header> {
        let mut written = lock(&self.written);
        if let Some((_, header)) = written.iter().find(|(id, _)| *id == key.id) {
            return Arc::clone(header);
        }
        let header = Arc::new(Header::new(key));
        written.push((key.id.clone(), Arc::clone(&header)));
        header
    }

    fn opened_header(&self, file: &[u8], key: &Arc<Key>) -> Option<Arc<Header>> {
        let mut opened = lock(&self.opened);
        if let Some(header) = opened.iter().find(|header| file.starts_with(&header.bytes)) {
            return Some(Arc::clone(header));
        }
        let header = Arc::new(Header::open(file, slice::from_ref(key)).ok()?);
        opened.truncate(REMEMBERED_HEADERS - 1);
        opened.push_front(Arc::clone(&header));
        Some(header)
    }
}

impl fmt::Debug for Envelopes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelopes").field("keys", &self.keys).finish_non_exhaustive()
    }
}

/// Whether a segment or a manifest is encrypted.
pub(super) fn has_label(object: &[u8]) -> bool {
    object.starts_with(LABEL_MAGIC)
}

struct Label<'a> {
    id: KeyId,
    /// The encoded public fields.
    public: &'a [u8],
    /// The size of the whole label.
    bytes: usize,
}

impl Label<'_> {
    /// Reads the label at the start of an object. Returns `None` if it is damaged.
    fn parse(object: &[u8]) -> Option<Label<'_>> {
        let rest = object.strip_prefix(LABEL_MAGIC)?;
        let (id, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')?);
        let (length, rest) = rest[1..].split_first_chunk()?;
        let (public, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;

        let bytes = object.len() - rest.len() + SHA256_OUTPUT_LEN;
        strip_sha256(object.get(..bytes)?)?;
        Some(Label { id: KeyId::parse(id)?, public, bytes })
    }
}

fn mac(key: &Key, name: &str, label: &[u8]) -> hmac::Tag {
    hmac::sign(&key.mac, &[name.as_bytes(), b"\n", label].concat())
}

fn open_plain<M: Stored>(object: &[u8]) -> Option<M> {
    M::decode(decompress(strip_sha256(object)?)?).ok()
}

fn append_sha256(bytes: &mut Vec<u8>) {
    let hash = digest(&SHA256, bytes);
    bytes.extend_from_slice(hash.as_ref());
}

/// Returns the bytes before the SHA-256 at the end, provided that it matches.
fn strip_sha256(bytes: &[u8]) -> Option<&[u8]> {
    let (contents, hash) = bytes.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
    (digest(&SHA256, contents).as_ref() == hash).then_some(contents)
}

fn compress(bytes: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(bytes, COMPRESSION_LEVEL).expect("the level is valid")
}

/// Decompresses a Zstandard frame. Returns `None` if the frame is damaged.
fn decompress(frame: &[u8]) -> Option<Bytes> {
    // `compress` records the size in the frame, so the contents go straight to their final place.
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    let size = usize::try_from(size).ok().filter(|size| *size < MAX_OBJECT_BYTES)?;
    zstd::bulk::decompress(frame, size).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use balsa_proto::balsa::standby::v1::{Claim, Fingerprint, KeyVersion};

    use super::*;
    use crate::encryption::tests::{generate, key_file};

    const NAME: &str = "segments/000000000007";

    fn segment() -> Segment {
        let sample = KeyVersion { key: "secret".into(), ..KeyVersion::default() };
        let fingerprint = Some(Fingerprint { recent: vec![sample], ..Fingerprint::default() });
        let reason = "the key secret differs".to_owned();
        Segment {
            number: 7,
            generation: Some(Generation { reason: reason.clone(), ..Generation::default() }),
            halt: Some(Halt { reason, fingerprint: fingerprint.clone(), ..Halt::default() }),
            claim: Some(Claim { cluster: 5, ..Claim::default() }),
            lockout: "the user secret is rejected".to_owned(),
            fingerprint,
            ..Segment::default()
        }
    }

    fn sealed() -> (Envelopes, Arc<Key>, Bytes) {
        let envelopes = Envelopes::with_keys(Some(key_file(&generate().0)));
        let key = envelopes.current_key().unwrap().unwrap();
        let object = envelopes.seal(NAME, &segment(), Some(&key));
        (envelopes, key, object)
    }

    fn is_broken(envelopes: &Envelopes, name: &str, object: impl Into<Bytes>) -> bool {
        matches!(envelopes.open::<Segment>(name, object.into()), Err(Error::Broken { .. }))
    }

    #[test]
    fn a_label_has_the_claim_but_no_name() {
        let (envelopes, _, object) = sealed();
        assert!(!object.windows(6).any(|window| window == b"secret"));
        assert_eq!(envelopes.open::<Segment>(NAME, object.clone()).unwrap().0, segment());

        let (public, _) = Envelopes::for_labels().open::<Segment>(NAME, object).unwrap();
        assert_eq!((public.claim, public.fingerprint), (segment().claim, None));
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_damage() {
        let (envelopes, _, object) = sealed();
        assert!(is_broken(&envelopes, "segments/000000000008", object.clone()));
        for at in 0..object.len() {
            let mut changed = object.to_vec();
            changed[at] ^= 1;
            assert!(is_broken(&envelopes, NAME, changed), "{at}");
            assert!(is_broken(&envelopes, NAME, object.slice(..at)), "{at}");
        }
    }

    #[test]
    fn a_message_needs_its_own_label_and_the_secret_key() {
        let (envelopes, key, object) = sealed();
        let label_of = |object: &[u8]| object[..Label::parse(object).unwrap().bytes].to_vec();
        let label = label_of(&object);

        let unclaimed = envelopes.seal(NAME, &Segment { claim: None, ..segment() }, Some(&key));
        let relabelled = [&label_of(&unclaimed), &object[label.len()..]].concat();
        assert!(is_broken(&envelopes, NAME, relabelled));

        // The public key is enough for everything but the HMAC.
        let other = key_file(&generate().0).current().unwrap();
        for (signer, is_forged) in [(&key, false), (&other, true)] {
            let mut frame = compress(&segment().encode_to_vec());
            frame.extend_from_slice(mac(signer, NAME, &label).as_ref());
            let object = encrypt(label.clone(), &Header::new(&key), frame);
            assert_eq!(is_broken(&envelopes, NAME, object), is_forged);
        }
    }

    #[test]
    fn the_messages_of_one_writer_need_only_one_header_to_be_opened() {
        let (envelopes, key, _) = sealed();
        for _ in 0..3 {
            envelopes.open::<Segment>(NAME, envelopes.seal(NAME, &segment(), Some(&key))).unwrap();
        }
        assert_eq!(lock(&envelopes.opened).len(), 1);
    }

    #[test]
    fn only_a_whole_frame_is_decompressed() {
        for contents in [&b""[..], &[7; 1000]] {
            let frame = compress(contents);
            assert_eq!(decompress(&frame).as_deref(), Some(contents));
            assert_eq!(decompress(&frame[..frame.len() - 1]), None);
        }
    }
}
