//! Shares a thread between addresses, for work that anybody can cause.
//!
//! A runtime is fair to tasks, so an address with 10,000 tasks would get 10,000 turns for each one
//! of another address. Here the tasks of an address queue up behind each other instead, and only the
//! first of them competes for the thread.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use balsa_panics::lock;

type Queue = tokio::sync::Mutex<()>;

/// The queue of each address that has work. `None` stands for Unix sockets.
#[derive(Debug, Default)]
pub struct Turns(Mutex<BTreeMap<Option<IpAddr>, Weak<Queue>>>);

impl Turns {
    /// Completes `work`, which takes a turn of its address for each poll. It holds none while it
    /// waits.
    pub async fn run<F: Future>(&self, address: Option<IpAddr>, work: F) -> F::Output {
        let queue = self.queue(address);
        let mut work = pin!(work);
        loop {
            let turn = queue.lock().await;
            tokio::task::yield_now().await;
            let polled = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await;
            drop(turn);

            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => until_woken().await,
            }
        }
    }

    fn queue(&self, address: Option<IpAddr>) -> Arc<Queue> {
        let mut queues = lock(&self.0);
        queues.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(address, Arc::downgrade(&queue));
            queue
        })
    }
}

/// Returns when the task is polled again.
async fn until_woken() {
    let mut has_waited = false;
    poll_fn(
        |_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn another_address_overtakes_a_flood_and_work_that_waits() {
        let turns = Arc::new(Turns::default());
        let (done, mut order) = mpsc::unbounded_channel();
        let spawn = |host: u8, waits: bool| {
            let turns = Arc::clone(&turns);
            let done = done.clone();
            let work = async move {
                if waits {
                    std::future::pending::<()>().await;
                }
                let _ = done.send(host);
            };
            tokio::spawn(async move { turns.run(Some([10, 0, 0, host].into()), work).await });
        };

        (0..1000).for_each(|_| spawn(1, false));
        spawn(2, true);
        spawn(2, false);

        let mut overtaken_by = 0;
        while order.recv().await == Some(1) {
            overtaken_by += 1;
        }
        assert!(overtaken_by < 100, "{overtaken_by}");
    }
}
