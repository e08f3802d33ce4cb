//! Tests of nodes with a state machine of a user.

mod backup;
mod compare;
mod errors;
mod exactly_once;
mod file_snapshots;
mod force;
mod guest;
mod initial_state;
#[cfg(target_os = "linux")]
mod memory;
mod migrations;
mod new_fields;
mod older_members;
mod readiness;
mod recovery;
mod replicated;
mod restarts;
mod serde_attributes;
mod serde_faults;
mod settings;
mod space;
mod support;
mod test_cluster;
mod transient;
mod unknown_outcomes;
mod upgrades;
