//! The snapshots of a [`Replicated`] state, and the checks that they restore it (ADR 14).
//!
//! ```text
//!   length (4)   chunk   length (4)   chunk   ...   0 (4)   a `Trailer`, in postcard
//! ```
//!
//! The chunks hold the version of the state's type (4), and then its encoding. The user's decoder may
//! read to the end of its stream, so that stream must end before the trailer.
//!
//! A snapshot replaces the log, so each is decoded and compared with the state before it counts.
//! Otherwise the log is kept, and nothing is lost.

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

/// What a reader checks the decoded state against.
#[derive(Serialize, Deserialize)]
struct Trailer {
    fingerprint: u64,
    /// Encoded [`Fields`].
    fields: Vec<u8>,
    known: KnownFields,
}

/// Writes a snapshot for data of the `known` version, and checks that it decodes to an equal state.
/// Returns that state. The stream is decoded while it is written, so it is never in memory.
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
        let fields = Fields::of(decoded.value(), |path| is_newer && !known.paths.contains(path))?;
        Ok::<_, BoxError>((is_newer, fields, decoded.value().fingerprint()?, decoded.upgrade()))
    };
    let mut encoded = None;
    let mut decoded = None;
    let mut decode = |stream: &mut dyn Read| decoded = Some(decode(stream));
    // `tee` passes on chunks that are neither empty nor large.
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
            "a command of version {version} has changed the new field `{path}`, so version {version} \
             could not restore a snapshot. The log is kept for a rollback. Roll back, or give that \
             up with `finalize_upgrade`"
        );
        return Err(InvalidState(why).into());
    }
    // Such a field is usually an old one, so it must not keep the log from being purged.
    let doubtful = Vec::from_iter(fields.changed().map(|path| &path[1..]));
    if !doubtful.is_empty() {
        tracing::warn!(
            fields = doubtful.join(","),
            version,
            "no snapshot of the data's version has shown whether that version has these fields, and \
             they have left their defaults: if one of them is new, a rollback will fail"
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

/// Checks that a state survives a snapshot in this program's own type, and returns the decoded copy.
pub(super) fn round_trip<S: Replicated>(state: &S) -> Result<S, BoxError> {
    write(state, &KnownFields::none(<S as Replicated>::VERSION), &mut io::sink())
}

/// Decodes a snapshot. Fails if this program would lose or change any part of the state.
///
/// The error is an [`InvalidState`], unless the stream has failed.
pub(crate) fn read<S: Replicated>(snapshot: &mut dyn Read) -> Result<(S, KnownFields), BoxError> {
    let mut body = ChunkReader { chunk: Read::take(&mut *snapshot, 0), has_ended: false };
    let decoded = decode::<S>(&mut body);
    // The stream's checksum is at its end, and damage is the better explanation.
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

    // No snapshot has been made of this state yet, and it must not serve reads without its indexes.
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
    // This comes first, since it also rejects a state that is too deep for any recursion.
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

/// Returns the version of the type in the snapshot, and the state.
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

/// Whether the state's own struct rejects a field that it does not know. No data of this release
/// can show that, and the release that adds a field is too late.
fn denies_unknown_fields<S: Replicated>() -> bool {
    let fields = MapDeserializer::<_, serde::de::value::Error>::new(iter::once(("\0", ())));
    S::deserialize(fields).is_err_and(|error| error.to_string().starts_with("unknown field `\0`"))
}

/// A state does not match its snapshot or its checkpoint, although the disk is sound.
#[derive(Clone, Debug)]
pub(crate) struct InvalidState(pub(super) String);

impl fmt::Display for InvalidState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for InvalidState {}

/// Reads chunks, up to the empty one.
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
