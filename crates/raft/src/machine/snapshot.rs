//! The snapshots of a [`Replicated`] state, and the checks that they restore it (ADR 14).
//!
//! ```text
//!   the version of the state's type (4)   its fingerprint (4)   its encoding
//! ```
//!
//! A snapshot replaces the log, so each is decoded and compared with the state before it counts.
//! While the last check has failed, the log cannot be purged, and the node rejects writes.

use std::error::Error;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fmt, iter};

use balsa_panics::lock;
use serde::de::value::MapDeserializer;

use super::migration::Migrations;
use super::program::{check_fingerprint, is_equal};
use super::{BoxError, Replicated, fingerprint};
use crate::pipe;

/// A state is [checked early](StateCheck) while its snapshot is smaller than this.
const SMALL_STATE_BYTES: u64 = 1 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// Writes a snapshot in the type that `data_version` has, and checks that it decodes to an equal
/// state. Returns that state. The stream is decoded while it is written, so it is never in memory.
///
/// The error is an [`InvalidSnapshot`], unless `out` has failed.
pub(crate) fn write<S: Replicated>(
    state: &S,
    data_version: u32,
    out: &mut dyn Write,
) -> Result<S, BoxError> {
    let encode = |out: &mut dyn Write| {
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
        encode(state, data_version, &mut out)?;
        Ok::<_, BoxError>(out.flush()?)
    };
    let mut encoded = Ok(());
    let mut decoded = None;
    let mut decode = |stream: &mut dyn Read| decoded = Some(decode::<S>(stream));
    pipe::tee(out, &mut |out| encoded = encode(out), &mut decode)?;
    let decoded = decoded.expect("the reader has run");

    let invalid = |what: &str, why| InvalidSnapshot(format!("{what} ({why})"));
    encoded.map_err(|why| invalid("the state cannot be encoded", why))?;
    let (copy, _) =
        decoded.map_err(|why| invalid("the state's snapshot cannot be decoded", why))?;
    if !is_equal(state, &copy) {
        let why = "the state's snapshot decodes to another state: look for a field with \
                   `#[serde(skip)]` that `Replicated::restore` or a migration does not rebuild, a \
                   nested `Option`, untagged variants that look alike, or a migration that loses data";
        return Err(InvalidSnapshot(why.to_owned()).into());
    }
    Ok(copy)
}

/// Decodes a snapshot. Fails if this program would lose or change any part of the state.
///
/// The error is an [`InvalidSnapshot`], unless the stream has failed.
pub(crate) fn read<S: Replicated>(snapshot: &mut dyn Read) -> Result<S, BoxError> {
    let decoded = decode(snapshot);
    // The stream's checksum is at its end, and damage is the better explanation.
    io::copy(snapshot, &mut io::sink())?;

    let (state, type_version) = decoded.map_err(|why| {
        let what = format!(
            "this program cannot decode it ({why}). The data is intact. Give each new field of the \
             state `#[serde(default)]` with an empty value, or add a `Migration::state`"
        );
        InvalidSnapshot(what)
    })?;

    // No snapshot has been made of this state yet, and it must not serve reads without its indexes.
    if Migrations::<S>::new().state_of(type_version).is_some() {
        write(&state, <S as Replicated>::VERSION, &mut io::sink())?;
    }
    Ok(state)
}

fn encode<S: Replicated>(state: &S, version: u32, out: &mut impl Write) -> Result<(), BoxError> {
    // This comes first, since it also rejects a state that is too deep for any recursion.
    let fingerprint = fingerprint(state)?;
    if let Some((last, old)) = Migrations::<S>::new().state_of(version) {
        out.write_all(&last.to_le_bytes())?;
        return old.encode(state, out);
    }

    out.write_all(&<S as Replicated>::VERSION.to_le_bytes())?;
    out.write_all(&fingerprint.to_le_bytes())?;
    state.snapshot(out)
}

/// Returns the state, and the version of the type in the snapshot.
fn decode<S: Replicated>(snapshot: &mut dyn Read) -> Result<(S, u32), BoxError> {
    if denies_unknown_fields::<S>() {
        return Err("remove `#[serde(deny_unknown_fields)]` from the state, or no release that adds \
                    a field could be rolled back; a snapshot that would lose data is rejected anyway"
            .into());
    }

    let mut snapshot = BufReader::with_capacity(BUFFER_BYTES, snapshot);
    let mut header = [[0; 4]; 2];
    snapshot.read_exact(header.as_flattened_mut())?;
    let [type_version, fingerprint] = header.map(u32::from_le_bytes);
    let migrations = Migrations::<S>::new();
    migrations.check_is_kept(type_version)?;
    let state = match migrations.state_of(type_version) {
        Some((_, old)) => old.decode(&mut snapshot, fingerprint),
        None => check_fingerprint(S::restore(&mut snapshot)?, fingerprint),
    };
    Ok((state.map_err(|why| format!("version {type_version} wrote it: {why}"))?, type_version))
}

/// Whether the state's own struct rejects a field that it does not know. No data of this release
/// can show that, and the release that adds a field is too late.
fn denies_unknown_fields<S: Replicated>() -> bool {
    let fields = MapDeserializer::<_, serde::de::value::Error>::new(iter::once(("\0", ())));
    S::deserialize(fields).is_err_and(|error| error.to_string().starts_with("unknown field `\0`"))
}

/// A state and its snapshot do not match, although the disk is sound.
#[derive(Clone, Debug)]
pub(crate) struct InvalidSnapshot(String);

impl fmt::Display for InvalidSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for InvalidSnapshot {}

/// The result of the last check of the state, which every write reads.
#[derive(Debug, Default)]
pub(crate) struct SnapshotHealth {
    has_failed: AtomicBool,
    failure: Mutex<Option<InvalidSnapshot>>,
}

impl SnapshotHealth {
    pub(crate) fn check(&self) -> Result<(), InvalidSnapshot> {
        if !self.has_failed.load(Ordering::Acquire) {
            return Ok(());
        }
        lock(&self.failure).clone().map_or(Ok(()), Err)
    }

    /// Records the result of writing a snapshot. An error of the disk says nothing about the state.
    pub(crate) fn record(&self, written: Result<(), &BoxError>) {
        let failure = match written.map_err(|error| error.downcast_ref::<InvalidSnapshot>()) {
            Ok(()) => None,
            Err(Some(invalid)) => Some(invalid.clone()),
            Err(None) => return,
        };
        if let Some(error) = &failure {
            tracing::error!(%error, "the state cannot be saved; writes are rejected");
        }

        let mut last = lock(&self.failure);
        self.has_failed.store(failure.is_some(), Ordering::Release);
        *last = failure;
    }
}

/// Checks a small state long before its first snapshot is due, so that a mistake in its type shows
/// in the first test: after the first write since the start, the second, the fourth, and so on.
/// After a failure it checks every write, since one that frees space may remove the cause.
#[derive(Debug, Default)]
pub(crate) struct StateCheck {
    pub(crate) health: Arc<SnapshotHealth>,
    /// The size of the snapshot that was last restored or checked.
    pub(crate) snapshot_bytes: u64,
    writes: u64,
    /// The number of writes at the last check.
    checked: u64,
    /// Set once a clone has changed with the state. No snapshot can be trusted then.
    pub(crate) is_shared: bool,
}

impl StateCheck {
    /// Counts the writes of a batch, and returns whether to check the state around it.
    pub(crate) fn is_due(&mut self, writes: usize) -> bool {
        self.writes += writes as u64;
        writes > 0
            && (self.writes >= 2 * self.checked || self.health.check().is_err())
            && self.snapshot_bytes < SMALL_STATE_BYTES
            && !self.is_shared
    }

    /// Runs `apply`. Checks that it leaves a clone of the state alone, and that a snapshot restores
    /// the new state.
    pub(super) fn run<S: Replicated>(
        &mut self,
        state: &mut S,
        data_version: u32,
        apply: impl FnOnce(&mut S) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        self.checked = self.writes;
        let clone = state.clone();
        let before = fingerprint(&clone);
        apply(state)?;

        self.is_shared = fingerprint(&clone) != before;
        let mut size = ByteCounter(0);
        let written = self.check_not_shared().and_then(|()| write(state, data_version, &mut size));
        self.snapshot_bytes = size.0;
        self.health.record(written.as_ref().map(drop));
        Ok(())
    }

    pub(crate) fn check_not_shared(&self) -> Result<(), BoxError> {
        if !self.is_shared {
            return Ok(());
        }
        let why = "a clone of the state changes with the state, so a snapshot would include later \
                   writes: remove the `Arc<Mutex<_>>` or the atomic";
        Err(InvalidSnapshot(why.to_owned()).into())
    }
}

struct ByteCounter(u64);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
