//! The snapshots of a [`Replicated`] state, and the checks that they restore it (ADR 14).
//!
//! ```text
//!   the version of the state's type (4)   its encoding   its fingerprint (8)
//! ```
//!
//! A snapshot replaces the log, so each is decoded and compared with the state before it counts.
//! Otherwise the log is kept, and nothing is lost.

use std::collections::VecDeque;
use std::error::Error;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::{fmt, iter};

use serde::de::value::MapDeserializer;

use super::difference::check_round_trip;
use super::fingerprint::{Fingerprint, Match};
use super::migration::Migrations;
use super::program::report_other_representation;
use super::{BoxError, Replicated, fingerprint};
use crate::pipe;

const BUFFER_BYTES: usize = 64 << 10;

/// Writes a snapshot in the type that `data_version` has, and checks that it decodes to an equal
/// state. Returns that state. The stream is decoded while it is written, so it is never in memory.
///
/// The error is an [`InvalidState`], unless `out` has failed.
pub(crate) fn write<S: Replicated>(
    state: &S,
    data_version: u32,
    out: &mut dyn Write,
) -> Result<S, BoxError> {
    let encode = |out: &mut dyn Write| {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
        let written = encode(state, data_version, &mut out)?;
        out.flush()?;
        Ok::<_, BoxError>(written)
    };
    let mut encoded = None;
    let mut decoded = None;
    let mut decode = |stream: &mut dyn Read| decoded = Some(decode::<S>(stream));
    pipe::tee(out, &mut |out| encoded = Some(encode(out)), &mut decode)?;
    let (encoded, decoded) = encoded.zip(decoded).expect("both sides have run");

    let invalid = |what: &str, why| InvalidState(format!("{what} ({why})"));
    let written = encoded.map_err(|why| invalid("the state cannot be encoded", why))?;
    let mut copy = decoded.map_err(|why| invalid("the state's snapshot cannot be decoded", why))?;
    copy.state.inherit(state);
    let stored = check_round_trip((state, written), (&copy.state, copy.fingerprint))
        .map_err(|why| invalid("the state does not survive a snapshot", why))?;

    out.write_all(&stored.to_bits().to_le_bytes())?;
    Ok(copy.state)
}

/// Decodes a snapshot. Fails if this program would lose or change any part of the state.
///
/// The error is an [`InvalidState`], unless the stream has failed.
pub(crate) fn read<S: Replicated>(snapshot: &mut dyn Read) -> Result<S, BoxError> {
    let mut body = WithoutTrailer { stream: snapshot, held: VecDeque::new() };
    let decoded = decode::<S>(&mut body);
    // The stream's checksum is at its end, and damage is the better explanation.
    let stored = body.finish()?;

    let checked = decoded.and_then(|Decoded { state, type_version, fingerprint }| {
        let found = stored.check(fingerprint, type_version == <S as Replicated>::VERSION);
        if found.map_err(|why| format!("version {type_version} wrote it: {why}"))?
            == Match::NamesOnly
        {
            report_other_representation("snapshot");
        }
        Ok((state, type_version))
    });
    let (state, type_version) = checked.map_err(|why| {
        let what = format!(
            "this program cannot decode it ({why}). The data is intact. Give each new field of the \
             state `#[serde(default)]` with an empty value or `skip_serializing_if`, or add a \
             `Migration::state`"
        );
        InvalidState(what)
    })?;

    // No snapshot has been made of this state yet, and it must not serve reads without its indexes.
    if Migrations::<S>::new().state_of(type_version).is_some() {
        write(&state, <S as Replicated>::VERSION, &mut io::sink())?;
    }
    Ok(state)
}

/// The fingerprint of a state in the type that `version` has.
pub(super) fn fingerprint_in<S: Replicated>(
    state: &S,
    version: u32,
) -> Result<Fingerprint, BoxError> {
    match Migrations::<S>::new().state_of(version) {
        Some((_, old)) => old.encode(state, &mut io::sink()),
        None => Ok(fingerprint(state)?),
    }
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
        return old.encode(state, out);
    }

    out.write_all(&<S as Replicated>::VERSION.to_le_bytes())?;
    state.snapshot(out)?;
    Ok(fingerprint)
}

struct Decoded<S> {
    state: S,
    /// The version of the type in the snapshot.
    type_version: u32,
    /// That of the decoded value in this type.
    fingerprint: Fingerprint,
}

fn decode<S: Replicated>(snapshot: &mut dyn Read) -> Result<Decoded<S>, BoxError> {
    if denies_unknown_fields::<S>() {
        return Err("remove `#[serde(deny_unknown_fields)]` from the state, or no release that adds \
                    a field could be rolled back; a snapshot that would lose data is rejected anyway"
            .into());
    }

    let mut snapshot = BufReader::with_capacity(BUFFER_BYTES, snapshot);
    let mut header = [0; 4];
    snapshot.read_exact(&mut header)?;
    let type_version = u32::from_le_bytes(header);
    let migrations = Migrations::<S>::new();
    migrations.check_is_kept(type_version)?;
    let decoded = match migrations.state_of(type_version) {
        Some((_, old)) => old.decode(&mut snapshot),
        None => S::restore(&mut snapshot).and_then(|state| Ok((fingerprint(&state)?, state))),
    };

    let (fingerprint, state) =
        decoded.map_err(|why| format!("version {type_version} wrote it: {why}"))?;
    Ok(Decoded { state, type_version, fingerprint })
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

/// Reads a stream, except for the fingerprint at its end.
struct WithoutTrailer<'a> {
    stream: &'a mut dyn Read,
    /// What has been read, but not returned.
    held: VecDeque<u8>,
}

impl WithoutTrailer<'_> {
    fn finish(mut self) -> io::Result<Fingerprint> {
        io::copy(&mut self, &mut io::sink())?;
        let mut trailer = [0; Fingerprint::BYTES];
        self.held.read_exact(&mut trailer)?;
        Ok(Fingerprint::from_bits(u64::from_le_bytes(trailer)))
    }
}

impl Read for WithoutTrailer<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.held.len() <= Fingerprint::BYTES {
            match self.stream.read(buffer)? {
                0 => return Ok(0),
                bytes => self.held.extend(&buffer[..bytes]),
            }
        }
        let bytes = buffer.len().min(self.held.len() - Fingerprint::BYTES);
        self.held.read(&mut buffer[..bytes])
    }
}
