//! A replicated key-value store with etcd's semantics, to embed in a Rust program.
//!
//! ```toml
//! [dependencies.balsa-node]
//! git = "https://github.com/balsa-kv/balsa"
//! default-features = false
//! ```
//!
//! Begin with [`Node`]. To replicate your own state instead, use the crate
//! [`balsa-raft-replica`](raft_replica), which is re-exported as [`replica`].
//!
//! | Feature | Adds |
//! |---|---|
//! | `server` (default) | etcd's gRPC and HTTP API as `balsa::api`, and the `balsa` binary |
//! | `rocksdb` | the state on disk, so that it can be larger than memory; needs a C++ compiler and libclang |
//!
//! Without `rocksdb` the state is in memory. The log and the snapshots are always on disk, so no
//! acknowledged write is lost.

#[cfg(feature = "server")]
mod adopt;
mod builder;
mod node;
mod restore;

pub use builder::{NodeBuilder, StartError};
pub use node::Node;
pub use restore::{RestoreError, RestoreSource, Restored};

#[cfg(feature = "server")]
pub use etcd_api as api;
pub use raft_replica as replica;

pub use bytes::Bytes;
pub use kv_service::{
    AuthSettings, Backup, Client, ClientLimits, Consistency, CorruptionChecks, ElectionObserver,
    Error, FormatVersions, Header, HeldLease, HeldLock, Inconsistent, LeaseCounts, LeaseTime,
    MemoryLimit, NodeActivity, NodeStatus, Watch,
};
pub use kv_statemachine::auth::{Access, AuthChange, AuthError, AuthStatus, Permission};
pub use kv_statemachine::background::AutoCompaction;
pub use kv_statemachine::watch::{Event, EventKind, WatchCounts, WatchRequest};
pub use kv_statemachine::{Activity, Alarm, AlarmKind, FinishedCompaction};
pub use kv_statemachine::{
    CompactResponse, Compare, CompareOperand, CompareResult, DeleteRangeRequest,
    DeleteRangeResponse, GrantLeaseRequest, GrantLeaseResponse, HashKv, KeyRange, KeyValue,
    KvError, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp,
    SortOrder, SortTarget, StateHash, TxnRequest, TxnResponse,
};
pub use raft_core::{Index, Limits, NodeId, RoleName, Term};
pub use raft_net::FORMAT_VERSION;
pub use raft_net::grpc::PeerCounts;
pub use raft_net::listener::Encryption;
pub use raft_net::socket::ListenAddress;
pub use raft_net::tls::{CertFiles, Tls, TlsConfig, TlsError, TlsStatus, TlsVersion};
pub use raft_net::{ChangeRejection, MemberChange, MemberStatus};
pub use raft_replica::directory::{DiskReserve, DiskSpaceSource};
pub use raft_replica::membership::{ChangePolicy, InitialMember, cluster_id, member_id};
pub use raft_replica::{Replicated, ReplicatedNode, ReplicationError, TransportFactory};
