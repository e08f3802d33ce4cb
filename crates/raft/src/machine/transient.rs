//! Fields of a state that are local to one process, and are not replicated.

use std::ops::{Deref, DerefMut};

/// A field of a [`Replicated`](crate::Replicated) state that is not replicated, such as a cache or a
/// channel. It needs `#[serde(skip)]`, and must not influence the other fields or the replies.
///
/// The state is replaced at every start, and whenever the leader sends a snapshot. A transient
/// field is then reset to its default, which suits a cache. To keep a value that you pass to
/// [`start_with`](crate::Builder::start_with), create it with [`Transient::inherited`] and copy it
/// in [`inherit`](crate::Replicated::inherit):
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
/// Do not rely on such a channel to deliver each command exactly once. A restart replays the log,
/// which sends commands again, and the commands that the node receives as part of a snapshot are
/// never sent. To react to changes of the state, use [`wait_for`](crate::ReplicatedNode::wait_for)
/// instead.
#[derive(Clone, Debug, Default)]
pub struct Transient<T> {
    value: T,
    is_inherited: bool,
}

impl<T> Transient<T> {
    /// Wraps a value that must be kept when the state is replaced by a snapshot.
    ///
    /// The node fails to start if [`Replicated::inherit`](crate::Replicated::inherit) does not copy
    /// the value. This check does not work if the state contains a NaN, which makes it unequal to
    /// itself.
    pub fn inherited(value: T) -> Transient<T> {
        Transient { value, is_inherited: true }
    }
}

/// Compares only whether each side was created with [`Transient::inherited`], and ignores the
/// contents. If `inherit` fails to copy such a field, the restored state has a default there and is
/// unequal to the original, so the node notices the mistake.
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
