//! A queue between the threads that log and an output that may block.
//!
//! A write to a pipe blocks while its reader does not read, for example while a container runtime
//! hangs. A write to a file blocks while its disk is busy. The thread that runs Raft logs too, so
//! without a queue, a blocked output would freeze the member.
//!
//! ```text
//!   any thread ─▶ up to 1 MiB of lines ─▶ balsa-output ─▶ the output
//!                 further ones are lost    reports how many, once the output takes lines again
//! ```

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;

use balsa_panics::{lock, recover};
use tracing::Level;

/// The capacity of the queue in bytes, not counting the batch that is being written.
///
/// Lines at the error level may fill the queue to twice this size. That way, a flood of other lines
/// cannot crowd out the error that explains why the process exits.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// A formatted line, and its level.
pub(crate) type Line = (Level, String);

/// The queue of lines for one output. A thread writes them, and runs until the process exits.
pub(crate) struct LineQueue {
    state: Mutex<QueueState>,
    /// Notified when there is work for the thread, and when it has finished a batch.
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    lines: Vec<Line>,
    bytes: usize,
    /// How many lines were ever queued, and how many of them the thread has processed.
    queued: u64,
    finished: u64,
    /// How many lines were dropped or could not be written.
    lost: u64,
}

impl LineQueue {
    /// Starts the thread that writes the lines. The thread passes each batch to `write`, which
    /// returns how many lines it failed to write. `describe_loss` formats the message that reports
    /// how many lines were lost.
    pub(crate) fn start(
        write: impl FnMut(&[Line]) -> usize + Send + 'static,
        describe_loss: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<Arc<LineQueue>> {
        let queue = Arc::new(LineQueue { state: Mutex::default(), changed: Condvar::new() });
        let consumer = Arc::clone(&queue);
        let thread = std::thread::Builder::new().name("balsa-output".to_owned());
        thread.spawn(move || consumer.run(write, describe_loss))?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full. Never waits for the output.
    pub(crate) fn push(&self, level: Level, line: &str) {
        let limit = if level == Level::ERROR { 2 * MAX_QUEUED_BYTES } else { MAX_QUEUED_BYTES };
        let mut state = self.lock();

        if state.bytes >= limit {
            state.lost += 1;
            return;
        }

        state.lines.push((level, line.to_owned()));
        state.bytes += line.len();
        state.queued += 1;

        if state.lines.len() == 1 {
            self.changed.notify_all();
        }
    }

    /// Waits until the lines that are queued now have been written, or until the deadline.
    pub(crate) fn flush(&self, deadline: Instant) {
        let state = self.lock();
        let queued = state.queued;
        let timeout = deadline.saturating_duration_since(Instant::now());
        drop(self.changed.wait_timeout_while(state, timeout, |state| state.finished < queued));
    }

    /// How many lines were lost, because the queue was full or a write failed.
    pub(crate) fn lost_lines(&self) -> u64 {
        self.lock().lost
    }

    fn run(&self, mut write: impl FnMut(&[Line]) -> usize, describe_loss: impl Fn(u64) -> String) {
        let mut reported = 0;
        loop {
            // Report lost lines after the batch. Lines are dropped only when the queue is full, so
            // they were logged after those in the batch.
            let (batch, lost) = self.take_batch();

            let failed = write(&batch);

            if lost > reported && write(&[(Level::WARN, describe_loss(lost - reported))]) == 0 {
                reported = lost;
            }

            let mut state = self.lock();
            state.finished += batch.len() as u64;
            state.lost += failed as u64;
            self.changed.notify_all();
        }
    }

    /// Waits for lines. Returns them, and the number of all lines lost so far.
    fn take_batch(&self) -> (Vec<Line>, u64) {
        let state = self.changed.wait_while(self.lock(), |state| state.lines.is_empty());
        let mut state = state.unwrap_or_else(recover);
        state.bytes = 0;
        (std::mem::take(&mut state.lines), state.lost)
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    /// This only catches hangs.
    const TIMEOUT: Duration = Duration::from_secs(120);

    #[test]
    fn a_blocked_output_loses_lines_but_not_the_last_error() {
        let (unblock, blocked) = mpsc::channel::<()>();
        let (sender, written) = mpsc::channel();
        let write = move |lines: &[Line]| {
            for (_, line) in lines {
                sender.send(line.clone()).expect("the test is running");
            }
            blocked.recv().expect_err("nothing is sent");
            0
        };
        let queue = LineQueue::start(write, |lost| format!("{lost} lost")).expect("start a thread");
        queue.push(Level::INFO, "first");
        assert_eq!(written.recv().as_deref(), Ok("first"));

        let half = "x".repeat(MAX_QUEUED_BYTES / 2);
        (0..5).for_each(|_| queue.push(Level::WARN, &half));
        queue.push(Level::ERROR, "panic");
        queue.flush(Instant::now());
        assert_eq!(queue.lost_lines(), 3);

        drop(unblock);
        queue.flush(Instant::now() + TIMEOUT);
        assert_eq!(written.try_iter().collect::<Vec<_>>(), [&half, &half, "panic", "3 lost"]);
    }

    #[test]
    fn failed_writes_are_reported_once_the_output_works_again() {
        let (sender, written) = mpsc::channel();
        let write = move |lines: &[Line]| {
            let fails = |line: &String| line == "fails" || sender.send(line.clone()).is_err();
            lines.iter().filter(|(_, line)| fails(line)).count()
        };
        let queue = LineQueue::start(write, |lost| format!("{lost} lost")).expect("start a thread");

        for line in ["fails", "one", "two"] {
            queue.push(Level::INFO, line);
            queue.flush(Instant::now() + TIMEOUT);
        }
        assert_eq!(written.try_iter().collect::<Vec<_>>(), ["one", "1 lost", "two"]);
    }
}
