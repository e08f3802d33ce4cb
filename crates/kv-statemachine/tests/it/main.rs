//! Tests of the store through its public API: against a naive model, for determinism, with scripts,
//! for its errors and for its costs.

mod against_model;
mod backups;
mod cost;
mod determinism;
mod errors;
mod leases;
mod limits;
mod prefixes;
mod readers;
mod scripts;
mod support;
mod watch;
