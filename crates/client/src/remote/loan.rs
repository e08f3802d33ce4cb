//! While a program keeps up with a busy watch, the watch's task lends it the stream.
//!
//! Passing each event from one task to another would take a third of the CPU time. The program takes
//! only ordinary events from the stream. It leaves any other response to the task, which takes the
//! stream back then.

use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use balsa_kv_types::Event;
use balsa_panics::lock;
use tokio::sync::Notify;

use super::last_event::LastEvent;
use super::responses;
use crate::grpc::WatchResponses;

/// The place through which a task lends its stream.
#[derive(Debug, Default)]
pub(super) struct Loan {
    lent: Mutex<Option<Lent>>,
    /// Notified when the next response is not for the program.
    pub is_due: Notify,
}

/// A stream, and what the program has read from it.
#[derive(Debug)]
pub(super) struct Lent {
    pub responses: WatchResponses,
    /// The highest revision in the header of a response.
    pub revision: i64,
    pub last_event: LastEvent,
    /// Tells this loan from later ones, which the program must not read before its queue.
    number: u64,
    cluster: u64,
    /// Whether the program has read anything since [`Loan::was_used`].
    is_used: bool,
    program: Waker,
}

impl Loan {
    /// Lends a stream of this cluster.
    pub(super) fn begin(
        &self,
        number: u64,
        responses: WatchResponses,
        cluster: u64,
        last_event: LastEvent,
    ) {
        let program = Waker::noop().clone();
        *lock(&self.lent) = Some(Lent {
            responses,
            revision: 0,
            last_event,
            number,
            cluster,
            is_used: false,
            program,
        });
    }

    /// Whether the program has read anything since the last call.
    pub(super) fn was_used(&self) -> bool {
        lock(&self.lent).as_mut().is_some_and(|lent| std::mem::take(&mut lent.is_used))
    }

    /// Takes the stream back, and sends the program back to its queue.
    pub(super) fn end(&self) -> Option<Lent> {
        lock(&self.lent).take().inspect(|lent| lent.program.wake_by_ref())
    }

    /// The next events; `None` if the program has to wait for the task instead.
    pub(super) fn poll_events(
        &self,
        number: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<Vec<Event>>> {
        let mut lent = lock(&self.lent);
        let Some(lent) = lent.as_mut().filter(|lent| lent.number == number) else {
            return Poll::Ready(None);
        };

        let Poll::Ready(response) = lent.responses.poll_events(context, lent.cluster) else {
            lent.program.clone_from(context.waker());
            return Poll::Pending;
        };
        let Some(response) = response else {
            self.is_due.notify_one();
            return Poll::Ready(None);
        };

        lent.is_used = true;
        lent.revision = lent.revision.max(responses::revision(response.header).0);
        Poll::Ready(Some(lent.last_event.convert(response.events)))
    }
}
