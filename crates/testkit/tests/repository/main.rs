//! Tests of the repository itself: crate dependencies, source conventions, and paths in documents.
//!
//! Each check is a function that returns a list of errors. A second test feeds it invalid input and
//! asserts the expected errors.

mod dependency_rules;
mod determinism;
mod documents;
mod exceptions;
mod known_failures;
mod one_build;
mod packages;
mod style;
