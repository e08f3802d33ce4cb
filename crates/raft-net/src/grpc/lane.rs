//! A lane, one of the connections to a peer: its queue, and the task that dials, performs the
//! handshake, sends frames, and reconnects when the lane breaks.
//!
//! ```text
//!               a dial or a tunnel succeeds
//!   connecting ────────────────────────────▶ serving ──┐ a dial succeeds, while the connection is a
//!        ▲                                    │   ▲    │ tunnel, or older than the peer's addresses
//!        └─────── the connection ends ────────┘   └────┘ or this node's TLS files
//! ```

use std::collections::VecDeque;
use std::future::pending;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use balsa_panics::{Scope, contain, lock};
use balsa_proto::Channel;
use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::{Incarnation, NodeId};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::counters::PeerCounters;
use super::dial::{LaneSession, channel_through};
use super::shared::{OpenStream, TransportState};
use super::tunnel::Route;
use crate::Backoff;
use crate::address::{PeerAddress, need_tls};
use crate::client::no_address;
use crate::frame::Lane;
use crate::handshake::HandshakeResponse;
use crate::tls::Tls;
use crate::transport::{PeerError, TransportEvent, Trust};

/// The maximum number of tunnels that a peer may have on one connection. A peer normally needs at
/// most two. It briefly needs four while it replaces both with new tunnels.
const MAX_TUNNELS: usize = 4;

/// The state of a lane. The lane's task publishes it to the `Link`, which owns all lanes to a peer.
#[derive(Default)]
pub(crate) struct LaneStatus {
    /// The open connection and the peer's handshake response; `None` while the lane is not
    /// connected.
    pub open: Option<(Channel, HandshakeResponse)>,
    /// Why the last dial failed; `None` if it succeeded.
    pub dial_error: Option<PeerError>,
}

/// A connection that the peer has accepted.
struct Connection {
    session: LaneSession,
    stream: OpenStream,
    /// Completes when this connection is outdated, and the lane should dial a new connection to
    /// replace it.
    outdated: Signal,
}

type Signal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The task of a lane.
pub(crate) struct LaneTask {
    /// What all tasks of the transport share.
    pub shared: Arc<TransportState>,
    /// The peer.
    pub peer: NodeId,
    /// The peer's name in log messages.
    pub label: String,
    /// The peer's addresses.
    pub addresses: watch::Receiver<Vec<PeerAddress>>,
    /// Which lane.
    pub lane: Lane,
    /// The frames to send.
    pub queue: Arc<LaneQueue>,
    /// Notified when the task should cut its backoff short and dial again.
    pub redial_requests: watch::Receiver<()>,
    /// Ends the task.
    pub stop: CancellationToken,
    /// The peer's counters.
    pub counters: Arc<PeerCounters>,
    /// Publishes the state of this lane to its link.
    pub status: watch::Sender<LaneStatus>,
}

impl LaneTask {
    /// Runs until it is stopped, or the queue is closed and drained.
    pub(crate) async fn run(self) {
        let stop = self.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.dial_despite_panics() => {}
        }
        // This ends the last connection, since it gets no more frames.
        self.queue.next_connection();
        self.status.send_replace(LaneStatus::default());
    }

    async fn dial_despite_panics(&self) {
        while let Err(panic) = contain(Scope::Dial, self.dial_forever()).await {
            self.end_connection(&panic.to_string());
            sleep(self.shared.options.backoff_max).await;
        }
    }

    async fn dial_forever(&self) {
        let mut redial = self.new_redial();
        loop {
            if self.lane == Lane::Snapshot {
                // The snapshot lane dials only when it has frames to send. Clear the last error,
                // which would otherwise be reported for as long as the lane is idle.
                self.status.send_modify(|status| status.dial_error = None);
                self.queue.wait_until_filled().await;
            }

            let connection = tokio::select! {
                biased;
                dialled = self.keep_dialling(&mut redial) => dialled,
                tunnel = self.keep_requesting_tunnel() => Some(tunnel),
            };
            let Some(mut connection) = connection else { return };

            let since = Instant::now();
            while let Some(replacement) = self.serve(connection).await {
                connection = replacement;
            }
            // A peer that closes the connection immediately must not cause a busy loop.
            if since.elapsed() >= self.shared.options.backoff_max {
                redial.backoff.reset();
            }
        }
    }

    fn new_redial(&self) -> Redial {
        let options = &self.shared.options;
        let seed = self.shared.identity.incarnation.0 ^ self.peer.0 ^ self.lane as u64;
        let backoff = RedialBackoff::new(options.backoff_min, options.backoff_max, seed);
        Redial { backoff, requests: self.redial_requests.clone(), last_request: None }
    }

    /// Dials until the peer accepts. `None` if the queue is closed first.
    async fn keep_dialling(&self, redial: &mut Redial) -> Option<Connection> {
        let mut outage = Outage::default();
        loop {
            self.wait(redial).await;
            if self.queue.is_closed() {
                return None;
            }

            // This attempt satisfies all redial requests so far.
            redial.requests.mark_unchanged();
            let outdated = Box::pin(self.next_change());
            let error = match self.dial().await {
                Ok(session) => return Some(self.register(session, outdated)),
                Err(error) => error,
            };

            let still_connected = self.status.borrow().open.is_some();
            if !still_connected {
                self.drop_queue();
            }
            if self.lane == Lane::Urgent && outage.should_log(&error, Instant::now()) {
                let urls: Vec<_> = self.addresses.borrow().iter().map(PeerAddress::url).collect();
                let peer = &self.label;
                let runs_twice =
                    self.shared.trust.borrow().get(&self.peer) == Some(&Trust::Disputed);
                tracing::warn!(peer, ?urls, %error, still_connected, runs_twice, "peer cannot be reached");
            }
            if let PeerError::Rejected { by_peer, error } = error {
                redial.backoff.slow_down();
                self.shared.report_rejection(self.peer, by_peer, error);
            }
        }
    }

    /// Opens a tunnel as a fallback for dialling.
    ///
    /// The function first waits until a dial has failed or has taken longer than the connect
    /// timeout. It then asks the peer for a tunnel, and retries with backoff. It asks only while
    /// the peer is known to be running as a single process ([`Trust::Only`]).
    async fn keep_requesting_tunnel(&self) -> Connection {
        let mut status = self.status.subscribe();
        let failure = status.wait_for(|status| status.dial_error.is_some());
        let _ = timeout(self.shared.options.connect_timeout, failure).await;

        let options = &self.shared.options;
        let mut backoff = Backoff::new(options.backoff_min, options.backoff_max);
        loop {
            sleep(backoff.next_delay()).await;
            let trust = self.wait_for_trust(|trust| matches!(trust, Some(Trust::Only(_)))).await;
            let Some(Trust::Only(incarnation)) = trust else { continue };
            match self.open_tunnel(incarnation).await {
                Ok(session) => return self.register(session, Box::pin(async {})),
                Err(PeerError::Rejected { by_peer, error }) => {
                    self.shared.report_rejection(self.peer, by_peer, error);
                }
                Err(error) => tracing::debug!(peer = self.label, %error, "tunnel failed"),
            }
        }
    }

    async fn open_tunnel(&self, incarnation: Incarnation) -> Result<LaneSession, PeerError> {
        let call = self.shared.call(self.peer);
        // Try the TLS addresses first, since a peer whose port requires TLS refuses plaintext
        // tunnels.
        let mut addresses = self.addresses.borrow().clone();
        addresses.sort_by_key(|address| !address.is_tls());
        let process = (self.peer, incarnation);

        // The peer's certificate must be valid for one of its addresses, just as for a dial. So try
        // a tunnel for each address in turn.
        let mut channel = Err(no_address());
        for address in &addresses {
            let tunnel = self.shared.tunnels.request(process, self.lane, need_tls(&addresses));
            channel =
                channel_through(address, call.with_timeout(tunnel).await?, call.options).await;
            if channel.is_ok() {
                break;
            }
        }

        let opening =
            call.open_lane_on(channel?, Route::Tunnel, self.lane, &self.queue, &self.counters);
        let session = opening.await?;
        self.shared.processes.tunnelled(self.peer, incarnation);
        Ok(session)
    }

    /// Waits until the [`Trust`] for this peer meets a condition, and returns that trust.
    async fn wait_for_trust(&self, is_met: impl Fn(Option<Trust>) -> bool) -> Option<Trust> {
        let mut trust = self.shared.trust.subscribe();
        let trust = trust.wait_for(|trust| is_met(trust.get(&self.peer).copied())).await;
        trust.expect("the shared state has the sender").get(&self.peer).copied()
    }

    /// Waits until there is reason to believe that the peer is running twice, and that
    /// `incarnation` is not the process that the other members talk to. The connection must then be
    /// closed.
    async fn wait_until_doubted(&self, route: Route, incarnation: Incarnation) {
        let trusted = Trust::Only(incarnation);
        if route == Route::Tunnel {
            self.wait_for_trust(|trust| trust != Some(trusted)).await;
            return;
        }

        // A direct connection is doubted only after a failed dial. While a connection is open, the
        // lane dials only to replace it, for example because the peer's addresses have changed.
        let mut status = self.status.subscribe();
        let _ = status.wait_for(|status| status.dial_error.is_some()).await;
        self.wait_for_trust(|trust| trust.is_some_and(|trust| trust != trusted)).await;
    }

    fn register(&self, session: LaneSession, outdated: Signal) -> Connection {
        self.counters.lanes_opened.increment();
        tracing::info!(
            peer = self.label,
            lane = %self.lane,
            incarnation = %session.handshake.sender.incarnation,
            format_version = session.handshake.format_version,
            route = ?session.route,
            "lane opened"
        );
        Connection { stream: self.shared.opened(&session.handshake.sender), session, outdated }
    }

    /// Backs off before the next dial. A redial request ends the wait early. Such a request is made
    /// when the peer has connected to this node, or when the last stream to or from the peer has
    /// closed. If requests come in quick succession, the minimum backoff still applies.
    async fn wait(&self, redial: &mut Redial) {
        let Redial { backoff, requests, last_request } = redial;
        let delay = backoff.next();
        let options = &self.shared.options;
        if delay.is_zero() {
            return;
        }

        tokio::select! {
            () = sleep(delay) => {}
            _ = requests.changed() => {
                let recent = last_request.is_some_and(|last| last.elapsed() < options.backoff_max);
                *last_request = Some(Instant::now());
                if recent {
                    sleep(delay.min(options.backoff_min)).await;
                }
            }
        }
    }

    async fn dial(&self) -> Result<LaneSession, PeerError> {
        let processes = &self.shared.processes;
        let start = processes.begin_dial();
        let call = self.shared.call(self.peer);
        let addresses =
            self.shared.reported_addresses.with_reported(self.peer, &self.addresses.borrow());

        let result = call.open_lane(&addresses, self.lane, &self.queue, &self.counters).await;
        self.status.send_modify(|status| status.dial_error = result.as_ref().err().cloned());
        match &result {
            Ok(session) => {
                let incarnation = session.handshake.sender.incarnation;
                self.shared
                    .report_gone(self.peer, processes.reached(self.peer, incarnation, start));
            }
            Err(error) => {
                self.counters.dials_failed.increment();
                tracing::debug!(peer = self.label, lane = %self.lane, %error, "dial failed");
                if *error == PeerError::ConnectionRefused {
                    self.shared
                        .report_gone(self.peer, processes.connection_refused(self.peer, start));
                }
            }
        }

        result
    }

    /// The returned future is ready once either node's addresses or this node's TLS files have
    /// changed.
    fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let mut addresses = self.addresses.clone();
        addresses.mark_unchanged();
        let mut own_moves = self.shared.reported_addresses.own_moves();
        let reload = self.shared.options.tls.as_ref().map(Tls::next_reload);
        let reload = async {
            match reload {
                Some(reload) => reload.await,
                None => pending().await,
            }
        };

        async move {
            tokio::select! {
                Ok(()) = addresses.changed() => {}
                Ok(()) = own_moves.changed() => {}
                () = reload => {}
            }
        }
    }

    /// Sends frames until the connection ends or a new connection is ready to replace it. Returns
    /// the new connection, if there is one.
    async fn serve(&self, connection: Connection) -> Option<Connection> {
        let Connection { mut session, stream, outdated } = connection;
        // This fails only if the connection broke. Then the replies end too.
        let _ = session.start.take().map(|start| start.send(self.queue.next_connection()));
        let open = Some((session.channel.clone(), session.handshake));
        self.status.send_modify(|status| status.open = open);

        let doubted = self.wait_until_doubted(session.route, session.handshake.sender.incarnation);
        let replace = async {
            outdated.await;
            self.keep_dialling(&mut self.new_redial()).await
        };

        let why = tokio::select! {
            ended = self.read_replies(&mut session) => {
                ended.err().unwrap_or_else(|| "closed by the peer".to_owned())
            }
            () = stream.wait_until_cut() => {
                "the peer's process has ended or was rejected".to_owned()
            }
            () = doubted => {
                "the peer may be running twice, or its URLs have changed".to_owned()
            }
            Some(replacement) = replace => {
                self.drain(&mut session).await;
                return Some(replacement);
            }
        };
        self.end_connection(&why);
        None
    }

    /// Closes a connection that is being replaced, and waits until the peer has read all frames on
    /// it.
    ///
    /// The peer signals that by ending its replies. New frames wait in the queue in the meantime,
    /// so that they cannot overtake the old ones.
    async fn drain(&self, session: &mut LaneSession) {
        self.queue.next_connection();
        let limit = self.shared.options.drain_timeout;
        if timeout(limit, self.read_replies(session)).await != Ok(Ok(())) {
            self.end_connection("a new connection took over before the peer had read all frames");
        }
    }

    /// Opens the tunnels that the peer asks for, until the replies end.
    async fn read_replies(&self, session: &mut LaneSession) -> Result<(), String> {
        let permits = Arc::new(Semaphore::new(MAX_TUNNELS));
        loop {
            let reply = session.replies.message().await.map_err(|status| {
                if balsa_proto::checksum_error(&status).is_some() {
                    self.counters.messages_damaged.increment();
                }
                status.message().to_owned()
            })?;
            let Some(reply) = reply else { return Ok(()) };
            let Some(wire::lane_reply::Message::OpenTunnel(id)) = reply.message else {
                return Err("the peer has sent an unexpected reply".to_owned());
            };

            let port = lock(&self.shared.port).clone();
            if let (Some(port), Ok(permit)) = (port, Arc::clone(&permits).try_acquire_owned()) {
                port.serve_tunnel(session.channel.clone(), session.route, id, permit);
            }
        }
    }

    fn end_connection(&self, why: &str) {
        self.status.send_modify(|status| status.open = None);
        // The old connection gets no more frames from here on.
        self.queue.next_connection();
        if !self.queue.is_closed() {
            self.counters.lanes_broken.increment();
            tracing::info!(peer = self.label, lane = %self.lane, why, "lane broken");
            self.counters.frames_dropped.add(self.queue.clear());
            self.shared.emit(TransportEvent::PeerUnreachable(self.peer));
        }
    }

    /// Drops the queued frames, which would be stale by the time the peer is reachable again.
    fn drop_queue(&self) {
        let lost = self.queue.clear();
        if lost > 0 {
            self.counters.frames_dropped.add(lost);
            self.shared.emit(TransportEvent::PeerUnreachable(self.peer));
        }
    }
}

/// The state that decides when a lane dials next: its backoff, and the requests to dial early.
struct Redial {
    backoff: RedialBackoff,
    requests: watch::Receiver<()>,
    last_request: Option<Instant>,
}

/// Since when a peer has been unreachable, and when this was last logged.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    logged_at: Option<Instant>,
}

impl Outage {
    /// An outage is logged once it has lasted this long, so that a quick restart of the peer causes
    /// no warning.
    const LOG_AFTER: Duration = Duration::from_secs(2);
    /// Like `LOG_AFTER`, for a rejected handshake that may resolve itself. For example, a new
    /// member may have taken over the address of a removed member, while a lagging node still dials
    /// that address to reach the removed member.
    const LOG_OTHER_MEMBER_AFTER: Duration = Duration::from_secs(30);
    /// How often an outage is logged again while it lasts.
    const LOG_INTERVAL: Duration = Duration::from_secs(60);

    /// Records a failed attempt. Returns whether to log it.
    fn should_log(&mut self, error: &PeerError, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        let log_after = match error {
            PeerError::Rejected { error, .. } if error.may_be_transient() => {
                Outage::LOG_OTHER_MEMBER_AFTER
            }
            _ => Outage::LOG_AFTER,
        };

        let is_due = now.duration_since(since) >= log_after
            && self.logged_at.is_none_or(|at| now.duration_since(at) >= Outage::LOG_INTERVAL);
        if is_due {
            self.logged_at = Some(now);
        }
        is_due
    }
}

/// The delays between dials. The first dial is immediate, and later dials follow a [`Backoff`]. Up
/// to 50% of each delay is subtracted as jitter, so that nodes that lost the same peer do not all
/// reconnect at once.
struct RedialBackoff {
    backoff: Backoff,
    is_first: bool,
    seed: u64,
}

impl RedialBackoff {
    /// Creates the backoff. `seed` determines the jitter, and should differ between nodes, lanes
    /// and incarnations.
    fn new(min: Duration, max: Duration, seed: u64) -> RedialBackoff {
        RedialBackoff { backoff: Backoff::new(min, max), is_first: true, seed }
    }

    /// The delay before the next dial.
    fn next(&mut self) -> Duration {
        if std::mem::take(&mut self.is_first) {
            return Duration::ZERO;
        }
        self.seed = mix(self.seed);
        let thousandths = 500 + (self.seed % 501) as u32;
        self.backoff.next_delay() * thousandths / 1000
    }

    /// Jumps to the maximum delay, for a failure that is not transient.
    fn slow_down(&mut self) {
        self.is_first = false;
        self.backoff.slow_down();
    }

    /// Starts over with no delay.
    fn reset(&mut self) {
        self.is_first = true;
        self.backoff.reset();
    }
}

/// One step of the generator SplitMix64 (Steele, Lea, Flood: Fast splittable
/// pseudorandom number generators, 2014).
fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The queue of a lane: bounded, with one reader at a time.
///
/// Pushing a frame never blocks. If the queue is full, the frame is dropped. The lane's connection
/// takes frames from the queue whenever it can write.
///
/// A broken connection may still poll the queue for a moment after it was replaced. To keep it from
/// taking frames, connections are numbered, and only the newest connection gets any.
pub(crate) struct LaneQueue {
    max_frames: usize,
    max_bytes: usize,
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    frames: VecDeque<(wire::Frame, usize)>,
    bytes: usize,
    connection: u64,
    reader: Option<Waker>,
    overflowing: bool,
    closed: bool,
}

/// What happened to a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    /// It is in the queue.
    Queued,
    /// It was dropped: the queue is full or closed.
    Dropped {
        /// Whether this is the first frame that was dropped since the queue last had space.
        first: bool,
    },
}

impl LaneQueue {
    /// An empty queue. One frame always fits, however large.
    pub(crate) fn new(max_frames: usize, max_bytes: usize) -> LaneQueue {
        LaneQueue { max_frames, max_bytes, state: Mutex::default() }
    }

    /// Queues a frame, or drops it if the queue is full or closed. `bytes` is the frame's size,
    /// which counts towards the queue's limit.
    pub(crate) fn push(&self, frame: wire::Frame, bytes: usize) -> PushOutcome {
        let mut state = self.lock();
        let full = !state.frames.is_empty()
            && (state.frames.len() >= self.max_frames || state.bytes + bytes > self.max_bytes);
        if full || state.closed {
            let first = !state.overflowing;
            state.overflowing = true;
            return PushOutcome::Dropped { first };
        }

        state.overflowing = false;
        state.bytes += bytes;
        state.frames.push_back((frame, bytes));

        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }

        PushOutcome::Queued
    }

    /// Returns the number for a new connection. Earlier connections get no more frames.
    pub(crate) fn next_connection(&self) -> u64 {
        let mut state = self.lock();
        state.connection += 1;
        let reader = state.reader.take();
        let connection = state.connection;
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
        connection
    }

    /// Takes the next frame for a connection. Returns `None` if a newer connection has replaced
    /// that connection, or if the queue is closed and empty.
    pub(crate) fn poll_pop(
        &self,
        connection: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<wire::Frame>> {
        let mut state = self.lock();
        if state.connection != connection {
            return Poll::Ready(None);
        }

        match state.frames.pop_front() {
            Some((frame, bytes)) => {
                state.bytes -= bytes;
                Poll::Ready(Some(frame))
            }
            None if state.closed => Poll::Ready(None),
            None => {
                state.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Waits until something is in the queue, or it is closed.
    async fn wait_until_filled(&self) {
        std::future::poll_fn(|context| {
            let mut state = self.lock();
            if state.closed || !state.frames.is_empty() {
                return Poll::Ready(());
            }
            state.reader = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Drops all frames. Returns their number.
    fn clear(&self) -> usize {
        let mut state = self.lock();
        let dropped = state.frames.len();
        state.frames.clear();
        state.bytes = 0;
        dropped
    }

    /// Accepts no more frames. Those in the queue can still be sent.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Whether the queue accepts no more frames.
    fn is_closed(&self) -> bool {
        self.lock().closed
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handshake::HandshakeError;

    #[test]
    fn an_outage_is_logged_after_a_while_and_then_periodically() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let error = PeerError::ConnectionRefused;
        let mut logs = |seconds| outage.should_log(&error, start + Duration::from_secs(seconds));
        assert!(!logs(0) && !logs(1));
        assert!(logs(2));
        assert!(!logs(3) && !logs(61));
        assert!(logs(62));
        assert!(!logs(63));
    }

    #[test]
    fn another_member_at_the_address_is_logged_later() {
        let mut outage = Outage::default();
        let start = Instant::now();
        let error = HandshakeError::Receiver { expected: 2, found: 3 };
        let other = PeerError::Rejected { by_peer: true, error };
        let mut logs = |seconds| outage.should_log(&other, start + Duration::from_secs(seconds));
        assert!(!logs(0) && !logs(29));
        assert!(logs(30));
    }

    #[test]
    fn the_first_redial_is_immediate_and_later_delays_double() {
        let ms = Duration::from_millis;
        let mut backoff = RedialBackoff::new(ms(20), ms(1000), 1);
        assert_eq!(backoff.next(), Duration::ZERO);
        for longest in [20, 40, 80, 160, 320, 640, 1000, 1000, 1000] {
            let wait = backoff.next();
            assert!(wait >= ms(longest) / 2 && wait <= ms(longest), "{wait:?} of {longest} ms");
        }
        backoff.reset();
        assert_eq!(backoff.next(), Duration::ZERO);
        backoff.slow_down();
        assert!(backoff.next() >= ms(500));
    }

    #[test]
    fn jitter_differs_between_seeds() {
        let waits = |seed| {
            let min = Duration::from_millis(20);
            let max = Duration::from_secs(1);
            let mut backoff = RedialBackoff::new(min, max, seed);
            (0..8).map(|_| backoff.next()).collect::<Vec<_>>()
        };
        assert_eq!(waits(1), waits(1));
        assert_ne!(waits(1), waits(2));
    }

    fn frame(group: u64) -> wire::Frame {
        wire::Frame { group, ..wire::Frame::default() }
    }

    fn pop(queue: &LaneQueue, connection: u64) -> Poll<Option<u64>> {
        let mut context = Context::from_waker(Waker::noop());
        queue.poll_pop(connection, &mut context).map(|frame| frame.map(|frame| frame.group))
    }

    #[test]
    fn frames_leave_in_order() {
        let queue = LaneQueue::new(10, 100);
        let connection = queue.next_connection();
        assert_eq!(pop(&queue, connection), Poll::Pending);
        assert_eq!(queue.push(frame(1), 10), PushOutcome::Queued);
        assert_eq!(queue.push(frame(2), 10), PushOutcome::Queued);
        assert_eq!(pop(&queue, connection), Poll::Ready(Some(1)));
        assert_eq!(pop(&queue, connection), Poll::Ready(Some(2)));
        assert_eq!(pop(&queue, connection), Poll::Pending);
    }

    #[test]
    fn both_limits_hold_and_only_the_first_loss_is_reported() {
        let queue = LaneQueue::new(2, 100);
        let connection = queue.next_connection();
        queue.push(frame(1), 1);
        queue.push(frame(2), 1);
        assert_eq!(queue.push(frame(3), 1), PushOutcome::Dropped { first: true });
        assert_eq!(queue.push(frame(4), 1), PushOutcome::Dropped { first: false });
        assert_eq!(pop(&queue, connection), Poll::Ready(Some(1)));
        assert_eq!(queue.push(frame(5), 1), PushOutcome::Queued);
        assert_eq!(queue.push(frame(6), 1), PushOutcome::Dropped { first: true });

        assert_eq!(queue.clear(), 2);
        assert_eq!(queue.push(frame(7), 1000), PushOutcome::Queued, "one frame always fits");
        assert_eq!(queue.push(frame(8), 1), PushOutcome::Dropped { first: true });
    }

    #[test]
    fn a_replaced_connection_gets_no_frames() {
        let queue = LaneQueue::new(10, 100);
        let old = queue.next_connection();
        queue.push(frame(1), 1);
        let new = queue.next_connection();
        assert_eq!(pop(&queue, old), Poll::Ready(None));
        assert_eq!(pop(&queue, new), Poll::Ready(Some(1)));
    }

    #[test]
    fn a_closed_queue_is_drained_and_accepts_no_frames() {
        let queue = LaneQueue::new(10, 100);
        let connection = queue.next_connection();
        queue.push(frame(1), 1);
        queue.close();
        assert_eq!(queue.push(frame(2), 1), PushOutcome::Dropped { first: true });
        assert_eq!(pop(&queue, connection), Poll::Ready(Some(1)));
        assert_eq!(pop(&queue, connection), Poll::Ready(None));
    }
}
