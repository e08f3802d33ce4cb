//! Tests of a replica on its threads, with disks that fail, hang and lose power. Every client must
//! get a correct response.

mod calls;
mod disk_pressure;
mod endings;
mod join;
mod offline;
mod raft_runs;
mod stop;
mod support;
mod threads;
