//! Process tests that need the state on RocksDB: snapshots, corruption, full disks and upgrades.
//! `make test-full` runs them.

mod broken_streams;
mod catch_up;
mod corruption;
mod disks;
mod installations;
mod upgrades;
