//! The requests to stop the process: signals, and the end of its standard input.

use std::future::pending;
use std::io;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A signal that arrives within this time after the first request to stop is ignored as a
/// duplicate. A later signal makes the process exit immediately.
const SAME_REQUEST: Duration = Duration::from_secs(1);

/// The reason that is logged when the node stops because its standard input has closed.
const STDIN_ENDED: &str = "standard input ended";

/// Receives requests to stop the process.
pub(crate) struct StopRequests {
    /// The time of the first request.
    first_request: Option<Instant>,
    /// Whether standard input has closed. This means that the parent process has died or is
    /// stopping the whole cluster. The other nodes are stopping too, so leadership is not
    /// transferred.
    pub(crate) has_lost_parent: bool,
    interrupt: Signal,
    terminate: Signal,
    stdin: Option<tokio::sync::oneshot::Receiver<()>>,
}

impl StopRequests {
    pub(crate) fn new(with_stdin: bool) -> io::Result<StopRequests> {
        Ok(StopRequests {
            first_request: None,
            has_lost_parent: false,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            stdin: with_stdin.then(end_of_stdin),
        })
    }

    /// Waits for the first request to stop, and returns its source for the log.
    pub(crate) async fn requested(&mut self) -> &'static str {
        let stdin = async {
            match self.stdin.as_mut() {
                // If the thread is gone, standard input has ended too.
                Some(end) => {
                    let _ = end.await;
                }
                None => pending().await,
            }
        };
        let why = tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            () = stdin => STDIN_ENDED,
        };

        self.has_lost_parent = why == STDIN_ENDED;
        self.first_request = Some(Instant::now());
        why
    }

    /// Waits for another signal, and returns its name. A signal right after the first request is
    /// ignored as a duplicate, since one signal is often sent to both the process and its group.
    pub(crate) async fn next_signal(&mut self) -> &'static str {
        loop {
            let why = tokio::select! {
                _ = self.interrupt.recv() => "SIGINT",
                _ = self.terminate.recv() => "SIGTERM",
            };
            if self.first_request.is_none_or(|first| first.elapsed() >= SAME_REQUEST) {
                return why;
            }
        }
    }
}

/// Waits for the end of standard input, on its own thread, because the read cannot be cancelled.
fn end_of_stdin() -> tokio::sync::oneshot::Receiver<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        // The input is ignored, and an error counts as the end.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        let _ = sender.send(());
    });
    receiver
}
