//! The conformance suites reject stores that do what their traits forbid.
//!
//! Each module breaks a correct store in one way at a time. A table pairs each fault with a part of
//! the suite's message, so that a store fails for the right reason.

mod log;
mod machine;
mod snapshots;
mod state;
mod syncs;

use std::fmt::Debug;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use balsa_raft_storage::StorageError;

/// Asserts that the suite passes without a fault, and fails with each of these.
fn assert_detected<F: Copy + Debug>(faults: &[(F, &str)], suite: impl Fn(Option<F>)) {
    suite(None);

    let mut errors = Vec::new();
    for &(fault, expected) in faults {
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| suite(Some(fault)))) else {
            errors.push(format!("{fault:?} passes the suite"));
            continue;
        };
        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        if !message.contains(expected) {
            errors.push(format!("{fault:?} fails without {expected:?}: {message:.300}"));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

fn io_error() -> StorageError {
    StorageError::io("use", "a faulty store", io::Error::other("an injected error"))
}
