//! Waits for a condition by polling it.
//!
//! A check returns an [`Outcome`]: a `bool`, an `Option`, or a `Result` whose last error is
//! reported if the wait times out.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// The timeout for one step of a test. It only catches hangs; no test measures speed with it.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// How often a condition is checked. Spinning would take a core from the code under test.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of checking a condition once.
pub trait Outcome {
    /// What the wait returns.
    type Value;

    /// Returns the value if the condition holds.
    ///
    /// # Errors
    ///
    /// Why the condition does not hold yet.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "the condition does not hold".to_owned())
    }
}

impl<T, E: Debug> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("{error:?}"))
    }
}

/// Polls `check` until its condition holds. `what` completes the phrase "waiting for".
///
/// # Panics
///
/// After [`STEP_TIMEOUT`], or if one check takes that long.
#[cfg(feature = "net")]
pub async fn until<O: Outcome>(what: &str, check: impl AsyncFnMut() -> O) -> O::Value {
    try_until(STEP_TIMEOUT, check).await.unwrap_or_else(|last| timed_out(what, &last))
}

/// Like `until`, for a test without a runtime. It cannot interrupt a check that hangs, so that is
/// left to the timeout of cargo-nextest.
///
/// # Panics
///
/// After [`STEP_TIMEOUT`].
pub fn until_blocking<O: Outcome>(what: &str, check: impl FnMut() -> O) -> O::Value {
    try_until_blocking(STEP_TIMEOUT, check).unwrap_or_else(|last| timed_out(what, &last))
}

#[cfg(feature = "net")]
pub(crate) async fn try_until<O: Outcome>(
    timeout: Duration,
    mut check: impl AsyncFnMut() -> O,
) -> Result<O::Value, String> {
    // On a paused clock, the checks then come at the same times in every run.
    let start = tokio::time::Instant::now();
    loop {
        let outcome = tokio::time::timeout(STEP_TIMEOUT, check()).await;
        match outcome.map_err(|_| "the check hangs")?.into_result() {
            Err(_) if start.elapsed() < timeout => {}
            result => return result,
        }
        // A check may make several calls, so a long wait backs off.
        tokio::time::sleep((start.elapsed() / 10).clamp(POLL_INTERVAL, 10 * POLL_INTERVAL)).await;
    }
}

pub(crate) fn try_until_blocking<O: Outcome>(
    timeout: Duration,
    mut check: impl FnMut() -> O,
) -> Result<O::Value, String> {
    let deadline = Instant::now() + timeout;
    loop {
        match check().into_result() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

fn timed_out(what: &str, last: &str) -> ! {
    panic!("timed out after {STEP_TIMEOUT:?} waiting for {what}: {last}")
}

#[cfg(all(test, feature = "net", feature = "one-build"))]
#[tokio::test(start_paused = true)]
#[should_panic(expected = "waiting for a response: the check hangs")]
async fn a_check_that_hangs_times_out() {
    until("a response", async || std::future::pending::<bool>().await).await;
}
