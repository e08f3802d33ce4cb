//! Shares a thread fairly between client IP addresses. It is used for work that unauthenticated
//! clients can trigger.
//!
//! A tokio runtime is fair to tasks, not to clients. An address with 10,000 tasks would get 10,000
//! times as much time as an address with one task. Here each address has a queue, and only the
//! tasks at the front of each queue compete for the thread.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use balsa_panics::lock;
use tokio::sync::Semaphore;

/// A fair scheduler with one queue per IP address. All Unix sockets share the address `None`.
#[derive(Debug)]
pub struct Turns {
    queues: Mutex<BTreeMap<Option<IpAddr>, Weak<Semaphore>>>,
    tasks: usize,
}

impl Turns {
    /// Creates a scheduler in which up to `tasks` tasks per address compete for the thread.
    ///
    /// A task that reaches the front of its queue first yields to all other ready tasks. With
    /// `tasks` set to 1, an address therefore gets only one poll per round of the scheduler. Use a
    /// higher value for cheap work, or throughput will be low on a busy thread.
    pub fn new(tasks: usize) -> Turns {
        Turns { queues: Mutex::default(), tasks }
    }

    /// Runs `work` to completion. Before each poll of `work`, the task waits in the queue for
    /// `address`. The task leaves the queue while `work` is pending, so it does not block other
    /// tasks from that address.
    pub async fn run<F: Future>(&self, address: Option<IpAddr>, work: F) -> F::Output {
        let queue = self.queue(address);
        let mut work = pin!(work);
        loop {
            let turn = queue.acquire().await.expect("a queue is never closed");
            tokio::task::yield_now().await;
            let polled = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await;
            drop(turn);

            match polled {
                Poll::Ready(output) => return output,
                Poll::Pending => until_woken().await,
            }
        }
    }

    fn queue(&self, address: Option<IpAddr>) -> Arc<Semaphore> {
        let mut queues = lock(&self.queues);
        queues.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::new(Semaphore::new(self.tasks));
            queues.insert(address, Arc::downgrade(&queue));
            queue
        })
    }
}

/// Returns `Pending` once without waking the task, and completes on the next poll.
async fn until_woken() {
    let mut has_waited = false;
    poll_fn(
        |_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn another_address_overtakes_a_flood_and_work_that_waits() {
        let turns = Arc::new(Turns::new(1));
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

    #[tokio::test]
    async fn the_tasks_that_may_compete_do_not_wait_for_each_other() {
        let turns = Turns::new(3);
        let context = &mut Context::from_waker(Waker::noop());
        let mut tasks: Vec<_> = (0..4).map(|_| Box::pin(turns.run(None, async {}))).collect();
        let mut poll_all = || {
            tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
            tasks.len()
        };
        assert_eq!([poll_all(), poll_all(), poll_all()], [4, 1, 0]);
    }
}
