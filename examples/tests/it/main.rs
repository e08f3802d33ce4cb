//! Runs the examples, and checks their custom storage with the conformance suites.

mod conformance;
mod run;
mod services;
