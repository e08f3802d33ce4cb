//! Runs the examples, and checks their custom storage with the conformance suites.

mod conformance;
mod custom_log;
mod run;
mod services;
mod telemetry;
mod upgrade;
