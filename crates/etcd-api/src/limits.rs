//! Backpressure: limits on open requests, unread responses and keep-alive streams.
//!
//! Each request or response is counted by a guard, so it is released however the call ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::Extensions;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits on open requests and unread responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum number of open requests.
    pub requests: u64,
    /// The maximum total size of open requests, in bytes. A request may exceed it if it is the only
    /// one.
    pub bytes: u64,
    /// Requests up to this size, in bytes, are exempt from `bytes`.
    pub small_bytes: u64,
    /// How long a client may take to send a whole request.
    pub send_timeout: Duration,
    /// A connection's requests are rejected while it has this many bytes of unread responses.
    pub unread_bytes: u64,
    /// If all connections together have this many bytes of unread responses, requests are rejected
    /// on every connection that has any.
    pub all_unread_bytes: u64,
}

/// Counts the open requests of one node.
#[derive(Debug, Default)]
pub struct OpenRequests {
    requests: AtomicU64,
    bytes: AtomicU64,
    unread: AtomicU64,
    rejected: AtomicU64,
}

/// The node is at its limits. The client may retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

impl OpenRequests {
    /// The number of open requests.
    pub fn count(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// The bytes received so far for all open requests.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The total size of unread responses, in bytes.
    pub fn unread_bytes(&self) -> u64 {
        self.unread.load(Ordering::Relaxed)
    }

    /// The number of rejected requests.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Checks whether a connection with `unread` bytes outstanding may get another response.
    ///
    /// # Errors
    ///
    /// If the connection is at its limit, or has unread responses while the node is at its limit.
    pub fn admit_response(&self, unread: u64, limits: &RequestLimits) -> Result<(), Overloaded> {
        let is_total_reached = unread > 0 && self.unread_bytes() >= limits.all_unread_bytes;
        self.reject_if(unread >= limits.unread_bytes || is_total_reached)
    }

    /// Like [`OpenRequests::admit_response`], for a response that may be large.
    ///
    /// # Errors
    ///
    /// If the connection or the node is at its limit, even if this connection has nothing unread.
    pub fn admit_large_response(
        &self,
        unread: u64,
        limits: &RequestLimits,
    ) -> Result<(), Overloaded> {
        let is_total_reached = self.unread_bytes() >= limits.all_unread_bytes;
        self.reject_if(unread >= limits.unread_bytes || is_total_reached)
    }

    fn reject_if(&self, is_over_limit: bool) -> Result<(), Overloaded> {
        if is_over_limit { Err(self.reject()) } else { Ok(()) }
    }

    /// Counts a rejection.
    fn reject(&self) -> Overloaded {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        Overloaded
    }
}

/// Counts one open request and its bytes until dropped.
#[derive(Debug)]
pub struct RequestPermit {
    open: Arc<OpenRequests>,
    limits: RequestLimits,
    bytes: AtomicU64,
}

impl RequestPermit {
    /// Admits a request whose headers have arrived.
    ///
    /// # Errors
    ///
    /// If too many requests are open.
    pub fn acquire(
        open: &Arc<OpenRequests>,
        limits: RequestLimits,
    ) -> Result<Arc<RequestPermit>, Overloaded> {
        let before = open.requests.fetch_add(1, Ordering::Relaxed);
        // On rejection, dropping the permit undoes the increment.
        let permit = RequestPermit { open: Arc::clone(open), limits, bytes: AtomicU64::new(0) };
        if before >= limits.requests {
            return Err(open.reject());
        }
        Ok(Arc::new(permit))
    }

    /// How long the client may take to send the whole request.
    pub fn send_timeout(&self) -> Duration {
        self.limits.send_timeout
    }

    /// Adds newly received bytes to the request.
    ///
    /// # Errors
    ///
    /// If the open requests exceed the byte limit, unless this one is small or the only one.
    pub fn add_bytes(&self, bytes: u64) -> Result<(), Overloaded> {
        let before = self.open.bytes.fetch_add(bytes, Ordering::Relaxed);
        let own = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let of_others = before.saturating_sub(own);
        let is_small = own + bytes <= self.limits.small_bytes;
        if !is_small && of_others > 0 && before.saturating_add(bytes) > self.limits.bytes {
            return Err(self.open.reject());
        }
        Ok(())
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.open.requests.fetch_sub(1, Ordering::Relaxed);
        self.open.bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
    }
}

/// The response bytes that one connection's client has not read yet. Every request carries its
/// connection's counter in its extensions.
#[derive(Debug, Default)]
pub struct UnreadBytes(AtomicU64);

impl UnreadBytes {
    /// The counter of the request's connection, or a new one if there is none.
    pub fn of(extensions: &Extensions) -> Arc<UnreadBytes> {
        extensions.get::<Arc<UnreadBytes>>().cloned().unwrap_or_default()
    }

    /// The current number of bytes.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The maximum number of keep-alive streams per connection. Some clients open one per lease, others
/// share a single one. An idle stream takes 20 kB.
const MAX_RENEWAL_STREAMS: usize = 5000;

/// Limits a connection's keep-alive streams. Every request carries this in its extensions.
#[derive(Clone, Debug)]
pub struct RenewalStreams(Arc<Semaphore>);

impl RenewalStreams {
    /// The limiter of the request's connection, or a new one if there is none.
    pub fn of(extensions: &Extensions) -> RenewalStreams {
        extensions.get::<RenewalStreams>().cloned().unwrap_or_default()
    }

    /// Admits one more stream, which counts until the permit is dropped.
    ///
    /// # Errors
    ///
    /// If the connection has too many.
    pub fn admit(self) -> Result<OwnedSemaphorePermit, Overloaded> {
        self.0.try_acquire_owned().map_err(|_| Overloaded)
    }
}

impl Default for RenewalStreams {
    fn default() -> RenewalStreams {
        RenewalStreams(Arc::new(Semaphore::new(MAX_RENEWAL_STREAMS)))
    }
}

/// Counts a response as unread until dropped, when the client has read it or disconnected.
#[derive(Debug)]
pub struct UnreadResponse {
    open: Arc<OpenRequests>,
    unread: Arc<UnreadBytes>,
    bytes: u64,
}

impl UnreadResponse {
    /// Counts a response of this size.
    pub fn new(open: &Arc<OpenRequests>, unread: &Arc<UnreadBytes>, bytes: u64) -> UnreadResponse {
        open.unread.fetch_add(bytes, Ordering::Relaxed);
        unread.0.fetch_add(bytes, Ordering::Relaxed);
        UnreadResponse { open: Arc::clone(open), unread: Arc::clone(unread), bytes }
    }
}

impl Drop for UnreadResponse {
    fn drop(&mut self) {
        self.open.unread.fetch_sub(self.bytes, Ordering::Relaxed);
        self.unread.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(requests: u64, bytes: u64) -> RequestLimits {
        RequestLimits {
            requests,
            bytes,
            small_bytes: 5,
            send_timeout: Duration::from_secs(1),
            unread_bytes: 10,
            all_unread_bytes: 15,
        }
    }

    #[test]
    fn clients_that_do_not_read_are_rejected() {
        let (open, limits) = (Arc::new(OpenRequests::default()), limits(9, 9));
        let connection = Arc::new(UnreadBytes::default());
        let nine = UnreadResponse::new(&open, &connection, 9);
        assert_eq!(open.admit_response(connection.get(), &limits), Ok(()));
        let one = UnreadResponse::new(&open, &connection, 1);
        assert_eq!(open.admit_response(connection.get(), &limits), Err(Overloaded));
        let other = Arc::new(UnreadBytes::default());
        let five = UnreadResponse::new(&open, &other, 5);
        assert_eq!(open.admit_response(other.get(), &limits), Err(Overloaded), "the total is 15");
        assert_eq!(open.admit_response(0, &limits), Ok(()), "this connection has read all");
        assert_eq!(open.admit_large_response(0, &limits), Err(Overloaded));
        drop(one);
        assert_eq!(open.admit_large_response(other.get(), &limits), Ok(()));
        assert_eq!((open.unread_bytes(), open.rejected()), (14, 3));
        drop((nine, five));
        assert_eq!((open.unread_bytes(), connection.get(), other.get()), (0, 0, 0));
    }

    #[test]
    fn too_many_requests_are_rejected() {
        let open = Arc::new(OpenRequests::default());
        let first = RequestPermit::acquire(&open, limits(2, 100)).expect("admit the first request");
        let second =
            RequestPermit::acquire(&open, limits(2, 100)).expect("admit the second request");
        assert_eq!(RequestPermit::acquire(&open, limits(2, 100)).err(), Some(Overloaded));
        assert_eq!((open.count(), open.rejected()), (2, 1));
        drop(first);
        let third = RequestPermit::acquire(&open, limits(2, 100))
            .expect("admit a request after one has ended");
        drop((second, third));
        assert_eq!((open.count(), open.bytes()), (0, 0));
    }

    #[test]
    fn too_many_bytes_are_rejected() {
        let open = Arc::new(OpenRequests::default());
        let first = RequestPermit::acquire(&open, limits(9, 100)).expect("admit the request");
        first.add_bytes(90).expect("add bytes below the limit");
        let second =
            RequestPermit::acquire(&open, limits(9, 100)).expect("admit a request of unknown size");
        assert_eq!(second.add_bytes(11), Err(Overloaded));
        drop(second);
        first.add_bytes(10).expect("add bytes up to the limit");
        let third =
            RequestPermit::acquire(&open, limits(9, 100)).expect("admit a request of unknown size");
        assert_eq!(third.add_bytes(5), Ok(()), "it is small");
        assert_eq!(third.add_bytes(1), Err(Overloaded), "it is no longer small");
        drop((first, third));
        assert_eq!((open.count(), open.bytes(), open.rejected()), (0, 0, 2));
    }

    #[test]
    fn a_request_above_the_limit_is_admitted_alone() {
        let open = Arc::new(OpenRequests::default());
        let large = RequestPermit::acquire(&open, limits(9, 100)).expect("admit the first request");
        large.add_bytes(60).expect("add bytes below the limit");
        large.add_bytes(60).expect("a lone request may exceed the limit");
        let other =
            RequestPermit::acquire(&open, limits(9, 100)).expect("admit a request of unknown size");
        assert_eq!(other.add_bytes(6), Err(Overloaded));
        drop(large);
        other.add_bytes(6).expect("a lone request may exceed the limit");
    }
}
