//! The replicated state other than keys: leases, users and roles, alarms, and metadata.
//!
//! Each module defines the in-memory form of its state, the layout of its rows, and the functions
//! that read and write them. The commands that change this state are in [`exec`](crate::exec).

pub(crate) mod alarms;
pub(crate) mod auth;
pub(crate) mod leases;
pub(crate) mod meta;
