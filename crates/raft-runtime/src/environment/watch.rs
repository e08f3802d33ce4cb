//! A channel that holds only its latest value, with the methods of [`tokio::sync::watch`].
//!
//! Tokio's channel wakes its receivers in a random order that no seed controls, because it spreads
//! them over eight lists at random. That would make simulations nondeterministic. This channel
//! wakes its receivers in the order in which they began to wait.

use std::ops::Deref;
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

use balsa_panics::recover;
use tokio::sync::Notify;

/// Creates a channel with an initial value, which the receiver treats as already seen.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// The sending half of the channel. Dropping it closes the channel.
#[derive(Debug)]
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    /// Creates a channel without receivers.
    pub fn new(value: T) -> Sender<T> {
        let state = RwLock::new(State { value, version: 0, is_closed: false });
        Sender(Arc::new(Channel { state, changed: Notify::new() }))
    }

    /// Creates a receiver, which treats the current value as already seen.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { shared: Arc::clone(&self.0), seen: self.0.read().version }
    }

    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.0.read())
    }

    /// Replaces the value, and wakes the receivers.
    pub fn send_replace(&self, value: T) {
        self.send_modify(|current| *current = value);
    }

    /// Changes the value in place, and wakes the receivers.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            modify(value);
            true
        });
    }

    /// Like [`Sender::send_modify`], but wakes the receivers only if `modify` returns `true`.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) {
        let mut state = self.0.write();
        if modify(&mut state.value) {
            state.version += 1;
            drop(state);
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.write().is_closed = true;
        self.0.changed.notify_waiters();
    }
}

/// The receiving half of the channel, which reads the value and waits for changes. Its methods are
/// cancel safe.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Channel<T>>,
    /// The version that this receiver has seen.
    seen: u64,
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        Receiver { shared: Arc::clone(&self.shared), seen: self.seen }
    }
}

impl<T> Receiver<T> {
    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    /// Returns the current value, and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let state = self.shared.read();
        self.seen = state.version;
        Ref(state)
    }

    /// Marks the current value as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.read().version;
    }

    /// Waits for a value that this receiver has not seen, and marks it as seen.
    ///
    /// # Errors
    ///
    /// [`Closed`] if the sender is dropped before it sends a new value.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        let seen = self.seen;
        self.wait_for_state(|state| state.version != seen).await.map(drop)
    }

    /// Waits until the value satisfies `is_wanted`, and marks it as seen. The current value is
    /// checked first.
    ///
    /// # Errors
    ///
    /// [`Closed`] if the sender is dropped before the value satisfies `is_wanted`.
    pub async fn wait_for(
        &mut self,
        mut is_wanted: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        self.wait_for_state(|state| is_wanted(&state.value)).await
    }

    async fn wait_for_state(
        &mut self,
        mut is_wanted: impl FnMut(&State<T>) -> bool,
    ) -> Result<Ref<'_, T>, Closed> {
        loop {
            // Register for notifications before checking the value, so that no change is missed.
            let changed = self.shared.changed.notified();
            {
                let state = self.shared.read();
                if is_wanted(&state) {
                    self.seen = state.version;
                    return Ok(Ref(state));
                }
                if state.is_closed {
                    return Err(Closed);
                }
            }
            changed.await;
        }
    }
}

/// A reference to the channel's value. It holds a read lock, so sending blocks until it is dropped.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, State<T>>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

/// The sender was dropped, so the value will not change any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the channel is closed")]
pub struct Closed;

#[derive(Debug)]
struct Channel<T> {
    state: RwLock<State<T>>,
    changed: Notify,
}

#[derive(Debug)]
struct State<T> {
    value: T,
    /// How many times the value has changed.
    version: u64,
    is_closed: bool,
}

impl<T> Channel<T> {
    fn read(&self) -> RwLockReadGuard<'_, State<T>> {
        self.state.read().unwrap_or_else(recover)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State<T>> {
        self.state.write().unwrap_or_else(recover)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn receivers_wake_in_the_order_in_which_they_waited() {
        let sender = Sender::new(false);
        let mut woken = JoinSet::new();
        for number in 0..20 {
            let mut receiver = sender.subscribe();
            woken.spawn(async move { receiver.changed().await.map(|()| number) });
        }
        yield_now().await;

        sender.send_replace(true);
        assert_eq!(woken.join_all().await, (0..20).map(Ok).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn the_last_change_is_seen_once_after_the_sender_is_dropped() {
        let (sender, mut receiver) = channel(1);
        let mut unchanged = receiver.clone();
        sender.send_replace(2);
        unchanged.mark_unchanged();
        sender.send_if_modified(|_| false);
        drop(sender);

        assert_eq!(receiver.changed().await, Ok(()));
        assert_eq!(receiver.changed().await, Err(Closed));
        assert_eq!(unchanged.changed().await, Err(Closed));
        assert_eq!(receiver.wait_for(|value| *value == 2).await.map(|value| *value), Ok(2));
        assert_eq!(receiver.wait_for(|value| *value == 3).await.map(|value| *value), Err(Closed));
    }

    #[tokio::test]
    async fn dropping_the_sender_wakes_a_receiver() {
        let (sender, mut receiver) = channel(());
        let waiting = tokio::spawn(async move { receiver.changed().await });
        yield_now().await;

        drop(sender);
        assert_eq!(waiting.await.unwrap(), Err(Closed));
    }
}
