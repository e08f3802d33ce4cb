//! Why a node fails to start, and why it ends.
//!
//! The message of an error includes its causes, so that a log line needs only `Display`. Therefore
//! `source()` does not return them, or a report of the whole chain would print them twice.

mod refusals;
mod restart;

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use balsa_raft_core::{NodeId, StopReason};
use balsa_raft_driver::{FatalError, OpenError};
use balsa_raft_net::{Epoch, InvalidAddress, ListenError};
use balsa_raft_storage::StorageError;

use crate::settings::SettingNames;
use crate::start::LostTail;
use refusals::explain_lost_tail;
pub use refusals::{AdmissionError, ConfigError, ForceError, JoinError, MemberMismatch, Rival};
pub use restart::Restart;

/// The names by which the `Display` messages of the errors refer to settings.
const NAMES: &SettingNames = &SettingNames::BUILDER_METHODS;

type BoxError = Box<dyn Error + Send + Sync>;

/// Why a node failed to start.
///
/// The `Display` message refers to settings by the names of the builder's methods. A program with
/// flags or a configuration file can supply its own names to [`StartError::explain`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid.
    #[error("{}", .0.explain(NAMES))]
    Config(ConfigError),
    /// The address of a peer is invalid.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    /// A directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The function that opens the state machine has failed.
    #[error("cannot open the state machine: {}", with_causes(&**.0))]
    StateMachine(BoxError),
    /// The backup that was passed to `Builder::restore_from` cannot be restored.
    #[error("cannot restore {}: {}", path.display(), with_causes(&**r#source))]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong with the backup.
        r#source: BoxError,
    },
    /// Raft cannot be started from the data on the disk.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node cannot listen for peers at an address.
    #[error("{}", self.explain(NAMES))]
    Listen(ListenError),
    /// This member has run before with a different data directory. It must not run with a new one,
    /// because it would forget its votes and acknowledged entries (docs/rules.md, rule 13).
    #[error(
        "member {member:x} was in the cluster before with the data directory {recorded:016x}, \
         as member {responder:x} reports, but {directory} is a new one. If its volume is only \
         unmounted, restore the old directory by mounting it. If the data is lost and the other \
         members have a quorum, let this node join as a replacement, or remove the member and add \
         it again \
         (https://github.com/balsa-kv/balsa/blob/main/docs/operations/members.md#replace-a-member). \
         If they have no quorum, recover \
         from their data \
         (https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md). \
         If you are restoring a backup, first \
         stop all members of the old cluster"
    )]
    DataDirectoryLost {
        /// This member.
        member: NodeId,
        /// The id of its old data directory.
        recorded: u64,
        /// The new directory.
        directory: String,
        /// The peer that remembers the old data directory.
        responder: NodeId,
    },
    /// The log of the cluster's only member has lost its end, which may have held acknowledged
    /// writes. The node starts again once the log is back, or if a new cluster is forced.
    #[error("{}", explain_lost_tail(directory, lost, *epoch, NAMES))]
    LostTail {
        /// The log's directory.
        directory: String,
        /// The entries that are missing.
        lost: LostTail,
        /// The epoch that a setting must name to force a new cluster, if it must name one.
        epoch: Option<Epoch>,
    },
    /// The cluster to join does not know this node, or is unreachable.
    #[error("{}", .0.explain(NAMES))]
    Join(JoinError),
    /// The node may not run in this cluster, because it would impersonate another member or has
    /// data that the cluster must not accept.
    #[error("{}", .0.explain(NAMES))]
    NotAdmitted(AdmissionError),
    /// The member has learned that it must never run again with this data, for example because it
    /// was removed.
    #[error("{}", refusals::explain_dismissal(reason, record, NAMES))]
    Dismissed {
        /// Why the member must not run again.
        reason: StopReason,
        /// The file that keeps the member from starting.
        record: PathBuf,
    },
    /// Another cluster has been rebuilt from the same backup archive, and has replaced this
    /// member's cluster. The message says what to do.
    #[error("{0}")]
    Superseded(String),
    /// The node has moved its old data aside to join as a new member, and the symlink `member/log`
    /// has moved with it. The application must create a new symlink for the log, and start the node
    /// again.
    #[error(
        "the node has set its data aside: create a new symlink at member/log, and start it again"
    )]
    SetAside,
    /// The start was [cancelled](crate::config::RuntimeConfig::cancel_start) while the node was waiting for
    /// its cluster or replaying its log.
    #[error("the start was cancelled")]
    Cancelled,
    /// The node ended before it had replayed its log.
    #[error("the node ended while it replayed its log: {0}")]
    Ended(NodeError),
    /// [`force_new_cluster`](crate::config::ClusterConfig::force_new_cluster) was rejected.
    #[error("{}", .0.explain(NAMES))]
    NotForced(ForceError),
    /// The operating system failed to provide threads or random numbers.
    #[error("{what}: {error}")]
    System {
        /// What failed.
        what: &'static str,
        /// The error of the operating system.
        error: io::Error,
    },
}

impl StartError {
    /// Whether an operator must intervene, so that the start must not be retried automatically.
    ///
    /// Most of these errors mean that a peer has shown that it is unsafe for this node to run. If
    /// the start were retried while that peer is unreachable, it could succeed, and the node would
    /// run anyway.
    pub fn needs_operator(&self) -> bool {
        matches!(
            self,
            StartError::Ended(NodeError::Dismissed(_) | NodeError::Conflict(_))
                | StartError::DataDirectoryLost { .. }
                | StartError::LostTail { .. }
                | StartError::NotAdmitted(_)
                | StartError::Dismissed { .. }
                | StartError::NotForced(_)
                | StartError::Superseded(_)
        )
    }

    /// Returns a description of the damage, if this error was caused by damaged data.
    pub fn damage(&self) -> Option<String> {
        match self {
            StartError::Storage(error) => error.damage(),
            StartError::Open(error) => error.damage(),
            StartError::Ended(error) => error.damage(),
            _ => None,
        }
    }

    /// Whether the caller should try to replace the member; see
    /// [`NodeError::may_need_replacement`].
    pub fn may_need_replacement(&self) -> bool {
        match self {
            StartError::Dismissed { reason, .. } => *reason == StopReason::Removed,
            StartError::Ended(error) => error.may_need_replacement(),
            error => error.damage().is_some(),
        }
    }

    /// Formats the error message, using `names` for the settings that the operator must change.
    pub fn explain(&self, names: &SettingNames) -> String {
        match self {
            StartError::Config(error) => error.explain(names),
            StartError::Listen(error) => format!("{error}; check {}", names.listen_peer),
            StartError::Join(error) => error.explain(names),
            StartError::NotAdmitted(error) => error.explain(names),
            StartError::NotForced(error) => error.explain(names),
            StartError::Dismissed { reason, record } => {
                refusals::explain_dismissal(reason, record, names)
            }
            StartError::LostTail { directory, lost, epoch } => {
                explain_lost_tail(directory, lost, *epoch, names)
            }
            StartError::Ended(NodeError::Conflict(error)) => error.explain(names),
            error => error.to_string(),
        }
    }
}

impl From<ConfigError> for StartError {
    fn from(error: ConfigError) -> StartError {
        StartError::Config(error)
    }
}

impl From<ListenError> for StartError {
    fn from(error: ListenError) -> StartError {
        StartError::Listen(error)
    }
}

impl From<JoinError> for StartError {
    fn from(error: JoinError) -> StartError {
        StartError::Join(error)
    }
}

impl From<AdmissionError> for StartError {
    fn from(error: AdmissionError) -> StartError {
        StartError::NotAdmitted(error)
    }
}

impl From<ForceError> for StartError {
    fn from(error: ForceError) -> StartError {
        StartError::NotForced(error)
    }
}

/// Why a node has ended on its own, without being asked to stop.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The Raft protocol required the node to stop, for example because the member was removed. The
    /// node must not be started again with the same data.
    #[error("{0}")]
    Dismissed(StopReason),
    /// A peer has reported a conflict with this node. Such a conflict normally fails the start, but
    /// the node was already running when the report arrived.
    #[error(transparent)]
    Conflict(Arc<StartError>),
    /// The cluster has lost all its data, and this member had not received any of it yet. The next
    /// start treats the data directory as empty.
    #[error("the cluster has lost all its data before this member received any: restart this node")]
    ClusterLost,
    /// A disk or the state machine has failed.
    #[error(transparent)]
    Failed(Arc<FatalError>),
    /// The log's files, or the files that identify the member, are damaged. The member must be
    /// replaced.
    #[error("{0}; {advice}", advice = StorageError::REPLACE_MEMBER)]
    LogDamaged(String),
    /// The state machine has panicked, or an invariant is broken. This is the panic's message.
    #[error("a thread panicked: {0}")]
    Panicked(String),
    /// The node's simulated process was [crashed](crate::environment::SimulatedProcess::crash).
    #[error("crashed")]
    Crashed,
}

impl NodeError {
    /// Returns a description of the damage, if this error was caused by damaged data.
    pub fn damage(&self) -> Option<String> {
        match self {
            NodeError::LogDamaged(what) => Some(what.clone()),
            NodeError::Failed(error) => error.damage(),
            _ => None,
        }
    }

    /// Whether the caller should try [`replace_member`](crate::Settings::replace_member).
    ///
    /// This is true if the member is damaged. It is also true if the member was removed, because
    /// the removal may be the first step of an unfinished replacement.
    pub fn may_need_replacement(&self) -> bool {
        self.damage().is_some() || matches!(self, NodeError::Dismissed(StopReason::Removed))
    }

    /// Whether a read replica that ended with this error should be restarted at once.
    ///
    /// On restart, the replica contacts the leader and copies the data again, unless an operator
    /// has removed the replica.
    pub fn restarts_read_replica(&self) -> bool {
        matches!(self, NodeError::Dismissed(reason) if !matches!(reason, StopReason::UnknownEntry(_)))
    }

    /// Formats the error message, using `names` for the settings that the operator must change.
    pub fn explain(&self, names: &SettingNames) -> String {
        match self {
            NodeError::Conflict(error) => error.explain(names),
            error => error.to_string(),
        }
    }
}

/// Formats a user's error together with those of its causes that its message leaves out.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
