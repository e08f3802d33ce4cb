//! What a data directory records besides its log and its snapshots (docs/adr/0010-identity.md).
//!
//! The metadata file `record` is replaced atomically. It holds how far the directory has come, and the
//! [`ClusterRecord`] of its member:
//!
//! ```text
//!   no file ──▶ an announced id ──▶ a member ◀── restored
//!      │               │              ▲  │          ▲
//!      └───────────────┴─▶ unfinished ┴──│──────────┘
//!      ▲                    │    ▲       │
//!      └────── discard ─────┘    └ clear ┘
//! ```
//!
//! The file `dismissed` says why the member must not run again. It is separate, since an operator may
//! have to delete it.

use std::path::PathBuf;

use balsa_raft_core::{NodeId, StopReason};
use balsa_raft_net::{Application, ClusterView, Epoch, Lineage};
use balsa_raft_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::config::DEFAULT_TOKEN;
use crate::damage::{DAMAGED, unless_damaged};
use crate::directory::{DataDir, PendingOperation};
use crate::error::StartError;
use crate::settings::Settings;

pub(crate) const RECORD: &str = "record";
const DISMISSED: &str = "dismissed";

/// The reasons for which a member must not run again, as they are written in [`DISMISSED`].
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
    /// The member id and the name that an empty node has announced. It is kept until the log exists.
    pub announced: Option<(u64, String)>,
    /// It is written before the log, and has no meaning without one.
    pub cluster: Option<ClusterRecord>,
}

/// Whether the other files of a data directory can be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// They are those of a member, or there is no log yet.
    #[default]
    Settled,
    /// They are those of a restored member, with which no node has run yet.
    Restored,
    /// They are incomplete.
    Unfinished(PendingOperation),
}

/// The facts about a member's cluster that are not in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    /// What the cluster replicates.
    #[serde(with = "ApplicationName")]
    pub application: Application,
    /// The epoch of the member's log.
    #[serde(with = "EpochNumber")]
    pub epoch: Epoch,
    /// The token that a node must present to join or move. As in etcd, a member needs the setting
    /// only at its first start.
    pub token: String,
    /// Whether another node has bootstrapped the cluster with this one as a voter. An election may
    /// then need its vote before it has received any entry.
    pub(crate) is_initial_voter: bool,
    pub(crate) force: Force,
    /// The peer URLs of the members that a force of this member has removed.
    pub(crate) abandoned_urls: Vec<String>,
    /// The epoch of a cluster that was forced although this member kept its quorum, or else
    /// [`Epoch::FIRST`].
    #[serde(with = "EpochNumber")]
    pub(crate) outlived: Epoch,
    /// Whether the cluster has begun with a backup.
    pub(crate) is_restored: bool,
}

/// The progress of [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Force {
    /// The last start did not have the setting.
    Off,
    /// The epoch is new, but the log may still have the other members.
    Begun,
    /// The setting has taken effect.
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
        Ok(data_dir.read_metadata(RECORD)?.unwrap_or_default())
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

    /// The record of a node that joins this cluster.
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

    /// The record with which the member of a directory starts; `None` if it belongs to another
    /// application.
    ///
    /// A log without a record is damage. Its member would forget its epoch, and that it was forced.
    pub(crate) fn for_start(
        found: &Record,
        settings: &Settings,
    ) -> Result<Option<ClusterRecord>, StorageError> {
        let missing = || corrupt(&settings.data_dir, RECORD, "it is missing or not this log's");
        let mut record = found.cluster.clone().ok_or_else(missing)?;
        if found.stage == Stage::Restored {
            record.token = record.presented_token(settings);
        }
        if Some(record.application) == settings.former_application {
            record.application = settings.application;
        }
        Ok((record.application == settings.application).then_some(record))
    }

    /// Durably records this for a member that has a log.
    pub(crate) fn save(&self, data_dir: &DataDir) -> Result<(), StorageError> {
        Record { cluster: Some(self.clone()), ..Record::default() }.write(data_dir)
    }

    /// The token in the settings, or the recorded one if they have none.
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

/// Why the member of a data directory must not run again; `None` if it may.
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

/// Keeps the member from starting again, if the reason is permanent. A supervisor would otherwise
/// restart it until the node that knows better happens to be unreachable.
pub(crate) fn record_dismissal(
    data_dir: &DataDir,
    reason: &StopReason,
) -> Result<(), StorageError> {
    match DISMISSALS.iter().find(|(permanent, _)| permanent == reason) {
        Some((_, text)) => data_dir.write_metadata(DISMISSED, text),
        None => Ok(()),
    }
}

/// The member id of a node with an empty directory. It survives a restart, since another node may
/// already have made it a voter. A copy of the directory under another name gets its own id.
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

/// Deletes the dismissal and the damage report of the directory's previous member.
pub(crate) fn forget_previous_member(data_dir: &DataDir) -> Result<(), StorageError> {
    data_dir.remove_metadata(DAMAGED)?;
    data_dir.remove_metadata(DISMISSED)
}

/// Lets the directory's member start again.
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
