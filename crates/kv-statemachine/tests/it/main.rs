//! Tests of the store through its public API: against a reference model, for determinism, with
//! golden scripts, and for errors and costs.

mod against_model;
mod backups;
mod browse;
mod codec;
mod cost;
mod determinism;
mod errors;
mod leases;
mod limits;
mod prefix_summaries;
mod prefixes;
mod readers;
mod scripts;
mod standby;
mod support;
mod watch;
