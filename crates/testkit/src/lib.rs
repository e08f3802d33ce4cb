//! Test support that several of Balsa's crates share.
//!
//! | module | feature | contents |
//! |---|---|---|
//! | [`binaries`] | | finds or builds `balsa`, `kvctl` and other executables that tests run |
//! | [`etcd`] | | the etcd that Balsa is compared with, and scripts of `etcdctl` commands |
//! | [`repository`] | | reads the files of this repository |
//! | [`Random`] | | a seeded random number generator |
//! | `frames` | `frames` | invariants of decoded peer frames |
//! | `fuzz` | `fuzz` | the bodies of the fuzz targets |
//! | `journal` | `journal` | a minimal state machine |
//!
//! The crate also has two test suites: `tests/fuzz` replays the fuzz corpus, and
//! `tests/repository` checks the repository's conventions. The latter builds in seconds:
//!
//! ```text
//! cargo test -p balsa-testkit --no-default-features --test repository
//! ```

pub mod binaries;
pub mod etcd;
#[cfg(feature = "frames")]
pub mod frames;
#[cfg(feature = "fuzz")]
pub mod fuzz;
#[cfg(feature = "journal")]
pub mod journal;
mod random;
pub mod repository;

pub use random::Random;
