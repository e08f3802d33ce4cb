//! A part of a state that belongs to one process.

use std::ops::{Deref, DerefMut};

/// A field of a [`Replicated`](crate::Replicated) state that is not replicated, such as a cache or a
/// channel. It needs `#[serde(skip)]`, and must not influence the other fields or the replies.
///
/// Each start, and each snapshot from the leader, replaces the state. A cache then begins again with
/// its default. A value from [`start_with`](crate::Builder::start_with) must be created with
/// [`Transient::inherited`], and copied in [`inherit`](crate::Replicated::inherit):
///
/// ```
/// use std::sync::{OnceLock, mpsc};
/// use balsa_raft::{Replicated, ReplicatedNode, Transient};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
/// struct Sales {
///     amounts: Vec<u64>,
///     /// Readers fill it.
///     #[serde(skip)]
///     total: Transient<OnceLock<u64>>,
///     #[serde(skip)]
///     events: Transient<Option<mpsc::Sender<u64>>>,
/// }
///
/// impl Replicated for Sales {
///     type Command = u64;
///     type Reply = ();
///
///     fn apply(&mut self, amount: u64) {
///         self.amounts.push(amount);
///         self.total.take();
///         if let Some(events) = &*self.events {
///             let _ = events.send(amount);
///         }
///     }
///
///     fn inherit(&mut self, previous: &Sales) {
///         self.events = previous.events.clone();
///     }
/// }
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (sender, events) = mpsc::channel();
/// let sales = Sales { events: Transient::inherited(Some(sender)), ..Sales::default() };
/// let node = ReplicatedNode::builder().in_memory().start_with(|_| Ok(sales)).await?;
/// node.write(5).await?;
/// assert_eq!(events.try_recv(), Ok(5));
/// # Ok(())
/// # }
/// ```
///
/// Such a channel repeats the commands that a restart replays, and misses those that a snapshot
/// covers. To act on every change, use [`wait_for`](crate::ReplicatedNode::wait_for) instead.
#[derive(Clone, Debug, Default)]
pub struct Transient<T> {
    value: T,
    is_inherited: bool,
}

impl<T> Transient<T> {
    /// A value that every later state of this process must keep. The start fails if
    /// [`Replicated::inherit`](crate::Replicated::inherit) does not copy it, unless a NaN makes the
    /// state unequal to itself.
    pub fn inherited(value: T) -> Transient<T> {
        Transient { value, is_inherited: true }
    }
}

/// Ignores the values. An inherited one differs from a default, which is how its loss is noticed.
impl<T> PartialEq for Transient<T> {
    fn eq(&self, other: &Transient<T>) -> bool {
        self.is_inherited == other.is_inherited
    }
}

impl<T> Eq for Transient<T> {}

impl<T> Deref for Transient<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Transient<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}
