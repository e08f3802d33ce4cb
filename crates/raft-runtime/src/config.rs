//! The settings that all kinds of nodes share, in five groups.
//!
//! The builders of `balsa-raft` and `balsa-node` have one method for each group. The method lets
//! you change some fields of its group, and leaves the remaining fields as they are.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::{Config, Incarnation, NodeId};

use crate::membership::peer_url;
use crate::workers::NoopObserver;

pub use balsa_raft_core::Limits;
pub use balsa_raft_driver::DriverLimits;
pub use balsa_raft_net::local::LocalNetwork;
pub use balsa_raft_net::{Epoch, Transport};
#[cfg(feature = "grpc")]
pub use balsa_raft_net::{
    grpc::GrpcConfig,
    listener::Encryption,
    socket::{ListenAddress, PortSharing},
    tls::{CertFiles, Tls, TlsConfig, TlsError, TlsStatus, TlsVersion},
};
pub use balsa_raft_storage::segments::SegmentLogFactory;
pub use balsa_raft_storage::{LogFactory, SnapshotStore};
pub use tokio_util::sync::CancellationToken;

pub use crate::directory::DataDir;
pub use crate::environment::{Environment, SimulatedProcess};
pub use crate::membership::{ChangePolicy, InitialMember};
pub use crate::space::DiskReserve;
pub use crate::workers::Observer;

/// The peer URL of a node that was given none, as in etcd.
pub(crate) const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The default cluster token, the same as etcd's.
pub(crate) const DEFAULT_TOKEN: &str = "etcd-cluster";

/// How a node finds its cluster, and how a cluster is repaired.
///
/// An address is a URL such as `https://10.0.0.1:2380`. If the scheme is omitted, it is `http`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The cluster token, which distinguishes clusters of the same application, such as staging and
    /// production.
    ///
    /// A node must present its cluster's token to join or to change its address. The token guards
    /// against mistakes, and is not a secret.
    pub token: String,

    /// The addresses at which the other members reach this node. If `initial_members` is also set,
    /// the addresses in this node's entry there must resolve to the same addresses.
    pub addresses: Vec<String>,

    /// The members of a new cluster, including this node. By default the node bootstraps a cluster
    /// of one.
    ///
    /// Every initial member must be given the same list. A node that already has data ignores the
    /// list.
    pub initial_members: Vec<InitialMember>,

    /// Leaves the members' names out of the initial membership. All initial members must agree on
    /// this setting.
    ///
    /// Use it when the members know only each other's addresses, as after service discovery. The
    /// names in `initial_members` then serve only to find this node's own entry, and each node
    /// publishes its name once the cluster is running.
    pub omit_initial_names: bool,

    /// Addresses of existing members, through which the node joins the cluster and manages its own
    /// membership.
    ///
    /// The node needs a unique name and an address of its own. It ignores the initial members.
    ///
    /// - With an empty directory, the node is added as a learner, catches up and is promoted.
    /// - If an existing member has the node's name (or, failing that, its address), the node
    ///   replaces that member, provided that the member has been silent for five election timeouts.
    ///   If the member is still running, the start fails.
    /// - If the node has data but a new address, it updates its address in the membership, provided
    ///   that the member has been silent at its old address.
    ///
    /// The start waits until it finds a cluster that has a quorum.
    pub join: Vec<String>,
    /// Makes a node that [joins](Self::join) a read replica. It serves reads and forwards writes as
    /// a follower does, but never votes, so no write waits for it.
    ///
    /// The leader evicts a replica that [has been silent for too
    /// long](ChangePolicy::read_replica_timeout). If the replica is in fact still running, it stops
    /// like a removed member. At its next start it deletes its data and joins again.
    ///
    /// A replica does not join again by itself if an operator has removed it, or if it uses a
    /// custom snapshot store, which the node cannot empty.
    pub read_replica: bool,

    /// Identifies this deployment of the node, so that a removed member can [join](Self::join)
    /// again when it is redeployed.
    ///
    /// The id must stay the same when a supervisor restarts the node, and change with each new
    /// deployment. The UID of a Kubernetes pod is a good choice.
    ///
    /// A removed node refuses to start as long as it has the same id as when it was a member. With
    /// a new id, it waits until the cluster has a leader, renames its directory `member` to
    /// `member.removed-N`, and joins as a new member. The setting has no effect on a read replica,
    /// or with a custom snapshot store.
    pub instance_id: Option<String>,

    /// Lets a member that uses [`join`](Self::join) be replaced automatically when its log or its
    /// identity files are damaged.
    ///
    /// A node with such damage stops, and relies on the program to call
    /// [`Settings::replace_member`](crate::Settings::replace_member) and then to start the node
    /// again. `balsa-node`'s builder can do both for you. Do not set this if your program does
    /// neither, or if it keeps data outside the data directory.
    ///
    /// A damaged state or snapshot is repaired in place, and does not need this setting.
    pub replace_if_damaged: bool,

    /// Whether this node, as the leader, lets any node join, although the application demands a
    /// [credential](crate::JoinCredential). Set this on all members, and only if something else
    /// keeps strangers away from the peer port.
    pub open_join: bool,

    /// The name of the node that may bootstrap the cluster. That node bootstraps only if the nodes
    /// at all addresses in [`join`](Self::join) report an empty directory.
    ///
    /// All those nodes become voters at once, so `join` needs one address for each node, including
    /// this one. Every node can then use the same configuration.
    ///
    /// For as long as the cluster exists, `join` must include at least one node that has its data.
    /// Otherwise the listed nodes would bootstrap a second, empty cluster.
    pub bootstrap_member: Option<String>,

    /// Joins a running cluster to which an operator has already added this node.
    ///
    /// The [initial members](Self::initial_members) must be that cluster's current members. The
    /// setting is ignored if the node already has data, or if [`join`](Self::join) is set.
    pub join_existing: bool,

    /// The new addresses of the members. Use this if so many members have changed their address
    /// that the cluster has lost its quorum.
    ///
    /// Give every member the complete list of new addresses. You must make sure that no copy of a
    /// member's directory still runs at an old address; otherwise two leaders could be elected.
    pub relocate: Vec<InitialMember>,

    /// Forces a new cluster with only this member and its data, after a permanent loss of quorum.
    ///
    /// The other members are removed, and must have been stopped. Acknowledged writes that this
    /// member lacks are lost.
    ///
    /// The setting takes effect only once, and is ignored if it is still set at later starts. To
    /// use it again, first start the node without it.
    pub force_new_cluster: bool,

    /// Like [`force_new_cluster`](Self::force_new_cluster), but takes effect only if the member is
    /// currently in this epoch.
    ///
    /// Unlike `force_new_cluster`, this setting works even if the previous start has also forced a
    /// new cluster. It is safe to leave in the configuration: forcing begins a new epoch, so the
    /// epoch given here does not match a second time.
    pub force_from_epoch: Option<Epoch>,

    /// Which membership changes this node accepts while it is the leader.
    pub change_policy: ChangePolicy,

    /// The highest format version that the cluster may use. Set it during an upgrade to keep a
    /// rollback possible. By default there is no limit.
    ///
    /// If any member sets a limit, the whole cluster stays at or below that version. A limit cannot
    /// undo a version that is already in use. A new cluster begins with the version that its
    /// initial members allow, so give them all the same limit.
    pub max_format_version: u32,
}

impl Default for ClusterConfig {
    fn default() -> ClusterConfig {
        ClusterConfig {
            token: DEFAULT_TOKEN.to_owned(),
            addresses: Vec::new(),
            initial_members: Vec::new(),
            omit_initial_names: false,
            join: Vec::new(),
            read_replica: false,
            instance_id: None,
            replace_if_damaged: false,
            open_join: false,
            bootstrap_member: None,
            join_existing: false,
            relocate: Vec::new(),
            force_new_cluster: false,
            force_from_epoch: None,
            change_policy: ChangePolicy::default(),
            max_format_version: u32::MAX,
        }
    }
}

impl ClusterConfig {
    /// Applies `change`, and then normalizes the configuration: addresses become URLs, and
    /// `force_from_epoch` turns on `force_new_cluster`.
    pub fn change(&mut self, change: impl FnOnce(&mut ClusterConfig)) {
        change(self);

        let members = self.initial_members.iter_mut().chain(&mut self.relocate);
        let of_members = members.flat_map(|member| &mut member.peer_urls);
        for address in of_members.chain(&mut self.addresses).chain(&mut self.join) {
            *address = peer_url(&*address);
        }
        self.force_new_cluster |= self.force_from_epoch.is_some();
        self.max_format_version = self.max_format_version.max(1);
    }

    /// Whether `join` or `bootstrap_member` is set, so that the node manages its own membership
    /// instead of relying on an operator to add it.
    pub(crate) fn joins_by_itself(&self) -> bool {
        !self.join.is_empty() || self.bootstrap_member.is_some()
    }
}

/// The timing and the limits of the Raft protocol.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftConfig {
    /// A follower campaigns when it has not heard from the leader for a random time between one and
    /// one and a half election timeouts. The default is 1 second.
    pub election_timeout: Duration,

    /// The interval of the leader's heartbeats; 100 ms by default.
    pub heartbeat_interval: Duration,

    /// Whether the node checks that it could win before it starts an election, so that it does not
    /// depose a healthy leader. On by default.
    pub pre_vote: bool,

    /// This member's priority for leadership; 0 by default. The leader hands over to the member
    /// with the highest priority, once that member has been healthy and caught up for five seconds.
    pub leader_priority: u32,

    /// Whether this node gives up the leadership when its own CPU or network is slow. On by
    /// default.
    ///
    /// The leader hands over to a member of the same priority that can reach a majority several
    /// times faster than the leader can.
    pub transfer_slow_leader: bool,

    /// The limits on the sizes of messages and of the log.
    ///
    /// By default the node takes a snapshot every 100,000 entries, and caches 4 MiB of applied
    /// entries. On a small disk, it lowers the limits on the log's size to fit.
    pub limits: Limits,

    /// The sizes of the queues between the node's workers.
    pub driver_limits: DriverLimits,
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        let protocol = Config::new(NodeId(1), Incarnation(0));
        RaftConfig {
            election_timeout: protocol.election_timeout,
            heartbeat_interval: protocol.heartbeat_interval,
            pre_vote: true,
            leader_priority: 0,
            transfer_slow_leader: true,
            limits: Limits {
                snapshot_entries: 100_000,
                cached_bytes: 4 << 20,
                ..Limits::default()
            },
            driver_limits: DriverLimits::default(),
        }
    }
}

/// Where a node keeps its log and its snapshots.
#[derive(Clone)]
#[non_exhaustive]
pub struct StorageConfig {
    /// The storage engine for the log: [segments](SegmentLogFactory), RocksDB or your own.
    ///
    /// By default an existing directory keeps the built-in store that created it, and a new
    /// directory uses segments. The directory records its store, and starting it with a different
    /// store fails. Members of one cluster may use different stores.
    pub log_store: Option<Arc<dyn LogFactory>>,

    /// Keeps the snapshots in a custom store instead of the data directory.
    pub snapshot_store: Option<Arc<dyn SnapshotStore>>,

    /// How much disk space to keep free beyond what the state needs. When no majority of the voters
    /// has this much free, writes that need space are rejected.
    pub disk_reserve: DiskReserve,

    /// The rate of the scrub, which reads the node's data in the background to find damage early.
    ///
    /// The default of 64 KiB per second covers over 30 GB in a week. 0 turns the scrub off.
    pub scrub_bytes_per_second: u64,
}

impl Default for StorageConfig {
    fn default() -> StorageConfig {
        StorageConfig {
            log_store: None,
            snapshot_store: None,
            disk_reserve: DiskReserve::default(),
            scrub_bytes_per_second: 64 << 10,
        }
    }
}

impl fmt::Debug for StorageConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageConfig")
            .field("log_store", &self.log_store.as_ref().map(|store| store.name()))
            .field("disk_reserve", &self.disk_reserve)
            .finish_non_exhaustive()
    }
}

/// How a node talks to the other members.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// A custom transport instead of gRPC, such as one of a [`LocalNetwork`]. All features work on
    /// any transport.
    pub transport: Option<Arc<dyn Transport>>,

    /// The listen addresses, the certificates and the limits of the gRPC transport.
    ///
    /// The peer port has no authentication unless you configure [TLS](GrpcConfig::tls). With TLS,
    /// all peer addresses begin with `https://`.
    #[cfg(feature = "grpc")]
    pub grpc: GrpcConfig,
}

impl fmt::Debug for NetworkConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NetworkConfig").finish_non_exhaustive()
    }
}

#[cfg(feature = "grpc")]
impl NetworkConfig {
    /// Adds an address on which the node listens for peers, such as `0.0.0.0:2380`.
    pub fn listen(&mut self, address: impl Into<ListenAddress>) {
        self.grpc.listen.push((address.into(), None));
    }

    /// Whether the peer port rejects plaintext connections.
    ///
    /// This is false if any listen address has its own [`Encryption`] setting, because the cluster
    /// may then be migrating to TLS.
    pub fn requires_tls(&self) -> bool {
        self.transport.is_none()
            && self.grpc.tls.is_some()
            && self.grpc.listen.iter().all(|(_, encryption)| encryption.is_none())
    }

    /// Whether only callers with a certificate from a trusted CA can use the peer port.
    pub(crate) fn verifies_peers(&self) -> bool {
        let is_encrypted = |encryption: &Option<Encryption>| {
            encryption.is_none_or(|encryption| encryption == Encryption::Required)
        };
        self.transport.is_none()
            && self.grpc.tls.as_ref().is_some_and(|tls| tls.verifies_clients())
            && self.grpc.listen.iter().all(|(_, encryption)| is_encrypted(encryption))
    }

    pub(crate) fn can_dial_tls(&self) -> bool {
        self.transport.is_some() || self.grpc.tls.is_some()
    }

    pub(crate) fn has_listen_addresses(&self) -> bool {
        !self.grpc.listen.is_empty()
    }

    pub(crate) fn default_transport(&self) -> Arc<dyn Transport> {
        Arc::new(balsa_raft_net::grpc::GrpcTransport::new(self.grpc.clone()))
    }
}

#[cfg(not(feature = "grpc"))]
impl NetworkConfig {
    /// Whether the peer port rejects plaintext connections. Always false without the `grpc`
    /// feature.
    pub fn requires_tls(&self) -> bool {
        false
    }

    pub(crate) fn verifies_peers(&self) -> bool {
        false
    }

    pub(crate) fn can_dial_tls(&self) -> bool {
        true
    }

    pub(crate) fn has_listen_addresses(&self) -> bool {
        false
    }

    /// Returns an in-process transport that reaches no other node, which suffices for a cluster of
    /// one.
    pub(crate) fn default_transport(&self) -> Arc<dyn Transport> {
        LocalNetwork::default().transport(DEFAULT_PEER_URL)
    }
}

/// What the host program provides to a node: its clock and threads, an observer for its events, and
/// a way to cancel its start.
#[derive(Clone)]
#[non_exhaustive]
pub struct RuntimeConfig {
    /// Where the node gets its time, its random numbers and its threads; by default from the
    /// operating system. See [`SimulatedProcess`].
    pub environment: Environment,

    /// Receives the node's events, such as elections and snapshots.
    pub observer: Arc<dyn Observer>,

    /// Cancel this token to abort the node's start while it is waiting for the cluster or replaying
    /// the log.
    pub cancel_start: CancellationToken,
}

impl Default for RuntimeConfig {
    fn default() -> RuntimeConfig {
        RuntimeConfig {
            environment: Environment::default(),
            observer: Arc::new(NoopObserver),
            cancel_start: CancellationToken::new(),
        }
    }
}

impl fmt::Debug for RuntimeConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RuntimeConfig").finish_non_exhaustive()
    }
}
