//! Writes and reads the snapshots of a [`Replicated`] state, and checks that each snapshot decodes
//! to an equal state (ADR 14).
//!
//! ```text
//!   length (4)   chunk   length (4)   chunk   ...   0 (4)   a `Trailer`, in postcard
//! ```
//!
//! The chunks hold the version of the state's type (4 bytes), followed by the encoded state. The
//! data is split into chunks so that the user's decoder sees the end of its stream before the
//! trailer, and cannot consume the trailer.
//!
//! The log is purged after a snapshot, so each new snapshot is first decoded and compared with the
//! state. If they differ, the snapshot is discarded and the log is kept, so nothing is lost.

use std::convert::identity;
use std::error::Error;
use std::io::{self, BufReader, BufWriter, Read, Take, Write};
use std::sync::Once;
use std::{fmt, iter};

use serde::de::value::MapDeserializer;
use serde::{Deserialize, Serialize};

use super::difference::check_round_trip;
use super::fields::{Fields, KnownFields, check_decoded};
use super::fingerprint::Fingerprint;
use super::migration::{Decoded, Migrations};
use super::{BoxError, Replicated, fingerprint};
use crate::pipe::{self, CHUNK_BYTES};

/// The last part of a snapshot. It holds the hashes with which a reader verifies the decoded state.
#[derive(Serialize, Deserialize)]
struct Trailer {
    fingerprint: u64,
    /// The encoded [`Fields`] of the state. If the fingerprints differ, the reader compares the
    /// decoded state with these field by field.
    fields: Vec<u8>,
    known: KnownFields,
}

/// Writes a snapshot for data of version `known.version`, and checks that it decodes to an equal
/// state. Returns the decoded copy.
///
/// The snapshot is decoded while it is written, so the whole encoding is never held in memory.
///
/// The error is an [`InvalidState`], unless `out` has failed.
pub(crate) fn write<S: Replicated>(
    state: &S,
    known: &KnownFields,
    out: &mut dyn Write,
) -> Result<S, BoxError> {
    let version = known.version;
    let encode = |out: &mut dyn Write| {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, out);
        let written = encode(state, version, &mut out)?;
        out.flush()?;
        Ok::<_, BoxError>(written)
    };
    let decode = |stream: &mut dyn Read| {
        let (type_version, decoded) = decode::<S>(stream)?;
        let is_newer = version < type_version;
        let fields = Fields::of(decoded.value(), &|path| is_newer && !known.paths.contains(path))?;
        Ok::<_, BoxError>((is_newer, fields, decoded.value().fingerprint()?, decoded.upgrade()))
    };
    let mut encoded = None;
    let mut decoded = None;
    let mut decode = |stream: &mut dyn Read| decoded = Some(decode(stream));
    // `tee` never passes an empty chunk, which would end the stream, or a chunk whose length
    // overflows a `u32`.
    let chunks = |chunk: &[u8]| {
        out.write_all(&(chunk.len() as u32).to_le_bytes())?;
        out.write_all(chunk)
    };
    pipe::tee(&mut pipe::writer(chunks), &mut |out| encoded = Some(encode(out)), &mut decode)?;
    let (encoded, decoded) = encoded.zip(decoded).expect("both sides have run");

    let invalid = |what: &str, why| InvalidState(format!("{what} ({why})"));
    let written = encoded.map_err(|why| invalid("the state cannot be encoded", why))?;
    let (is_newer, fields, found, mut copy) =
        decoded.map_err(|why| invalid("the state's snapshot cannot be decoded", why))?;
    copy.inherit(state);
    let stored = check_round_trip((state, written), (&copy, found))
        .map_err(|why| invalid("the state does not survive a snapshot", why))?;
    if let Some(path) = fields.changed().find(|path| known.lacks(path, &fields)) {
        let path = &path[1..];
        let why = format!(
            "a command of version {version} has changed the new field `{path}`, so version \
             {version} could not restore a snapshot. The log is kept for a rollback. Either roll \
             back, or call `finalize_upgrade`, after which a rollback is impossible"
        );
        return Err(InvalidState(why).into());
    }
    // These fields differ from their defaults, but it is unknown whether the older version has
    // them. Usually it does, so only warn: failing would keep the log from being purged.
    let doubtful = Vec::from_iter(fields.changed().map(|path| &path[1..]));
    if !doubtful.is_empty() {
        tracing::warn!(
            fields = doubtful.join(","),
            version,
            "these fields do not hold their defaults, and it is unknown whether the data's older \
             version has them: if one of them is new, a rollback will fail"
        );
    }

    let trailer = Trailer {
        fingerprint: stored.to_bits(),
        fields: fields.encode(),
        known: if is_newer {
            known.clone()
        } else {
            KnownFields { version, paths: fields.into_paths() }
        },
    };
    out.write_all(&postcard::to_extend(&trailer, vec![0; 4])?)?;
    Ok(copy)
}

/// Checks that a state decodes from a snapshot unchanged, and returns the decoded copy. No
/// migration is applied.
pub(super) fn round_trip<S: Replicated>(state: &S) -> Result<S, BoxError> {
    write(state, &KnownFields::none(<S as Replicated>::VERSION), &mut io::sink())
}

/// Decodes a snapshot. Fails if this program would lose or change any part of the state.
///
/// The error is an [`InvalidState`], unless the stream has failed.
pub(crate) fn read<S: Replicated>(snapshot: &mut dyn Read) -> Result<(S, KnownFields), BoxError> {
    let mut body = ChunkReader { chunk: Read::take(&mut *snapshot, 0), has_ended: false };
    let decoded = decode::<S>(&mut body);
    // Read to the end before reporting a decoding error. The checksum is verified there, and if the
    // snapshot is corrupt, that is the more useful error.
    io::copy(&mut body, &mut io::sink())?;
    let mut trailer = Vec::new();
    snapshot.read_to_end(&mut trailer)?;
    let Trailer { fingerprint, fields, known } = super::decode(&trailer)?;

    let checked = decoded.and_then(|(type_version, decoded)| {
        let stored = (Fingerprint::from_bits(fingerprint), &fields[..]);
        let is_tolerant = type_version == <S as Replicated>::VERSION;
        check_decoded(decoded.value(), stored, is_tolerant, &Once::new())
            .map_err(|why| format!("version {type_version} wrote it: {why}"))?;
        Ok((decoded.upgrade(), type_version))
    });
    let (state, type_version) = checked.map_err(|why| {
        let what = format!(
            "this program cannot decode it ({why}). The data is intact. A new field needs \
             `#[serde(default)]`, and other changes of the state need a `Migration::state`"
        );
        InvalidState(what)
    })?;

    // A migrated state has never been through the snapshot check. Run it now, so that the node does
    // not serve reads from a state whose skipped fields, such as indexes, were not rebuilt.
    if Migrations::<S>::new().state_of(type_version).is_some() {
        round_trip(&state)?;
    }
    Ok((state, known))
}

fn encode<S: Replicated>(
    state: &S,
    version: u32,
    out: &mut impl Write,
) -> Result<Fingerprint, BoxError> {
    // Compute the fingerprint first. It rejects a state that is nested so deeply that encoding it
    // could overflow the stack.
    let fingerprint = fingerprint(state)?;
    if let Some((last, old)) = Migrations::<S>::new().state_of(version) {
        out.write_all(&last.to_le_bytes())?;
        let old = old.downgrade(state);
        return old.encode(out).and_then(|()| old.fingerprint());
    }

    out.write_all(&<S as Replicated>::VERSION.to_le_bytes())?;
    state.snapshot(out)?;
    Ok(fingerprint)
}

/// Decodes the state in a snapshot, without upgrading it to the current type. Also returns the
/// version of the type in which the state was written.
fn decode<S: Replicated>(snapshot: &mut dyn Read) -> Result<(u32, Box<dyn Decoded<S>>), BoxError> {
    if denies_unknown_fields::<S>() {
        return Err("remove `#[serde(deny_unknown_fields)]` from the state, or no release that adds \
                    a field could be rolled back; a snapshot that would lose data is rejected anyway"
            .into());
    }

    let mut snapshot = BufReader::with_capacity(CHUNK_BYTES, snapshot);
    let mut header = [0; 4];
    snapshot.read_exact(&mut header)?;
    let type_version = u32::from_le_bytes(header);
    let migrations = Migrations::<S>::new();
    migrations.check_is_kept(type_version)?;
    let decoded = match migrations.state_of(type_version) {
        Some((_, old)) => old.decode(&mut snapshot),
        None => S::restore(&mut snapshot).map(|state| Box::new((state, identity)) as _),
    };
    Ok((type_version, decoded.map_err(|why| format!("version {type_version} wrote it: {why}"))?))
}

/// Whether the state's type has `#[serde(deny_unknown_fields)]`, found by decoding a made-up field.
///
/// Without this test, the attribute would cause an error only when a later release adds a field and
/// is then rolled back. By then it is too late to fix this release.
fn denies_unknown_fields<S: Replicated>() -> bool {
    let fields = MapDeserializer::<_, serde::de::value::Error>::new(iter::once(("\0", ())));
    S::deserialize(fields).is_err_and(|error| error.to_string().starts_with("unknown field `\0`"))
}

/// The error for a state that differs from its decoded snapshot, or from the fingerprint recorded
/// for it. It indicates a bug in the application, not a disk failure.
#[derive(Clone, Debug)]
pub(crate) struct InvalidState(pub(super) String);

impl fmt::Display for InvalidState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for InvalidState {}

/// Reads a sequence of length-prefixed chunks as one stream. An empty chunk ends the stream.
struct ChunkReader<'a> {
    chunk: Take<&'a mut dyn Read>,
    has_ended: bool,
}

impl Read for ChunkReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.limit() == 0 && !self.has_ended {
            let mut length = [0; 4];
            self.chunk.get_mut().read_exact(&mut length)?;
            self.chunk.set_limit(u32::from_le_bytes(length).into());
            self.has_ended = self.chunk.limit() == 0;
        }
        self.chunk.read(buffer)
    }
}
