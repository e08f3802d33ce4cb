//! A member's status, alarms, hashes, backups and defragmentation.

use std::fmt;

use balsa_kv_types::{Alarm, Consistency, Error, HashKv, Revision};
use balsa_raft_core::{Index, NodeId, Term};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use tokio::sync::Mutex;

use crate::Client;
use crate::store::Store;
use crate::telemetry::observed;

/// Status, alarms, hashes, backups and defragmentation. [`Client::maintenance`] returns it.
///
/// Alarms belong to the whole cluster. The other calls go to the client's member: the embedded node,
/// or the member that a remote client is connected to at the moment. To choose the member, connect a
/// client to its endpoint alone.
#[derive(Clone, Copy, Debug)]
pub struct Maintenance<'a>(&'a dyn Store);

/// The status of one member, as etcd's API reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The id of the cluster.
    pub cluster: u64,
    /// The member.
    pub member: NodeId,
    /// The leader, if the member knows one.
    pub leader: Option<NodeId>,
    /// The member's term.
    pub term: Term,
    /// Whether the member has no vote.
    pub is_learner: bool,
    /// The commit index, as far as the member knows it.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The latest revision that the member has applied.
    pub revision: Revision,
    /// The size of the state in bytes, including what [`Maintenance::defragment`] would free.
    pub db_bytes: u64,
    /// The size of the state in bytes that is in use.
    pub db_bytes_in_use: u64,
}

/// A backup stream. Its chunks, concatenated, are a file in the format of `etcdctl snapshot save`.
/// Dropping it cancels the backup.
pub struct Backup {
    /// The mutex only makes the stream `Sync`.
    chunks: Mutex<BoxStream<'static, Result<Bytes, Error>>>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").finish_non_exhaustive()
    }
}

impl Backup {
    /// The next chunk; `None` after the last one.
    ///
    /// # Errors
    ///
    /// If the member or the connection fails, or if no chunk was taken for a minute. The file is
    /// incomplete then.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        self.chunks.get_mut().try_next().await
    }
}

impl Client {
    /// The calls for status, alarms, hashes, backups and defragmentation.
    pub fn maintenance(&self) -> Maintenance<'_> {
        Maintenance(&*self.store)
    }
}

impl Maintenance<'_> {
    /// The status of the member. This needs no quorum.
    pub async fn member_status(self) -> Result<Status, Error> {
        observed!(self.0, "maintenance", self.0.member_status())
    }

    /// The raised alarms of all members. A remote client always needs a quorum for this.
    pub async fn alarms(self, consistency: Consistency) -> Result<Vec<Alarm>, Error> {
        observed!(self.0, "maintenance", self.0.alarms(consistency))
    }

    /// Raises an alarm, which stays until [`Maintenance::clear_alarm`] clears it. It may name any
    /// member.
    pub async fn raise_alarm(self, alarm: Alarm) -> Result<(), Error> {
        observed!(self.0, "maintenance", self.0.raise_alarm(alarm))
    }

    /// Clears an alarm, whichever member raised it. Returns whether the alarm was active.
    pub async fn clear_alarm(self, alarm: Alarm) -> Result<bool, Error> {
        observed!(self.0, "maintenance", self.0.clear_alarm(alarm))
    }

    /// Frees the disk space that compacted history takes on the member, however long that takes.
    pub async fn defragment(self) -> Result<(), Error> {
        observed!(self.0, "maintenance", self.0.defragment())
    }

    /// The member's hash of all versions up to a revision; [`Revision::NONE`] means the latest.
    ///
    /// # Errors
    ///
    /// [`Error::Request`] if the revision is compacted or in the future.
    pub async fn hash_kv(self, revision: Revision) -> Result<HashKv, Error> {
        observed!(self.0, "maintenance", self.0.hash_kv(revision))
    }

    /// Starts a backup of the keys with their history, the leases, the users and the roles.
    ///
    /// A member that cannot reach a leader backs up only what it has applied, and there is no error.
    /// To rule that out, call [`Client::read_barrier`] first.
    pub async fn backup(self) -> Result<Backup, Error> {
        observed!(self.0, "maintenance", self.0.backup())
            .map(|chunks| Backup { chunks: Mutex::new(chunks) })
    }
}
