//! A contained panic is still a bug, so tests fail on it. `Cluster` does
//! the same for the panics of other processes.

use balsa_panics::Scope;

/// Fails its test when it is dropped, if this process has contained a panic. That may have been in
/// another test; the output of the one that caused it has the message.
#[derive(Debug, Default)]
pub struct NoContainedPanics;

impl Drop for NoContainedPanics {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            for scope in Scope::ALL {
                assert_eq!(scope.panics(), 0, "a panic was contained in a {}", scope.name());
            }
        }
    }
}
