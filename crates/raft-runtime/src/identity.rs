//! What a data directory records besides its log and its snapshots (docs/adr/0010-identity.md).
//!
//! The metadata file `record` holds the [`ClusterRecord`] of the directory's member, and the stage
//! that the directory has reached. The file is replaced atomically at each of these transitions:
//!
//! ```text
//!   no file ──▶ an announced id ──▶ a member ◀── restored
//!      │               │              ▲  │          ▲
//!      └───────────────┴─▶ unfinished ┴──│──────────┘
//!      ▲                    │    ▲       │
//!      └────── discard ─────┘    └ clear ┘
//! ```
//!
//! The file `dismissed` says why the member must not run again, for example because it was removed.
//! It is a separate file, because an operator may have to delete it.

use std::path::PathBuf;

use balsa_raft_core::{NodeId, StopReason};
use balsa_raft_net::{Application, ClusterView, Epoch, Lineage};
use balsa_raft_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::config::DEFAULT_TOKEN;
use crate::directory::{DAMAGED, DataDir, PendingOperation, unless_damaged};
use crate::error::StartError;
use crate::settings::Settings;
use crate::watermark;

pub(crate) const RECORD: &str = "record";
const DISMISSED: &str = "dismissed";

/// Each reason for which a member must not run again, with the text that stands for it in the file
/// [`DISMISSED`].
const DISMISSALS: [(StopReason, &str); 5] = [
    (StopReason::Removed, "removed"),
    (StopReason::Superseded, "superseded"),
    (StopReason::RolledBack, "rolled back"),
    (StopReason::Forked, "forked"),
    (StopReason::Diverged, "diverged"),
];

/// The contents of [`RECORD`]. The default stands for a missing file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    pub stage: Stage,
    /// The member id and name that this node announced to its peers while its directory was empty.
    /// They are kept here until the log exists.
    pub announced: Option<(u64, String)>,
    /// The member's cluster. This is written before the log is created, and is meaningless until
    /// then.
    pub cluster: Option<ClusterRecord>,
}

/// Whether a data directory's log, snapshots and state are complete, so that a node can use them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// The files are complete: they belong to a member, or there is no log yet.
    #[default]
    Settled,
    /// The files were restored from a backup, and no node has run with them yet.
    Restored,
    /// The files are incomplete, because this operation has not finished.
    Unfinished(PendingOperation),
}

/// The facts about a member's cluster that are not in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    /// The application whose state the cluster replicates.
    #[serde(with = "ApplicationName")]
    pub application: Application,
    /// The epoch of the member's log.
    #[serde(with = "EpochNumber")]
    pub epoch: Epoch,
    /// The cluster token, which a node must present to join or to change its address. Because it is
    /// recorded here, a member needs the setting only at its first start, as in etcd.
    pub token: String,
    /// Whether another node has bootstrapped the cluster with this member as a voter. If so, an
    /// election may need this member's vote even though its log is still empty.
    pub(crate) is_initial_voter: bool,
    pub(crate) force: Force,
    /// The peer URLs of the members that were removed when a new cluster was forced from this
    /// member.
    pub(crate) abandoned_urls: Vec<String>,
    /// The epoch of a rival cluster, which another member forced by mistake while this member's
    /// cluster still had a quorum; [`Epoch::FIRST`] if there is none.
    ///
    /// A member normally stops when it learns of a later epoch, but it ignores this one.
    #[serde(with = "EpochNumber")]
    pub(crate) outlived: Epoch,
    /// Whether the cluster was restored from a backup.
    pub(crate) is_restored: bool,
}

/// The progress of [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Force {
    /// `force_new_cluster` was off at the last start.
    Off,
    /// A new epoch has been recorded, but the other members may not have been removed from the log
    /// yet.
    Begun,
    /// The new cluster has been forced.
    Done,
}

/// How an [`Epoch`] is written in [`RECORD`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Epoch")]
struct EpochNumber(u64);

/// How an [`Application`] is written in [`RECORD`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Application")]
struct ApplicationName(#[serde(getter = "ToString::to_string")] String);

impl From<ApplicationName> for Application {
    fn from(name: ApplicationName) -> Application {
        Application::new(&name.0)
    }
}

impl Record {
    pub(crate) fn read(data_dir: &DataDir) -> Result<Record, StorageError> {
        match data_dir.read_metadata(RECORD) {
            Ok(record) => Ok(record.unwrap_or_default()),
            Err(error) => data_dir.check_format().and(Err(error)),
        }
    }

    /// Durably writes the record, if it has changed.
    pub(crate) fn write(&self, data_dir: &DataDir) -> Result<(), StorageError> {
        if *self == Record::default() {
            return data_dir.remove_metadata(RECORD);
        }
        if unless_damaged(data_dir.read_metadata(RECORD))?.as_ref() == Some(self) {
            return Ok(());
        }
        data_dir.write_metadata(RECORD, self)
    }
}

impl ClusterRecord {
    /// Reads the record of a data directory; `None` if it is new.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or cannot be read.
    pub fn read(data_dir: &DataDir) -> Result<Option<ClusterRecord>, StorageError> {
        Ok(Record::read(data_dir)?.cluster)
    }

    /// Checks that the directory of a running member still has an intact record.
    pub(crate) fn verify(data_dir: &DataDir) -> Result<(), StorageError> {
        let record = ClusterRecord::read(data_dir)?;
        record.map(drop).ok_or_else(|| corrupt(data_dir, RECORD, "it is missing"))
    }

    /// The record of a new cluster.
    pub(crate) fn new(settings: &Settings) -> ClusterRecord {
        ClusterRecord {
            application: settings.application,
            epoch: Epoch::FIRST,
            token: settings.cluster.token.clone(),
            is_restored: false,
            is_initial_voter: false,
            force: Force::Off,
            abandoned_urls: Vec::new(),
            outlived: Epoch::FIRST,
        }
    }

    /// Creates the record for a node that joins `cluster`.
    pub(crate) fn joining(cluster: &ClusterView) -> ClusterRecord {
        ClusterRecord {
            application: cluster.lineage.application,
            epoch: cluster.lineage.epoch,
            token: cluster.token.clone(),
            is_restored: cluster.is_restored,
            is_initial_voter: false,
            force: Force::Off,
            abandoned_urls: Vec::new(),
            outlived: Epoch::FIRST,
        }
    }

    /// Returns the record with which an existing member starts; `None` if the directory belongs to
    /// another application.
    ///
    /// A directory that has a log but no record is reported as corrupt. Without the record, the
    /// member would not know its epoch, or whether it has forced a new cluster.
    pub(crate) fn for_start(
        found: &Record,
        settings: &Settings,
    ) -> Result<Option<ClusterRecord>, StorageError> {
        let missing =
            || corrupt(&settings.data_dir, RECORD, "it is missing, or does not belong to this log");
        let mut record = found.cluster.clone().ok_or_else(missing)?;
        if found.stage == Stage::Restored {
            record.token = record.presented_token(settings);
        }
        if Some(record.application) == settings.former_application {
            record.application = settings.application;
        }
        Ok((record.application == settings.application).then_some(record))
    }

    /// Durably writes this record. The member must already have a log.
    pub(crate) fn save(&self, data_dir: &DataDir) -> Result<(), StorageError> {
        Record { cluster: Some(self.clone()), ..Record::default() }.write(data_dir)
    }

    /// The cluster token to present to the leader. This is the configured token, unless that is the
    /// default, in which case it is the token in this record.
    pub(crate) fn presented_token(&self, settings: &Settings) -> String {
        if settings.cluster.token == DEFAULT_TOKEN {
            self.token.clone()
        } else {
            settings.cluster.token.clone()
        }
    }

    pub(crate) fn lineage(&self, cluster: u64) -> Lineage {
        Lineage { application: self.application, cluster, epoch: self.epoch }
    }
}

/// Returns why the member that owns `data_dir` must not run again; `None` if it may run.
///
/// # Errors
///
/// If the file is corrupt or cannot be read.
pub fn dismissal(data_dir: &DataDir) -> Result<Option<StopReason>, StorageError> {
    let Some(text) = data_dir.read_metadata::<String>(DISMISSED)? else { return Ok(None) };
    match DISMISSALS.into_iter().find(|(_, written)| *written == text) {
        Some((reason, _)) => Ok(Some(reason)),
        None => Err(corrupt(data_dir, DISMISSED, "its reason is unknown")),
    }
}

/// The file that holds a [`dismissal`].
pub(crate) fn dismissal_path(data_dir: &DataDir) -> PathBuf {
    data_dir.metadata_path(DISMISSED)
}

/// Records that the member must not start again, if `reason` is permanent.
///
/// A supervisor keeps restarting a node that has stopped. Without this record, one of those starts
/// would eventually succeed, because the peer that rejects the node happens to be unreachable.
pub(crate) fn record_dismissal(
    data_dir: &DataDir,
    reason: &StopReason,
) -> Result<(), StorageError> {
    match DISMISSALS.iter().find(|(permanent, _)| permanent == reason) {
        Some((_, text)) => data_dir.write_metadata(DISMISSED, text),
        None => Ok(()),
    }
}

/// Chooses and records a member id for a node with an empty directory.
///
/// The node reuses the id after a restart, because the bootstrap member may already have created a
/// cluster with that id as a voter. If the directory is copied to a node with a different name, the
/// copy gets a new id.
pub(crate) fn announce_id(settings: &Settings) -> Result<NodeId, StartError> {
    let Settings { data_dir, name, .. } = settings;
    let _lock = data_dir.lock_empty()?;
    let record = Record::read(data_dir)?;
    let id = match &record.announced {
        Some((id, announced_name)) if announced_name == name => *id,
        _ => settings.random()?.max(1),
    };
    Record { announced: Some((id, name.clone())), ..record }.write(data_dir)?;
    Ok(NodeId(id))
}

/// Prepares an empty directory for the log of a new member.
pub(crate) fn begin_member(data_dir: &DataDir, record: &ClusterRecord) -> Result<(), StorageError> {
    let _lock = data_dir.lock_empty()?;
    forget_previous_member(data_dir)?;
    Record { cluster: Some(record.clone()), ..Record::read(data_dir)? }.write(data_dir)
}

/// Deletes the files that say that the directory's previous member has run, was dismissed or was
/// damaged.
pub(crate) fn forget_previous_member(data_dir: &DataDir) -> Result<(), StorageError> {
    data_dir.remove_metadata(watermark::FILE)?;
    data_dir.remove_metadata(DAMAGED)?;
    data_dir.remove_metadata(DISMISSED)
}

/// Deletes the `dismissed` file, so that the directory's member may start again.
pub(crate) fn forget_dismissal(data_dir: &DataDir) -> Result<(), StorageError> {
    data_dir.remove_metadata(DISMISSED)
}

fn corrupt(data_dir: &DataDir, name: &str, what: &str) -> StorageError {
    StorageError::corrupt(data_dir.metadata_path(name).display().to_string(), what)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names of the fields and of the variants are the format on disk.
    #[test]
    fn a_record_keeps_its_format() {
        let cluster = ClusterRecord {
            application: Application::new("counter"),
            epoch: Epoch(u64::MAX),
            token: "two\nlines ".to_owned(),
            is_initial_voter: true,
            force: Force::Begun,
            abandoned_urls: vec!["http://a:1".to_owned(), "unix:///b c".to_owned()],
            outlived: Epoch(3),
            is_restored: true,
        };
        let record = Record {
            stage: Stage::Unfinished(PendingOperation::Restore),
            announced: Some((7, "node one".to_owned())),
            cluster: Some(cluster),
        };
        let expected = concat!(
            r#"{"stage":{"unfinished":"restore"},"announced":[7,"node one"],"cluster":{"#,
            r#""application":"counter","epoch":18446744073709551615,"token":"two\nlines ","#,
            r#""is_initial_voter":true,"force":"begun","#,
            r#""abandoned_urls":["http://a:1","unix:///b c"],"outlived":3,"is_restored":true}}"#,
        );
        assert_eq!(serde_json::to_string(&record).unwrap(), expected);
        assert_eq!(serde_json::from_str::<Record>(expected).unwrap(), record);
    }
}
