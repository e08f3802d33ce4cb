//! Polls the source for what a watch does not report: its current revision, leases, users and
//! compactions.
//!
//! # Hashes
//!
//! The recorder stores hashes of the source, so that a standby can verify its data.
//!
//! Computing a fresh `HashKV` blocks the writes of an etcd member, so the recorder avoids that. It
//! uses the hashes that etcd computes and caches during each compaction. For example, once etcd has
//! compacted to revision 100 and later to 200, the recorder asks for the hash at revision 100. That
//! revision is gone by then, so etcd cannot scan its data. It either responds from its cache or
//! rejects the call.
//!
//! Balsa hashes without blocking writes, so it is asked for a fresh hash after each compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use balsa_proto::balsa::standby::v1::{Compaction, LeaseGrant, UsersVersion, compaction};
use balsa_proto::etcdserverpb::HashKvResponse;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep};

use super::Recorder;
use super::session::SEGMENT_INTERVAL;
use crate::cluster::Connection;
use crate::error::Error;
use crate::time::Timestamp;

/// The result of a poll. It is recorded once the watch has reached `revision`.
pub(super) struct Observation {
    /// The time of the poll. `revision` was the source's latest revision at this time.
    pub time: Timestamp,
    pub revision: i64,
    /// All leases, ordered by id.
    pub leases: Option<Vec<LeaseGrant>>,
    pub users: Option<UsersVersion>,
    pub compaction: Option<Compaction>,
}

pub(super) struct Polls<'a> {
    connection: &'a Connection,
    interval: Duration,
    clock: &'a (dyn Fn() -> Timestamp + Sync),
    pub is_balsa: bool,
    /// The granted TTL of each known lease, and when it was looked up.
    ttls: Mutex<BTreeMap<i64, (i64, Instant)>>,
}

impl<'a> Polls<'a> {
    pub(crate) fn new(
        recorder: &Recorder<'a>,
        connection: &'a Connection,
        is_balsa: bool,
    ) -> Polls<'a> {
        let interval = recorder.settings.poll_interval;
        Polls { connection, interval, clock: recorder.clock, is_balsa, ttls: Mutex::default() }
    }

    /// Polls until a call fails.
    pub(crate) async fn run(
        &self,
        observations: UnboundedSender<Observation>,
        compact_revision: i64,
    ) -> Result<Infallible, Error> {
        // An error means that the session has ended.
        let send = |observation| drop(observations.send(observation));
        tokio::select! {
            biased;
            failed = self.poll_revision(&send) => failed,
            failed = self.poll_state(&send, compact_revision) => failed,
        }
    }

    /// Looks up the TTLs of these leases, unless they were looked up within the poll interval. A
    /// TTL cannot be cached forever, because a lease id may be reused.
    pub(crate) async fn refresh_ttls(&self, mut ids: BTreeSet<i64>) -> Result<(), Error> {
        ids.retain(|id| self.ttls().get(id).is_none_or(|(_, at)| at.elapsed() > self.interval));
        self.look_up(ids.into_iter().collect()).await
    }

    /// Returns the cached TTLs of these leases. Leases without one are left out.
    pub(crate) fn known_ttls(&self, ids: impl IntoIterator<Item = i64>) -> Vec<LeaseGrant> {
        let ttls = self.ttls();
        let known = |id| ttls.get(&id).map(|&(ttl_seconds, _)| LeaseGrant { id, ttl_seconds });
        ids.into_iter().filter_map(known).collect()
    }

    async fn poll_revision(&self, send: &impl Fn(Observation)) -> Result<Infallible, Error> {
        loop {
            // The archive should learn that authentication is enabled as quickly as it learns of
            // writes, or a rebuild could restore them unprotected. In etcd this call costs a Raft
            // write, so etcd is asked only in the slower `poll_state`.
            let users = self.users_if(self.is_balsa).await?;
            send(Observation { users, ..self.observe().await? });
            sleep(SEGMENT_INTERVAL.min(self.interval) / 2).await;
        }
    }

    async fn poll_state(
        &self,
        send: &impl Fn(Observation),
        mut compacted: i64,
    ) -> Result<Infallible, Error> {
        loop {
            let users = self.users_if(!self.is_balsa).await?;
            let leases = Some(self.list_leases().await?);
            let observation = self.observe().await?;
            let revision = observation.revision;
            send(Observation { leases, users, ..observation });

            let found = self.connection.compact_revision(compacted, revision).await?;
            if found > compacted {
                let compaction = self.describe_compaction(compacted).await?;
                send(Observation { compaction, ..self.observe().await? });
                compacted = found;
            }
            sleep(self.interval).await;
        }
    }

    async fn users_if(&self, is_due: bool) -> Result<Option<UsersVersion>, Error> {
        if is_due { self.connection.users_version().await.map(Some) } else { Ok(None) }
    }

    async fn observe(&self) -> Result<Observation, Error> {
        let time = (self.clock)();
        let revision = self.connection.header().await?.revision;
        Ok(Observation { time, revision, leases: None, users: None, compaction: None })
    }

    /// Builds the record to store in the archive after a poll has noticed a compaction. The record
    /// has a hash if the source can supply one.
    ///
    /// `previous` is the source's compact revision before this compaction, or 1 if there was none.
    /// etcd is asked for its cached hash at that revision, so the first compaction of an etcd
    /// source yields no record.
    async fn describe_compaction(&self, previous: i64) -> Result<Option<Compaction>, Error> {
        if self.is_balsa {
            return Ok(Some(with_hash(&self.connection.hash_kv(0).await?, None)));
        }
        if previous == 1 {
            return Ok(None);
        }

        match self.connection.hash_kv(previous).await {
            Ok(hash) => Ok(Some(with_hash(&hash, Some(previous)))),
            // The hash is not cached: the member has restarted since the compaction, or is older
            // than etcd 3.5.5.
            Err(error) if error.is_compacted() => {
                Ok(Some(Compaction { revision: previous, hash: None }))
            }
            Err(error) => Err(error),
        }
    }

    async fn list_leases(&self) -> Result<Vec<LeaseGrant>, Error> {
        let ids = self.connection.lease_ids().await?;

        // Keep the TTL of a lease that has just ended, since the open segment may still refer to
        // it.
        let is_needed = |id: &i64, at: Instant| {
            ids.binary_search(id).is_ok() || at.elapsed() < 2 * self.interval.max(SEGMENT_INTERVAL)
        };
        self.ttls().retain(|id, (_, at)| is_needed(id, *at));

        let unknown = ids.iter().copied().filter(|id| !self.ttls().contains_key(id));
        self.look_up(unknown.collect()).await?;
        Ok(self.known_ttls(ids))
    }

    async fn look_up(&self, ids: Vec<i64>) -> Result<(), Error> {
        let found = self.connection.lease_ttls(ids).await?;
        let now = Instant::now();
        self.ttls().extend(found.iter().map(|lease| (lease.id, (lease.ttl_seconds, now))));
        Ok(())
    }

    fn ttls(&self) -> MutexGuard<'_, BTreeMap<i64, (i64, Instant)>> {
        self.ttls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts a `HashKV` response into the record of a compaction. `revision` is the revision that
/// was hashed, or `None` for the latest one.
pub(crate) fn with_hash(response: &HashKvResponse, revision: Option<i64>) -> Compaction {
    // etcd 3.5 does not set `hash_revision`.
    let revision = revision.unwrap_or(response.header.unwrap_or_default().revision);
    let hash = Some(compaction::Hash { revision, hash: response.hash });
    Compaction { revision: response.compact_revision, hash }
}
