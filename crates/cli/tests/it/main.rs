//! Runs `kvctl` against real servers.
//!
//! By default the server is `balsa`. The feature `etcd-tests` (`make test-all`) runs the same tests
//! against etcd, and adds the comparisons with `etcdctl`. `KVCTL_TESTS_ON` selects any other
//! server binary:
//!
//! ```text
//! KVCTL_TESTS_ON=$PWD/target/debug/balsa cargo test -p balsa-cli --features etcd-tests --test it
//! ```

#[cfg(feature = "etcd-tests")]
mod etcdctl;
mod node;
mod servers;
mod streams;
