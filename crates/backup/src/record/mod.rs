//! The recorder, which copies the revisions and snapshots of a source into an archive.
//!
//! ```text
//!   watch of all keys ─────────────────┐
//!   polls: revision, leases, compaction ┴─▶ Segmenter ─▶ queue of segments ─▶ archive
//!   snapshots, on another connection ───────────────────────────────────────▶ archive
//! ```
//!
//! A *session* is the recording over one connection to the source. Each session begins by reading
//! the last stored segment, so the recorder recovers in the same way from a broken connection, a
//! full queue and its own restart. It then compares the source with that segment:
//!
//! | The source | The recorder |
//! |---|---|
//! | continues that segment | resumes |
//! | has other users | resumes, and takes a snapshot |
//! | has the same history, but cannot send all of it | begins a generation, and takes a snapshot |
//! | was rebuilt from the archive, and has left its claim there | begins a generation without a gap, and takes a snapshot |
//! | has another history | halts, until the old one is back or the operator accepts the new one |

#![expect(missing_debug_implementations, reason = "internal, and never printed")]

mod decision;
mod polls;
mod session;
mod snapshots;

use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::Log;
use crate::archive::{Archive, End, Head, MISSED_POLLS};
use crate::cluster::{Cluster, Connector, random_id};
use crate::error::{Error, RETRY_BACKOFF, Retries};
use crate::time::Timestamp;

pub(crate) use polls::with_hash;
pub(crate) use session::SEGMENT_INTERVAL;

/// How far a recorder may fall behind its source, on top of a few poll intervals, and still count
/// as working.
const MAX_LAG: Duration = Duration::from_secs(60);

/// The settings of a [`Recorder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecorderConfig {
    /// How often a snapshot is taken. A restore replays up to this much history.
    pub snapshot_interval: Duration,
    /// How far back revisions stay restorable; see [`Archive::prune`].
    pub retention: Duration,
    /// How many missed revisions an etcd source is asked to send after an interruption.
    ///
    /// A large backlog stalls etcd's writes, so beyond this limit a new generation begins instead.
    /// The limit does not apply to a Balsa source.
    pub max_backlog: u64,
    /// How often to check the source's leases, users and compactions. If the source is idle, an
    /// empty segment is stored at this interval.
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
    /// The time up to which the archive has every write of the source.
    pub recorded_at: Timestamp,
    /// When the newest snapshot of the current generation was taken; 0 if it has none.
    pub snapshot_at: Timestamp,
    /// Whether the recorder has halted because the source's history differs from the recorded one.
    /// See [`Archive::accept_history`].
    pub is_halted: bool,
    /// Whether the last attempt to read the source and to store a segment has succeeded.
    pub is_recording: bool,
    /// The size of the segments and snapshots that this recorder has stored.
    pub written_bytes: u64,
    /// The number of failed attempts.
    pub errors: u64,
}

impl RecorderStatus {
    /// Checks that the archive can restore the source's recent writes.
    ///
    /// # Errors
    ///
    /// A few words that say why it cannot.
    pub fn check(&self, settings: &RecorderConfig) -> Result<(), &'static str> {
        if !self.is_recording {
            Err("not recording")
        } else if self.snapshot_at == Timestamp::default() {
            Err("nothing can be restored until a snapshot is complete")
        } else if self.recorded_at.elapsed() > MISSED_POLLS * settings.poll_interval + MAX_LAG {
            Err("the archive does not keep up with the source")
        } else {
            Ok(())
        }
    }
}

/// Records every revision of a source in an archive.
pub struct Recorder<'a> {
    source: Cluster<'a>,
    archive: Archive,
    settings: RecorderConfig,
    log: Log<'a>,
    /// The wall clock for the timestamps of revisions, segments and snapshots.
    clock: &'a (dyn Fn() -> Timestamp + Sync),
    /// A random id, which is stored in each segment that this recorder writes.
    id: u64,
    /// The last segment that this recorder has stored.
    stored: watch::Sender<Option<Head>>,
    status: Mutex<RecorderStatus>,
    /// Wakes the task that prunes the archive. It is notified when snapshots or segments may have
    /// expired, or when the archive may be full.
    prune_due: Notify,
}

impl<'a> Recorder<'a> {
    /// A recorder that has not started.
    pub fn new(
        source: &'a dyn Connector,
        archive: Archive,
        settings: RecorderConfig,
        log: Log<'a>,
    ) -> Recorder<'a> {
        Recorder {
            source: Cluster::source(source),
            archive,
            settings,

            log,
            clock: &Timestamp::now,
            id: random_id(),
            stored: watch::Sender::new(None),
            status: Mutex::default(),
            prune_due: Notify::new(),
        }
    }

    /// Replaces the system's wall clock, for tests.
    #[must_use]
    pub fn with_clock(self, clock: &'a (dyn Fn() -> Timestamp + Sync)) -> Recorder<'a> {
        Recorder { clock, ..self }
    }

    /// Records until the future is dropped, which is safe at any time. During an outage of the
    /// source or the archive, the recorder logs the error and keeps retrying.
    ///
    /// # Errors
    ///
    /// [`Error::SecondRecorder`], [`Error::Key`] if the key of the archive's last segment is
    /// missing, or [`Error::Rejected`] if the archive or the login is wrong, or the source is too
    /// old.
    pub async fn run(&self) -> Result<Infallible, Error> {
        tokio::select! {
            biased;
            ended = self.record_revisions() => ended,
            ended = self.record_snapshots() => ended,
            never = self.prune_when_due() => match never {},
        }
    }

    /// The current status.
    pub fn status(&self) -> RecorderStatus {
        *self.status_mut()
    }

    async fn record_revisions(&self) -> Result<Infallible, Error> {
        let mut retries = Retries::new(self.log, "open the archive", RETRY_BACKOFF);
        while let Err(error) = self.open_archive().await {
            self.retry(&mut retries, error).await?;
        }
        self.prune_due.notify_one();

        let mut retries = Retries::new(self.log, "record", RETRY_BACKOFF);
        let mut gap = None;
        loop {
            match self.run_session(&mut gap, &mut retries).await {
                Ok(found) => gap = found.or(gap),
                Err(error) => {
                    self.status_mut().is_recording = false;
                    if error.is_lockout()
                        && let Err(failure) = self.record_lockout(&error).await
                    {
                        self.retry(&mut retries, failure).await?;
                    }
                    self.retry(&mut retries, error).await?;
                }
            }
        }
    }

    /// Creates the archive, or checks that this recorder can continue it.
    async fn open_archive(&self) -> Result<(), Error> {
        let key = self.archive.current_key()?;
        self.archive.initialize().await?;
        let Some(key) = key else { return Ok(()) };

        if self.archive.require_encryption().await? {
            (self.log)(
                "the archive is encrypted from now on. Its older objects stay readable without a \
                 key until they expire, or until `kvctl backup prune` deletes them",
            );
        }
        (self.log)(&format!("encrypting for the public key {}…", key.id));
        Ok(())
    }

    /// Records in the archive that the source rejects the recorder's credentials.
    ///
    /// This happens when somebody enables authentication and the recorder lacks the role `root`.
    /// The recorder then cannot record the change itself. Without this note in the archive, a
    /// rebuild would restore the data with authentication disabled.
    async fn record_lockout(&self, error: &Error) -> Result<(), Error> {
        // Do not append to a damaged end, because the new segment would hide the damage. A rebuild
        // rejects a damaged archive anyway.
        let End { head: Some(mut head), damage: None } = self.archive.end().await? else {
            return Ok(());
        };
        if !head.lockout.is_empty() {
            return Ok(());
        }

        head.lockout = error.to_string();
        head.users.get_or_insert_default().is_auth_enabled = true;
        head.spend_approval();
        match self.archive.append(head).await {
            // Another recorder is at work, so this one has the wrong settings.
            Err(Error::SecondRecorder(_)) => Ok(()),
            appended => appended,
        }
    }

    /// Prunes the archive whenever that is requested. This runs independently of the writes,
    /// because in a full archive no write succeeds until pruning has made room.
    async fn prune_when_due(&self) -> Infallible {
        loop {
            self.prune_due.notified().await;
            // Only log the error: recording must continue in a bucket that forbids deletes.
            if let Err(error) = self.archive.prune(self.settings.retention).await {
                self.status_mut().errors += 1;
                (self.log)(&format!("cannot delete what has expired: {error}"));
            }
            tokio::time::sleep(self.settings.poll_interval).await;
        }
    }

    /// Counts an error, and waits for the next attempt. If the error suggests a wrong setting and
    /// the recorder has not stored anything yet, it gives up instead.
    async fn retry(&self, retries: &mut Retries<'_>, error: Error) -> Result<(), Error> {
        self.status_mut().errors += 1;
        let error = match error.with_advice() {
            Some(message) if self.status().written_bytes == 0 => {
                return Err(Error::Rejected(message));
            }
            Some(message) => Error::Unavailable(message),
            None => error,
        };
        if matches!(error, Error::Storage { .. }) {
            self.prune_due.notify_one();
        }
        retries.after(error).await
    }

    fn status_mut(&self) -> MutexGuard<'_, RecorderStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
