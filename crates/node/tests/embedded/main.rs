//! Tests of nodes that are embedded in a process through the Rust API.

mod cluster;
mod leaks;
mod leases;
mod locks;
mod members;
mod single;
mod space;
mod stalls;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The timeout for every wait in a test.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An unused loopback address.
fn free_address() -> SocketAddr {
    (testkit::process::loopback(), 2380).into()
}

/// Waits until the condition is true.
async fn until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !is_true().await {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
