//! Tests of the repository itself: crate dependencies, source conventions, and paths in documents.

mod constants;
mod conventions;
mod dependencies;
mod documents;
mod outside;
mod packages;
