//! The integration tests of the stores.

mod conformance;
mod faulty_stores;
mod lost_files;
#[cfg(feature = "rocksdb")]
mod rocksdb_compactions;
#[cfg(feature = "rocksdb")]
mod rocksdb_corruption;
#[cfg(feature = "rocksdb")]
mod rocksdb_log_killed;
#[cfg(feature = "rocksdb")]
mod rocksdb_long_keys;
#[cfg(feature = "rocksdb")]
mod rocksdb_state;
#[cfg(feature = "rocksdb")]
mod rocksdb_state_killed;
mod snapshot_directories;
mod state_machine;
mod support;
