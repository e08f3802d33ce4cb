//! Serves reads from immutable views of the store, on any thread.
//!
//! A [`KvView`](view::KvView) is the state after one commit. It serves ranges and read-only
//! transactions, reads a large [`list`] in parts, computes the [`hash`]es that replicas compare,
//! reports usage by key prefix ([`prefixes`]), and lets people [`browse`] the keys.

pub mod browse;
mod cancel;
pub(crate) mod hash;
pub(crate) mod list;
pub(crate) mod prefixes;
pub(crate) mod view;
