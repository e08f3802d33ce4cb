//! Tests of a replica on its threads, with disks that fail, hang and lose power. Every client must
//! get a correct response.

mod backup;
mod calls;
mod compare;
mod endings;
mod exactly_once;
mod force;
mod guest;
mod initial_state;
mod offline;
mod raft_runs;
mod readiness;
mod replicated;
mod settings;
mod space;
mod stop;
mod support;
mod test_cluster;
mod threads;
mod unknown_outcomes;
mod upgrades;
