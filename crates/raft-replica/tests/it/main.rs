//! Tests of a replica on its threads, with disks that fail, hang and lose power. Every client must
//! get a correct response.

mod calls;
mod endings;
mod exactly_once;
mod guest;
mod offline;
mod raft_runs;
mod readiness;
mod replicated;
mod space;
mod stop;
mod support;
mod test_cluster;
mod threads;
mod unknown_outcomes;
mod upgrades;
