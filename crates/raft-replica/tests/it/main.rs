//! Tests of a replica on its threads, with disks that fail, hang and lose power. Every client
//! must get an answer, and the answer must be right.

mod calls;
mod endings;
mod raft_runs;
mod stop;
mod support;
mod threads;
