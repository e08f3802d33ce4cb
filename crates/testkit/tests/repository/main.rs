//! Tests of the repository itself: dependencies between crates, rules for the source, and names
//! in the documents.
//!
//! Each check is a function that returns a list of errors. A second test calls it with wrong
//! data, and must get the expected errors.

mod dependency_rules;
mod documents;
mod exceptions;
mod known_failures;
mod style;
