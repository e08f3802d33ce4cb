//! The core's integration tests, in one binary.

mod cluster;
mod commands;
mod fuzz;
mod properties;
mod restore;
mod scripts;
