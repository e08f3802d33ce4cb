//! A client of Balsa's key-value store, and of etcd.
//!
//! ```toml
//! [dependencies]
//! balsa-client = { path = "../balsa/crates/client" } # not on crates.io yet
//! ```
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use balsa_client::Client;
//! use balsa_client::kv::KeyRange;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]).await?;
//! client.put("colour/leaf", "green").await?;
//!
//! let (colours, mut changes) = client.list_and_watch(KeyRange::prefix("colour/")).await?;
//! let lock = client.lock("locks/painter", Duration::from_secs(10)).await?;
//! client.put("colour/sky", "blue").await?;
//! lock.release().await?;
//! println!("{:?}, and then {:?}", colours.kvs, changes.next().await);
//! # Ok(())
//! # }
//! ```
//!
//! The same [`Client`] also works in process. The client of a node that is embedded with
//! `balsa-node` dereferences to it, so code that takes a `&Client` runs on either.
//!
//! Requests are plain values, and a transaction is built from its conditions and steps:
//!
//! ```
//! use balsa_client::kv::{Compare, RequestOp, TxnRequest};
//!
//! let claim = TxnRequest::new()
//!     .when(Compare::is_missing("jobs/7/owner"))
//!     .then(RequestOp::put("jobs/7/owner", "worker-1"))
//!     .otherwise(RequestOp::get("jobs/7/owner"));
//! assert!(!claim.is_read_only());
//! ```
//!
//! # When a member fails
//!
//! A remote client moves to the next endpoint by itself, and logs in again if it has to.
//!
//! - A read is retried, and so is a write that certainly did not execute.
//! - A write that may have executed is never repeated. Its error has an
//!   [unknown outcome](Error::is_outcome_unknown).
//! - A [watch](kv::Watch) resumes without a gap or a repeat, or ends with an error.
//! - A [guard](lease::LockGuard) keeps its lease or lock if it can renew it in time, and otherwise
//!   reports the loss.
//!
//! # Telemetry
//!
//! Each call is a [`tracing`] span such as `balsa.put`, with the target `balsa_client`. Its latency
//! goes to the [`metrics`] histogram `balsa_client_call_duration_seconds`, with the label `method`.
//!
//! # Features
//!
//! | Feature | Adds |
//! |---|---|
//! | `tls-aws-lc` | aws-lc-rs for TLS; leave it off if the program does not use TLS, or [installs a crypto provider](balsa_sockets::tls#the-crypto-provider) itself |
//! | `opentelemetry` | the header `traceparent` on remote calls, so that the members' spans join the trace of a `tracing-opentelemetry` layer |

pub mod auth;
mod client;
// For Balsa's own tools, and not part of the API.
#[doc(hidden)]
pub mod grpc;
mod leases;
mod locks;
mod maintenance;
mod members;
mod pages;
mod remote;
#[doc(hidden)]
pub mod store;
mod telemetry;
mod watch;

pub use balsa_kv_types::{Consistency, Error, SharedError};
pub use bytes::Bytes;
pub use client::Client;
pub use metrics;
pub use remote::{ClientBuilder, ConnectError};

/// Reading, writing and watching keys: the requests and their responses.
pub mod kv {
    pub use balsa_kv_types::{
        CompactResponse, Compare, CompareOperand, CompareResult, DeleteRangeRequest,
        DeleteRangeResponse, Event, EventKind, KeyRange, KeyValue, KvError, PutRequest,
        PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp, Revision, SortOrder,
        SortTarget, StandbyError, TxnRequest, TxnResponse, WatchRequest,
    };

    pub use crate::client::Swap;
    pub use crate::pages::Pages;
    pub use crate::watch::{Update, Watch};
}

/// Leases, and the locks and elections that are built on them.
pub mod lease {
    pub use balsa_kv_types::{GrantLeaseRequest, GrantLeaseResponse, LeaseId, LeaseTime};

    pub use crate::leases::{LeaseGuard, RENEWALS_PER_TTL};
    pub use crate::locks::{ElectionObserver, LockGuard};
}

/// Members, their status and their alarms: [`Client::cluster`] and [`Client::maintenance`].
pub mod cluster {
    pub use balsa_kv_types::{Alarm, AlarmKind, HashKv};
    pub use balsa_raft_core::{ChangeRejection, Index, MemberStatus, NodeId, Term};

    pub use crate::maintenance::{Backup, Maintenance, Status};
    pub use crate::members::Cluster;
}

/// The argument of [`ClientBuilder::tls`].
pub mod tls {
    pub use balsa_sockets::tls::{CertFiles, TlsConfig, TlsError, TlsVersion};
}

// A program can keep each of these in a struct that its tasks share.
const _: () = {
    const fn is_shareable<T: Send + Sync>() {}
    is_shareable::<(Client, kv::Watch, kv::Pages, cluster::Backup)>();
    is_shareable::<(lease::LeaseGuard, lease::LockGuard, lease::ElectionObserver)>();
};
