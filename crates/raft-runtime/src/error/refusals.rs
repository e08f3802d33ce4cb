//! The errors for a start that is rejected because of its settings, its data directory or its
//! peers.
//!
//! The variants are plain data. An `explain` method turns them into a message with advice, using
//! the [`SettingNames`] of the program that shows the message.

use std::path::{Path, PathBuf};

use balsa_raft_core::{Index, NodeId, StopReason};
use balsa_raft_driver::OpenError;
use balsa_raft_net::{Application, Epoch, HandshakeError, JoinStatus};

use super::BoxError;
use crate::membership::InitialMember;
use crate::settings::SettingNames;
use crate::start::LostTail;

/// The settings contradict each other or the data directory.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum ConfigError {
    /// `bootstrap_member` is set, but `join` has no addresses.
    JoinWithoutAddresses,
    /// The node is configured to join, but advertises no address of its own.
    JoinWithoutOwnAddress,
    /// The node is configured as a read replica, but has no other node's address to join.
    ReadReplicaWithoutJoin,
    /// The node is configured as a read replica, but also to bootstrap or force a cluster.
    ReadReplicaBeginsCluster,
    /// The node is configured as a read replica but its directory belongs to a voter or a learner,
    /// or the other way round.
    OtherRole { directory: String, holds_read_replica: bool },
    /// `relocate` is set, but the node advertises no address of its own.
    RelocateWithoutOwnAddress,
    /// `relocate` is set, but the data directory is empty.
    RelocateWithoutData { directory: String },
    /// The name or a URL of this initial member has a control character.
    ControlCharacter { name: String },
    /// This initial member has no peer URL.
    NoPeerUrl { name: String },
    /// The node's name is not among the initial members.
    NotAnInitialMember { name: String },
    /// Two initial members have this node's name.
    DuplicateName { name: String },
    /// Two initial members have the same peer URLs.
    DuplicatePeerUrls,
    /// This URL needs TLS, and the node has no certificate.
    NeedsPeerTls { url: String },
    /// The node has peers, but no address to listen on for their connections.
    NoListenAddress,
    /// The node's entry in the initial members has different URLs than the node advertises.
    OtherAdvertisedAddress { listed: InitialMember, advertised: Vec<String> },
    /// The directory belongs to the application `found`.
    OtherApplication { directory: String, found: Application, expected: Application },
    /// The directory was restored for the member `name` in a cluster of `members`, but the settings
    /// have a different name or different members.
    RestoredForOthers { directory: String, name: String, members: Vec<InitialMember> },
    /// The directory belongs to a cluster of one node that has no peer address, but the settings
    /// list several initial members.
    CannotGrow { directory: String },
    /// The node listens for peers, but has no address at which they could reach it.
    ListenWithoutAddress,
    /// The node advertises a new address, but the other members know it at `recorded`. It needs
    /// `join` to update its address.
    NewAddress { recorded: Vec<String>, advertised: Vec<String> },
    /// The state machine has applied log entries, but the data directory has no log.
    StateWithoutLog { directory: String, applied: Index },
    /// The state machine has files, but the data directory is not on a disk.
    StateNeedsDisk,
    /// A setting is not valid for a `ReplicatedNode`. The string says which setting, and why.
    Invalid(String),
}

/// The cluster to join is unreachable, or does not match the settings. The field `survey` describes
/// what was found at each address.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum JoinError {
    /// The other nodes run the application `found`.
    OtherApplication { found: Application, expected: Application, survey: String },
    /// The other nodes have another cluster token.
    OtherToken { survey: String },
    /// A bootstrap needs exactly one address in `join` for each node, including this one, and the
    /// given addresses do not meet that condition.
    NotOneUrlEach { advertised: Vec<String>, survey: String },
    /// No other initial member has responded.
    Unreachable { survey: String },
    /// The initial members are not the cluster's current members.
    OtherMembers(MemberMismatch),
    /// The node is configured to bootstrap a cluster, but a cluster is already running at `url`. If
    /// this node has yet to be added to that cluster, `missing` describes the member to add.
    ClusterRunning { cluster: u64, url: String, missing: Option<InitialMember> },
    /// The node is configured to start from an initial state, such as a backup. But a cluster is
    /// running at `url`, and this member has already had data in that cluster.
    HadData { cluster: u64, url: String },
}

/// How the initial members differ from the members of the cluster. Where etcd has the same error,
/// the message begins with etcd's text.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum MemberMismatch {
    /// The member that was asked for the cluster's members does not know them yet.
    #[error("the responding member knows no members yet: retry later")]
    NoneKnown,
    /// The number of members in the settings, `given`, differs from the number in the cluster.
    /// `urls` has one element for each member of the cluster.
    #[error(
        "member count is unequal: the cluster has {} members at {}, and the settings name {given}",
        urls.len(),
        urls.join("; ")
    )]
    Count { urls: Vec<String>, given: usize },
    /// This member of the cluster is not listed in the settings.
    #[error("PeerURLs: no match found for existing member ({member:x}, {})", urls.join(","))]
    NotListed { member: NodeId, urls: Vec<String> },
    /// No member has this node's URLs.
    #[error("no member of the cluster is at {}: add it first", urls.join(","))]
    NotAdded { urls: Vec<String> },
}

/// Why a node may not run in a cluster: it would impersonate another member, or has data that the
/// cluster must not accept.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum AdmissionError {
    /// The directory is a copy, and the original is running.
    Copy { directory: String, member: NodeId },
    /// The node has an empty directory, but `responder` reports that its member id belongs to a
    /// removed member.
    Removed { member: NodeId, responder: NodeId },
    /// The initial member at `url` has started with a different initial state than this node.
    OtherInitialState { url: String },
    /// The leader has rejected the join request of this node, whose name is `name`.
    Rejected { name: String, why: JoinStatus },
    /// The directory holds its cluster's only voter, but it conflicts with another node. `survey`
    /// describes what was found at each address.
    SecondCluster { directory: String, cluster: u64, rival: Rival, survey: String },
}

/// The kind of conflict that a cluster's only voter has found with another node. An operator must
/// decide which node's data to keep, because neither is provably outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rival {
    /// Each of the two nodes was used to force a new cluster.
    Forced,
    /// The other node has the same member id.
    SameMember,
    /// The other node belongs to a different cluster.
    OtherCluster,
}

/// Why a new cluster was not forced.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum ForceError {
    /// The directory is empty.
    NoData { directory: String },
    /// `force_from_epoch` is not the member's current epoch.
    OtherEpoch { current: Epoch },
    /// The member is not in the membership of its own log, because it was removed or never caught
    /// up.
    NotAMember { member: NodeId },
    /// The quorum is not lost: the `responders` are running, and form a majority with this member.
    MajorityRunning { responders: String },
    /// The member must not run again, for example because it was removed. The file `record` holds
    /// the reason.
    Dismissed { reason: StopReason, record: PathBuf },
    /// The application's own step in forcing a new cluster has failed.
    Application(BoxError),
}

impl ConfigError {
    pub(super) fn explain(&self, names: &SettingNames) -> String {
        let SettingNames { initial_members, advertise_peer, join, read_replica, relocate, .. } =
            names;
        match self {
            Self::JoinWithoutAddresses => format!("a bootstrap member needs {join}"),
            Self::JoinWithoutOwnAddress => format!("{join} needs {advertise_peer}"),
            Self::ReadReplicaWithoutJoin => {
                format!("{read_replica} needs {join}, with the peer URLs of the voters")
            }
            Self::ReadReplicaBeginsCluster => format!(
                "a read replica cannot bootstrap or force a cluster: start without {read_replica}"
            ),
            Self::OtherRole { directory, holds_read_replica: true } => format!(
                "{directory} belongs to a read replica: start with {read_replica}, or empty it to \
                 join as a voter"
            ),
            Self::OtherRole { directory, holds_read_replica: false } => format!(
                "{directory} belongs to a voter or a learner: start without {read_replica}, or \
                 remove the member and empty its directory"
            ),
            Self::RelocateWithoutOwnAddress => format!("{relocate} needs {advertise_peer}"),
            Self::RelocateWithoutData { directory } => {
                format!(
                    "{relocate} needs a member's data, but {directory} is empty: use the member's data directory, \
                 or start without that setting"
                )
            }
            Self::ControlCharacter { name } => {
                format!("member {name:?}: name and URLs must not contain control characters")
            }
            Self::NoPeerUrl { name } => {
                format!("member {name:?} has no peer URL: check {initial_members}")
            }
            Self::NotAnInitialMember { name } => {
                format!(
                    "{name:?} is not among the members of the initial cluster: check {}",
                    names.name
                )
            }
            Self::DuplicateName { name } => {
                format!(
                    "{name:?} appears twice among the members of the initial cluster: check \
                 {initial_members}"
                )
            }
            Self::DuplicatePeerUrls => {
                format!(
                    "two members of the initial cluster have the same peer URLs: check \
                 {initial_members}"
                )
            }
            Self::NeedsPeerTls { url } => {
                format!("{url} needs TLS between peers: set {}", names.peer_tls)
            }
            Self::NoListenAddress => {
                format!("a node with peers needs a peer listen address: set {}", names.listen_peer)
            }
            Self::OtherAdvertisedAddress { listed, advertised } => format!(
                "{initial_members} has {} at {}, but {advertise_peer} is {}, which is a different \
                 address",
                listed.name,
                listed.peer_urls.join(","),
                advertised.join(",")
            ),
            Self::OtherApplication { directory, found, expected } => {
                let rename = |setting| {
                    format!(". If the program was only renamed, pass its old name to {setting}")
                };
                format!(
                    "{directory} holds the data of the application {found:?}, but this is \
                     {expected:?}: use another data directory{}",
                    names.application.map(rename).unwrap_or_default()
                )
            }
            Self::RestoredForOthers { directory, name, members } => {
                let describe = |member: &InitialMember| {
                    format!("{}={}", member.name, member.peer_urls.join(","))
                };
                format!(
                    "{directory} was restored for the member {name} of {}, but {} and \
                     {initial_members} do not match: correct them, or delete the directory and \
                     restore it with these settings",
                    members.iter().map(describe).collect::<Vec<_>>().join(","),
                    names.name
                )
            }
            Self::CannotGrow { directory } => format!(
                "{directory} holds a cluster of one node, which {initial_members} cannot grow: \
                 start this node with {advertise_peer}, and the others with {join}"
            ),
            Self::ListenWithoutAddress => format!("a listen address needs {advertise_peer}"),
            Self::NewAddress { recorded, advertised } => format!(
                "the other members know this node at {}, not at {}: to move it, also set {join}",
                recorded.join(","),
                advertised.join(",")
            ),
            Self::StateWithoutLog { directory, applied } => format!(
                "the state machine has applied the log of a cluster up to entry {applied}, but \
                 {directory} has no log: put the log back, or restore a backup. To begin a new \
                 cluster with this state, delete the rows that it stores for the library"
            ),
            Self::StateNeedsDisk => {
                "a state machine with files needs a data directory on disk: set `Builder::data_dir`"
                    .to_owned()
            }
            Self::Invalid(why) => why.clone(),
        }
    }
}

impl JoinError {
    pub(super) fn explain(&self, names: &SettingNames) -> String {
        let SettingNames { join, cluster_token, join_existing, .. } = names;
        match self {
            Self::OtherApplication { found, expected, survey } => {
                let error = HandshakeError::Application { expected: *expected, found: *found };
                format!("{error} ({survey})")
            }
            Self::OtherToken { survey } => format!(
                "{join} leads to a node with another cluster token: correct {join} or \
                 {cluster_token} ({survey})"
            ),
            Self::NotOneUrlEach { advertised, survey } => format!(
                "to bootstrap a cluster, {join} needs one URL for each node, including this one at \
                 {}, and each node needs its own name and peer URL ({survey})",
                advertised.join(",")
            ),
            Self::Unreachable { survey } => format!(
                "cannot fetch cluster info from peer urls: could not retrieve cluster information \
                 from the given URLs: {survey}"
            ),
            Self::OtherMembers(mismatch) => format!("error validating peerURLs: {mismatch}"),
            Self::ClusterRunning { cluster, url, missing } => {
                let add = |member| format!("add it ({}), then ", (names.add_member)(member));
                format!(
                    "the cluster {cluster:x} is already running, as its member at {url} reports: \
                     {}start this member with {join_existing}",
                    missing.as_ref().map(add).unwrap_or_default()
                )
            }
            Self::HadData { cluster, url } => format!(
                "the cluster {cluster:x} is running at {url}, and this member has had data in it: \
                 remove the member, add it again, and start it with {join_existing}. To replace \
                 that cluster instead, stop all its members first"
            ),
        }
    }
}

impl AdmissionError {
    pub(super) fn explain(&self, names: &SettingNames) -> String {
        let SettingNames { join, initial_members, join_existing, .. } = names;
        match self {
            Self::Copy { directory, member } => format!(
                "{directory} is a copy of the directory of member {member:x}, which is running: \
                 start with an empty directory to add a member, or restore a backup to make a \
                 second cluster"
            ),
            Self::Removed { member, responder } => format!(
                "member {member:x} was removed from the cluster permanently (reported by member \
                 {responder:x}): to rejoin, add it again and start it with {join_existing}"
            ),
            Self::OtherInitialState { url } => format!(
                "the initial member at {url} has begun with another state, backup or version of \
                 the program than this node. Empty the data directories of the nodes with the \
                 wrong state, and give all nodes the same state; or start a single node with the \
                 right state, and let the others join. If the states are equal but their \
                 snapshots are not, implement `StateMachine::prepare_digest`"
            ),
            Self::Rejected { name, why } => format!("cannot join as {name}: {why}"),
            Self::SecondCluster { directory, cluster, rival, survey } => {
                let cause = format!("as after a restore without {initial_members}");
                let why = match rival {
                    Rival::Forced => "a new cluster was forced from another member too".to_owned(),
                    Rival::SameMember => format!("another node is the same member, {cause}"),
                    Rival::OtherCluster => format!("{join} leads to another cluster, {cause}"),
                };
                format!(
                    "{directory} holds the only voter of cluster {cluster:x}, but {why} \
                     ({survey}). Keep the data of one cluster, and start the other nodes with \
                     empty directories"
                )
            }
        }
    }
}

impl ForceError {
    pub(super) fn explain(&self, names: &SettingNames) -> String {
        let SettingNames { force_new_cluster, force_from_epoch, .. } = names;
        match self {
            Self::NoData { directory } => format!(
                "{force_new_cluster} needs a member's data, but {directory} is empty: use the data \
                 directory of a member"
            ),
            Self::OtherEpoch { current } => format!(
                "this member is in epoch {current}: start without {force_from_epoch}. Set it to \
                 this epoch only if the quorum is lost and a new cluster must be forced now"
            ),
            Self::NotAMember { member } => format!(
                "{}. If only this member has the data, export it and restore that backup",
                OpenError::NotAMember(*member)
            ),
            Self::MajorityRunning { responders } => format!(
                "a majority of the members is running ({responders} responded), so nothing is \
                 lost: start without {force_new_cluster}. To abandon them anyway, stop them first"
            ),
            Self::Dismissed { reason, record } => format!(
                "{force_new_cluster} would create a second cluster, since {}",
                explain_dismissal(reason, record, names)
            ),
            Self::Application(error) => error.to_string(),
        }
    }
}

pub(super) fn explain_dismissal(
    reason: &StopReason,
    record: &Path,
    names: &SettingNames,
) -> String {
    let rejoin = format!(
        "{reason}: to rejoin as a new member, start with an empty data directory and {}",
        names.join
    );
    if *reason == StopReason::Removed {
        return format!("{rejoin}. Export this directory first if its data is still needed");
    }
    format!(
        "{rejoin}. If the others have no quorum, first force a new cluster from one of them, which \
         may be a learner. To keep this directory's data instead of theirs, stop all other \
         members, delete {} and force a new cluster from this member",
        record.display()
    )
}

pub(super) fn explain_lost_tail(
    directory: &str,
    lost: &LostTail,
    epoch: Option<Epoch>,
    names: &SettingNames,
) -> String {
    let force = match epoch {
        Some(epoch) => format!("{} {epoch}", names.force_from_epoch),
        None => names.force_new_cluster.to_owned(),
    };
    format!(
        "the log in {directory} ends earlier than it once did, and this is the only member: {lost} \
         from the log, and they may hold acknowledged writes. If the log's disk is an old one or was \
         rolled back, put the current one back. To go on with what the log and the state still \
         have, start once with {force} \
         (https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#a-lost-end-of-the-log)"
    )
}
