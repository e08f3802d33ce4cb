//! What a data directory records about its place in a cluster, besides the ids in its log
//! (docs/adr/0033-identity.md). Each of these is a small text file:
//!
//! | File | Exists | Holds |
//! |---|---|---|
//! | `newcomer` | while an empty node waits for its cluster | the member id that it has announced |
//! | `cluster` | as long as the log | the [`ClusterRecord`] |
//! | `dismissed` | once the member must not run again | why |

use std::path::PathBuf;

use balsa_raft_core::{NodeId, StopReason};
use balsa_raft_net::{Application, ClusterView, Epoch, Lineage};
use balsa_raft_storage::StorageError;

use crate::directory::DataDir;
use crate::error::StartError;
use crate::membership::short_hash;
use crate::settings::{DEFAULT_TOKEN, Settings};

const NEWCOMER: &str = "newcomer";
const CLUSTER: &str = "cluster";
const DISMISSED: &str = "dismissed";

/// The reasons for which a member must not run again, as they are written in [`DISMISSED`].
const DISMISSALS: [(StopReason, &str); 4] = [
    (StopReason::Removed, "removed\n"),
    (StopReason::Superseded, "superseded\n"),
    (StopReason::RolledBack, "rolled back\n"),
    (StopReason::Forked, "forked\n"),
];

/// The facts about a member's cluster that are not in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterRecord {
    /// What the cluster replicates.
    pub application: Application,
    /// The epoch of the member's log.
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
    pub(crate) outlived: Epoch,
}

/// The progress of [`Builder::force_new_cluster`](crate::Builder::force_new_cluster).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Force {
    /// The last start did not have the setting.
    Off,
    /// The epoch is new, but the log may still have the other members.
    Begun,
    /// The setting has taken effect.
    Done,
}

impl ClusterRecord {
    /// Reads the record of a data directory; `None` if it is new.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or cannot be read.
    pub fn read(data_dir: &DataDir) -> Result<Option<ClusterRecord>, StorageError> {
        let Some(text) = data_dir.read_note(CLUSTER)? else { return Ok(None) };
        ClusterRecord::decode(&text).map(Some).ok_or_else(|| corrupt(data_dir, CLUSTER))
    }

    /// The record of a new cluster.
    pub fn new(settings: &Settings) -> ClusterRecord {
        ClusterRecord {
            application: settings.application,
            epoch: Epoch::FIRST,
            token: settings.token.clone(),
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
            is_initial_voter: false,
            force: Force::Off,
            abandoned_urls: Vec::new(),
            outlived: Epoch::FIRST,
        }
    }

    /// The record of a directory that has a log, unless it belongs to another application.
    pub(crate) fn load(settings: &Settings) -> Result<ClusterRecord, StartError> {
        let record = ClusterRecord::read(&settings.data_dir)?;
        let mut record = record.unwrap_or_else(|| ClusterRecord::new(settings));
        if settings.data_dir.is_just_restored()? {
            record.token = record.presented_token(settings);
        }
        if Some(record.application) == settings.former_application {
            record.application = settings.application;
        }
        if record.application != settings.application {
            return Err(StartError::Config(format!(
                "{} holds the data of the application {:?}, but this is {:?}: use another data \
                 directory. A program that was only renamed keeps its name with \
                 `Builder::application`",
                settings.data_dir.display(),
                record.application,
                settings.application
            )));
        }
        Ok(record)
    }

    /// Durably writes the record, if it has changed.
    ///
    /// # Errors
    ///
    /// If the directory cannot be written.
    pub fn save(&self, data_dir: &DataDir) -> Result<(), StorageError> {
        let text = self.encode();
        if data_dir.read_note(CLUSTER)?.as_ref() == Some(&text) {
            return Ok(());
        }
        data_dir.write_note(CLUSTER, &text)
    }

    /// The token in the settings, or the recorded one if they have none.
    pub(crate) fn presented_token(&self, settings: &Settings) -> String {
        if settings.token == DEFAULT_TOKEN { self.token.clone() } else { settings.token.clone() }
    }

    pub(crate) fn lineage(&self, cluster: u64) -> Lineage {
        Lineage { application: self.application, cluster, epoch: self.epoch }
    }

    /// The token comes last, since it may contain line breaks. Without the checksum, a damaged
    /// epoch could tell other members that they were left behind.
    fn encode(&self) -> String {
        let force = match self.force {
            Force::Off => "off",
            Force::Begun => "begun",
            Force::Done => "done",
        };
        let body = format!(
            "application {}\nepoch {:x}\ninitial-voter {}\nforce {force}\nabandoned {}\n\
             outlived {:x}\ntoken {}\n",
            self.application,
            self.epoch.0,
            self.is_initial_voter,
            self.abandoned_urls.join("\t"),
            self.outlived.0,
            self.token
        );
        format!("checksum {:016x}\n{body}", short_hash([body.as_bytes()].into_iter()))
    }

    fn decode(text: &str) -> Option<ClusterRecord> {
        let mut lines = text.strip_suffix('\n')?.splitn(8, '\n').skip(1);
        let mut value = || lines.next()?.split_once(' ').map(|(_name, value)| value);
        let record = ClusterRecord {
            application: Application::new(value()?),
            epoch: Epoch(u64::from_str_radix(value()?, 16).ok()?),
            is_initial_voter: value()?.parse().ok()?,
            force: match value()? {
                "begun" => Force::Begun,
                "done" => Force::Done,
                _ => Force::Off,
            },
            abandoned_urls: value()?.split_terminator('\t').map(str::to_owned).collect(),
            outlived: Epoch(u64::from_str_radix(value()?, 16).ok()?),
            token: value()?.to_owned(),
        };
        // This compares the checksum and the names too.
        (record.encode() == text).then_some(record)
    }
}

/// Why the member of a data directory must not run again; `None` if it may.
///
/// # Errors
///
/// If the file is corrupt or cannot be read.
pub fn dismissal(data_dir: &DataDir) -> Result<Option<StopReason>, StorageError> {
    let Some(text) = data_dir.read_note(DISMISSED)? else { return Ok(None) };
    match DISMISSALS.into_iter().find(|(_, written)| *written == text) {
        Some((reason, _)) => Ok(Some(reason)),
        None => Err(corrupt(data_dir, DISMISSED)),
    }
}

/// The file that holds a [`dismissal`].
pub(crate) fn dismissal_path(data_dir: &DataDir) -> PathBuf {
    data_dir.note_path(DISMISSED)
}

/// Keeps the member from starting again, if the reason is permanent. A supervisor would otherwise
/// restart it until the node that knows better happens to be unreachable.
pub(crate) fn record_dismissal(
    data_dir: &DataDir,
    reason: &StopReason,
) -> Result<(), StorageError> {
    match DISMISSALS.iter().find(|(permanent, _)| permanent == reason) {
        Some((_, text)) => data_dir.write_note(DISMISSED, text),
        None => Ok(()),
    }
}

/// The member id of a node with an empty directory. It survives a restart, since another node may
/// already have made it a voter. A copy of the directory under another name gets its own id.
pub(crate) fn newcomer_id(settings: &Settings) -> Result<NodeId, StartError> {
    let new_id = NodeId(settings.random()?.max(1));
    let suffix = format!(" {}\n", settings.name);
    let text = settings.data_dir.read_note(NEWCOMER)?.unwrap_or_default();
    if let Some(Ok(id)) = text.strip_suffix(&suffix).map(|id| u64::from_str_radix(id, 16)) {
        return Ok(NodeId(id));
    }
    settings.data_dir.write_note(NEWCOMER, &format!("{new_id:x}{suffix}"))?;
    Ok(new_id)
}

/// Prepares a directory for the log of a new member.
pub(crate) fn begin_member(data_dir: &DataDir, record: &ClusterRecord) -> Result<(), StorageError> {
    remove_if_present(data_dir, DISMISSED)?;
    record.save(data_dir)
}

/// Leaves the member id to the log, so that a node that loses its log loses its id too.
pub(crate) fn forget_newcomer_id(data_dir: &DataDir) -> Result<(), StorageError> {
    remove_if_present(data_dir, NEWCOMER)
}

fn remove_if_present(data_dir: &DataDir, name: &str) -> Result<(), StorageError> {
    match data_dir.read_note(name)? {
        Some(_) => data_dir.remove_note(name),
        None => Ok(()),
    }
}

fn corrupt(data_dir: &DataDir, name: &str) -> StorageError {
    StorageError::Corrupt {
        file: data_dir.note_path(name).display().to_string(),
        offset: 0,
        index: None,
        what: "its contents are invalid".to_owned(),
        advice: StorageError::REPLACE_MEMBER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_unless_it_is_damaged() {
        let record = ClusterRecord {
            application: Application::new("counter"),
            epoch: Epoch::FIRST.next(77),
            token: "two\nlines ".to_owned(),
            is_initial_voter: true,
            force: Force::Begun,
            abandoned_urls: vec!["http://a:1".to_owned(), "unix:///b c".to_owned()],
            outlived: Epoch(3),
        };
        let text = record.encode();
        assert_eq!(ClusterRecord::decode(&text), Some(record));

        for at in 0..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] ^= 1;
            assert_eq!(ClusterRecord::decode(&String::from_utf8_lossy(&damaged)), None);
            assert_eq!(ClusterRecord::decode(&text[..at]), None);
        }
    }
}
