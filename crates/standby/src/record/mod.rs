//! The recorder: fills an archive from a source.
//!
//! ```text
//!   watch of all keys ─────────────────┐
//!   polls: revision, leases, compaction ┴─▶ Session ─▶ queue of segments ─▶ archive
//!   snapshots, on another connection ─────────────────────────────────────▶ archive
//! ```
//!
//! A *session* lasts as long as its connection. Each begins by reading the last stored segment, so a
//! broken connection, a full queue and a restart of the recorder are all the same case. If the source
//! cannot continue that segment, the session begins a new generation and records why.

mod polls;
mod session;
mod snapshots;

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use balsa_proto::balsa::standby::v1::{Generation, Segment};
use bytes::Bytes;
use tokio::sync::watch;

use crate::Log;
use crate::archive::Archive;
use crate::cluster::{Cluster, Connector, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::time::Timestamp;

pub(crate) use polls::with_hash;

/// The settings of a [`Recorder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecorderSettings {
    /// How often a snapshot is taken. A restore replays up to this much history.
    pub snapshot_interval: Duration,
    /// How far back revisions stay restorable.
    pub retention: Duration,
    /// How many revisions an etcd source is asked to send again after an interruption. Beyond that,
    /// a new generation begins, since a large backlog stalls etcd's writes. Balsa has no such limit.
    pub max_backlog: u64,
    /// How often leases, users and compactions are checked, and an idle source gets a segment.
    pub poll_interval: Duration,
}

/// What a [`Recorder`] has done, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecorderStatus {
    /// The number of the current generation; 0 until a segment is stored.
    pub generation: u64,
    /// The last stored revision.
    pub revision: i64,
    /// The archive has all that the source had at this time.
    pub recorded_at: Timestamp,
    /// When the newest snapshot of the current generation was taken; 0 if it has none.
    pub snapshot_at: Timestamp,
    /// The size of the segments and snapshots that this recorder has stored.
    pub written_bytes: u64,
    /// The number of failed attempts.
    pub errors: u64,
}

/// Records every revision of a source in an archive.
pub struct Recorder<'a> {
    source: Cluster<'a>,
    archive: Archive,
    settings: RecorderSettings,
    log: Log<'a>,
    /// Makes this recorder's segments differ from those of any other.
    id: u64,
    /// The last segment that this recorder has stored.
    stored: watch::Sender<Option<Head>>,
    status: Mutex<RecorderStatus>,
}

/// What the next segment needs to know about the last one.
#[derive(Clone, Debug)]
struct Head {
    number: u64,
    generation: Generation,
    revision: i64,
    digest: Bytes,
    time: Timestamp,
}

impl From<&Segment> for Head {
    fn from(segment: &Segment) -> Head {
        Head {
            number: segment.number,
            generation: segment.generation.clone().unwrap_or_default(),
            revision: segment.last_revision,
            // A slice would keep the whole segment in memory.
            digest: Bytes::copy_from_slice(&segment.last_digest),
            time: Timestamp(segment.time_ms),
        }
    }
}

impl std::fmt::Debug for Recorder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").field("status", &self.status()).finish_non_exhaustive()
    }
}

impl<'a> Recorder<'a> {
    /// A recorder that has not started.
    pub fn new(
        source: &'a dyn Connector,
        archive: Archive,
        settings: RecorderSettings,
        log: Log<'a>,
    ) -> Recorder<'a> {
        Recorder {
            source: Cluster::source(source),
            archive,
            settings,
            log,
            id: random_id(),
            stored: watch::Sender::new(None),
            status: Mutex::default(),
        }
    }

    /// Records until the future is dropped, which is safe at any time. Outages of the source or the
    /// archive are logged and outlasted.
    ///
    /// # Errors
    ///
    /// [`Error::SecondRecorder`], or [`Error::Rejected`] if the archive or the login is wrong.
    pub async fn run(&self) -> Result<Infallible, Error> {
        let mut retries = Retries::new(self.log, "open the archive", RETRY_BACKOFF);
        while let Err(error) = self.archive.initialize().await {
            self.retry(&mut retries, error).await?;
        }

        tokio::select! {
            ended = self.record_revisions() => ended,
            ended = self.record_snapshots() => ended,
        }
    }

    /// The current status.
    pub fn status(&self) -> RecorderStatus {
        *self.status_mut()
    }

    async fn record_revisions(&self) -> Result<Infallible, Error> {
        let mut retries = Retries::new(self.log, "record", RETRY_BACKOFF);
        let mut gap = None;
        loop {
            match self.run_session(&mut gap, &mut retries).await {
                Ok(reason) => gap = Some(reason),
                Err(error) => self.retry(&mut retries, error).await?,
            }
        }
    }

    /// Counts an error, and waits for the next attempt. A recorder that has never worked gives up on
    /// a wrong setting.
    async fn retry(&self, retries: &mut Retries<'_>, error: Error) -> Result<(), Error> {
        self.status_mut().errors += 1;
        if let Some(advice) = error.advice().filter(|_| self.status().written_bytes == 0) {
            return Err(Error::Rejected(format!("{error}. {advice}")));
        }
        retries.after(error).await
    }

    fn status_mut(&self) -> MutexGuard<'_, RecorderStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
