//! The plain data that all other layers share: requests, responses, errors and limits.
//!
//! The types that clients see too are in [`balsa_kv_types`]. Nothing here reads or writes the store.
//! [`check`] holds the validation that needs no state, and [`permissions`] derives the permissions
//! that a request requires.

pub(crate) mod alarm;
pub(crate) mod auth;
pub(crate) mod check;
pub(crate) mod error;
pub mod limits;
pub(crate) mod permissions;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod standby;
pub(crate) mod watch;

pub(crate) mod ids {
    pub use balsa_kv_types::{LeaseId, Revision};
}
