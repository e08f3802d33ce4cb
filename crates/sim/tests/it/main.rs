//! The simulator's integration tests, in one binary so that they are linked once.

mod course;
mod determinism;
mod exactly_once;
mod explore;
#[cfg(feature = "planted-bugs")]
mod mutations;
mod seeds;
