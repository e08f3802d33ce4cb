//! A reader-writer lock between one thread that writes and tasks that read.
//!
//! Neither of the usual locks fits. The standard library's lock would block a reader's async
//! runtime while a slow command is applied. Tokio's lock is handed to the next waiting task, so the
//! writer would hang if the caller's runtime never polled that task again.
//!
//! So a reader uses `try_read`, and tries again when the writer has released the lock. A busy
//! writer would always take the lock again before a waiting task has woken up. To avoid starving
//! readers, the writer lets the waiting readers go first, for a limited time.

#![allow(clippy::disallowed_types, reason = "the writer waits only for readers on other threads")]

use std::sync::{Condvar, Mutex, RwLock, TryLockError};
use std::time::Duration;

use balsa_panics::{lock, recover};
use tokio::sync::Notify;

/// How long the writer waits for the readers that it has woken.
const READERS_TURN: Duration = Duration::from_millis(10);

pub(crate) struct StateLock<T> {
    value: RwLock<T>,
    released: Notify,
    queue: Mutex<ReaderQueue>,
    queue_emptied: Condvar,
}

/// Counts the readers that are waiting for the lock. The writer lets them go first, and then resets
/// the count.
#[derive(Default)]
struct ReaderQueue {
    generation: u64,
    readers: usize,
}

impl<T> StateLock<T> {
    pub(crate) fn new(value: T) -> StateLock<T> {
        StateLock {
            value: RwLock::new(value),
            released: Notify::new(),
            queue: Mutex::default(),
            queue_emptied: Condvar::new(),
        }
    }

    /// Reads the value as soon as the writer has released it. Cancel safe.
    pub(crate) async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        let mut _queued = None;
        loop {
            // Subscribe before trying the lock, so that a release in between is not missed.
            let released = self.released.notified();
            match self.value.try_read() {
                Ok(value) => return read(&value),
                Err(TryLockError::Poisoned(value)) => return read(&value.into_inner()),
                Err(TryLockError::WouldBlock) => {}
            }

            _queued = Some(QueuedReader::new(self));
            released.await;
        }
    }

    /// Like [`StateLock::read`], but blocks the thread while the writer holds the lock.
    pub(crate) fn read_blocking<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.value.read().unwrap_or_else(recover))
    }

    /// Changes the value. This blocks. If `write` panics, readers wait until the next write.
    pub(crate) fn write<R>(&self, write: impl FnOnce(&mut T) -> R) -> R {
        self.let_readers_go_first();

        let result = write(&mut self.value.write().unwrap_or_else(recover));
        self.released.notify_waiters();
        result
    }

    fn let_readers_go_first(&self) {
        let queue = lock(&self.queue);
        if queue.readers == 0 {
            return;
        }

        let waited =
            self.queue_emptied.wait_timeout_while(queue, READERS_TURN, |queue| queue.readers > 0);
        let (mut queue, _) = waited.unwrap_or_else(recover);
        // Reset the queue, so that a reader whose task is never polled delays only this write.
        *queue = ReaderQueue { generation: queue.generation + 1, readers: 0 };
    }
}

/// A reader's place in the [`ReaderQueue`].
struct QueuedReader<'a, T> {
    state: &'a StateLock<T>,
    generation: u64,
}

impl<'a, T> QueuedReader<'a, T> {
    fn new(state: &'a StateLock<T>) -> QueuedReader<'a, T> {
        let mut queue = lock(&state.queue);
        queue.readers += 1;
        QueuedReader { state, generation: queue.generation }
    }
}

impl<T> Drop for QueuedReader<'_, T> {
    fn drop(&mut self) {
        let mut queue = lock(&self.state.queue);
        if queue.generation == self.generation {
            queue.readers -= 1;
            if queue.readers == 0 {
                self.state.queue_emptied.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn a_reader_neither_blocks_nor_holds_up_the_writer_for_good() {
        let state = StateLock::new(0);
        let mut context = Context::from_waker(Waker::noop());
        let mut read = pin!(state.read(|value| *value));
        state.write(|_| assert!(read.as_mut().poll(&mut context).is_pending()));
        assert_eq!(lock(&state.queue).readers, 1);

        state.write(|value| *value = 2);
        assert_eq!(lock(&state.queue).readers, 0, "the writer waits for it only once");
        assert_eq!(read.poll(&mut context), Poll::Ready(2));
    }
}
