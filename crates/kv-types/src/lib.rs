//! The requests, responses and errors that the key-value store shares with its clients.
//!
//! Programs use these types through `balsa-client` or `balsa-node`. Nothing here does any I/O.
//!
//! ```
//! use balsa_kv_types::KeyRange;
//!
//! assert_eq!(KeyRange::prefix("jobs/"), KeyRange::between("jobs/", "jobs0"));
//! ```

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod alarm;
mod auth;
pub mod codec;
mod error;
mod ids;
mod messages;
mod rejection;
mod request;
mod response;
mod txn_builder;
mod watch;

pub use alarm::{Alarm, AlarmKind};
pub use auth::{Access, AuthChange, AuthError, Permission, ROOT};
pub use error::{Error, REVISION_TOO_LARGE, SharedError};
pub use ids::{LeaseId, Revision};
pub use rejection::{KvError, StandbyError};
pub use request::{
    Compare, CompareOperand, CompareResult, Consistency, DeleteRangeRequest, GrantLeaseRequest,
    KeyRange, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
};
pub use response::{
    CompactResponse, DeleteRangeResponse, GrantLeaseResponse, HashKv, KeyValue, LeaseTime,
    PutResponse, READ_ROW_OVERHEAD, RangeResponse, ResponseOp, TxnResponse,
};
pub use watch::{Event, EventKind, WatchRequest};
