//! A replicated key-value node: the driver, a library to embed a node, and etcd's API.
//!
//! To embed a node, depend on it without RocksDB, which takes long to compile; the state is
//! in memory then, and log and snapshots are on disk:
//!
//! ```toml
//! [dependencies.balsa-node]
//! git = "https://github.com/balsa-kv/balsa"
//! default-features = false
//! features = ["node"]
//! ```
//!
//! Begin with [`Node`], or with [`ReplicatedNode`] to replicate a state of your own. With the
//! feature `rocksdb` the state of a [`Node`] is on disk too.

#[cfg(feature = "server")]
pub mod api;
#[cfg(feature = "node")]
mod node;
#[cfg(feature = "node")]
pub mod replica;
#[cfg(feature = "node")]
mod runtime;

#[cfg(feature = "node")]
pub use bytes::Bytes;
#[cfg(feature = "node")]
pub use kv_statemachine::auth::{Access, AuthChange, AuthError, AuthStatus, Permission};
#[cfg(feature = "node")]
pub use kv_statemachine::watch::{Event, EventKind, WatchCounts, WatchRequest};
#[cfg(feature = "node")]
pub use kv_statemachine::{
    CompactResponse, Compare, CompareOperand, CompareResult, DeleteRangeRequest,
    DeleteRangeResponse, GrantLeaseRequest, GrantLeaseResponse, HashKv, KeyRange, KeyValue,
    KvError, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp,
    SortOrder, SortTarget, StateHash, TxnRequest, TxnResponse,
};
#[cfg(feature = "node")]
pub use node::{
    Alarm, AlarmKind, AuthSettings, AutoCompaction, Backup, ChangePolicy, ChangeRejection, Client,
    ClientLimits, Consistency, CorruptionChecks, DiskReserve, DiskSpaceSource, ElectionObserver,
    Error, FormatVersions, Header, HeldLease, HeldLock, InitialMember, KvSettings, LeaseCounts,
    LeaseTime, ListenAddress, MemberChange, MemberStatus, Node, NodeBuilder, NodeStatus,
    Replicated, ReplicatedNode, ReplicationError, RestoreError, RestoreSource, Restored,
    StartError, TransportFactory, Watch, cluster_id, member_id,
};
#[cfg(feature = "node")]
pub use raft_core::{Index, Limits, NodeId, RoleName, Term};
#[cfg(feature = "node")]
pub use raft_net::FORMAT_VERSION;
#[cfg(feature = "node")]
pub use raft_net::grpc::PeerCounts;
#[cfg(feature = "node")]
pub use raft_net::listener::Encryption;
#[cfg(feature = "node")]
pub use raft_net::tls::{CertFiles, Tls, TlsConfig, TlsError, TlsStatus, TlsVersion};
