//! The link to one peer. It has three connections, called lanes, for different kinds of frames.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use balsa_panics::{Scope, contain, lock};
use balsa_proto::Channel;
use balsa_raft_core::NodeId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::counters::PeerCounters;
use super::lane::{LaneQueue, LaneStatus, LaneTask, PushOutcome};
use super::runtimes::Runtimes;
use super::shared::TransportState;
use crate::address::PeerAddress;
use crate::codec;
use crate::frame::{Frame, Lane};
use crate::handshake::HandshakeResponse;
use crate::members::member_label;
use crate::transport::{Peer, PeerError, TransportEvent};

/// The link to one peer.
pub(crate) struct Link {
    peer: NodeId,
    /// The peer's name in log messages.
    label: String,
    addresses: watch::Sender<Vec<PeerAddress>>,
    /// The id of the peer's data directory, as recorded in the membership.
    recorded_storage_id: Mutex<Option<u64>>,
    /// The three lanes, in the order of [`Lane::ALL`].
    lanes: [LaneHandle; 3],
    /// Ends all tasks of the link.
    stop: CancellationToken,
    tasks: TaskTracker,
    counters: Arc<PeerCounters>,
    /// The peer is no longer a member.
    is_leaving: AtomicBool,
    /// The number of frames sent through the link.
    frames_sent: AtomicU64,
    /// Whether a probe of the peer's process is in progress.
    probing: AtomicBool,
}

/// Controls the task of a lane.
struct LaneHandle {
    queue: Arc<LaneQueue>,
    redial_requests: watch::Sender<()>,
    status: watch::Sender<LaneStatus>,
}

impl Link {
    /// Starts to connect to the peer.
    pub(super) fn open(
        shared: &Arc<TransportState>,
        peer: &Peer,
        stop: CancellationToken,
        tasks: &TaskTracker,
        runtimes: &Runtimes,
    ) -> Arc<Link> {
        let options = &shared.options;
        let lanes = Lane::ALL.map(|_| LaneHandle {
            queue: Arc::new(LaneQueue::new(options.queue_frames, options.queue_bytes)),
            redial_requests: watch::Sender::new(()),
            status: watch::Sender::default(),
        });

        let counters = shared.counters.peer(peer.id);
        let addresses = watch::Sender::new(peer.addresses.clone());
        let own_tasks = TaskTracker::new();
        for (lane, handle) in Lane::ALL.into_iter().zip(&lanes) {
            let task = LaneTask {
                shared: Arc::clone(shared),
                peer: peer.id,
                label: member_label(peer.id, &peer.name),
                addresses: addresses.subscribe(),
                lane,
                queue: Arc::clone(&handle.queue),
                redial_requests: handle.redial_requests.subscribe(),
                stop: stop.clone(),
                counters: Arc::clone(&counters),
                status: handle.status.clone(),
            };
            tasks.spawn_on(own_tasks.track_future(task.run()), runtimes.for_lane(lane));
        }

        Arc::new(Link {
            peer: peer.id,
            label: member_label(peer.id, &peer.name),
            addresses,
            recorded_storage_id: Mutex::new(peer.storage_id),
            lanes,
            stop,
            tasks: own_tasks,
            counters,
            is_leaving: AtomicBool::new(false),
            frames_sent: AtomicU64::new(0),
            probing: AtomicBool::new(false),
        })
    }

    /// Queues a frame for sending. If the frame cannot be queued, it is dropped and the loss is
    /// reported.
    pub(crate) fn send(&self, shared: &TransportState, frame: &Frame) {
        self.frames_sent.fetch_add(1, Ordering::Relaxed);
        let wire = codec::frame_to_wire(frame);
        let bytes = prost::Message::encoded_len(&wire);
        if bytes > shared.options.max_frame_bytes {
            self.counters.frames_too_large.increment();
            tracing::error!(
                peer = self.label,
                bytes,
                limit = shared.options.max_frame_bytes,
                "frame too large, not sent"
            );
            return;
        }

        let lane = &self.lanes[frame.lane() as usize];
        if let PushOutcome::Dropped { first } = lane.queue.push(wire, bytes) {
            self.counters.frames_dropped.increment();
            if first {
                shared.emit(TransportEvent::PeerUnreachable(self.peer));
            }
        }
    }

    /// Checks whether the peer's process still exists. One check runs at a time.
    pub(crate) async fn probe(&self, shared: &TransportState) {
        if self.probing.swap(true, Ordering::AcqRel) {
            return;
        }

        let start = shared.processes.begin_dial();
        let call = shared.call(self.peer);
        let addresses =
            shared.reported_addresses.with_reported(self.peer, &self.addresses.borrow());
        let outcome = tokio::select! {
            () = self.stop.cancelled() => None,
            outcome = contain(Scope::Dial, call.fetch_incarnation(&addresses)) => outcome.ok(),
        };
        self.probing.store(false, Ordering::Release);

        let gone = match outcome {
            Some(Ok(incarnation)) => shared.processes.reached(self.peer, incarnation, start),
            Some(Err(PeerError::ConnectionRefused)) => {
                shared.processes.connection_refused(self.peer, start)
            }
            Some(Err(_)) | None => Vec::new(),
        };
        shared.report_gone(self.peer, gone);
    }

    /// An open connection to the peer, for unary calls; `None` if there is none.
    pub(crate) fn channel(&self, lane: Lane) -> Option<Channel> {
        self.status(lane).open.as_ref().map(|(channel, _)| channel.clone())
    }

    /// The peer's response to the handshake. `None` if there is no open connection.
    pub(crate) fn handshake(&self) -> Option<HandshakeResponse> {
        self.status(Lane::Urgent).open.as_ref().map(|(_, handshake)| *handshake)
    }

    /// Why the last dial of one of the lanes failed; `None` if no lane has a failed dial.
    pub(crate) fn dial_error(&self) -> Option<PeerError> {
        Lane::ALL.into_iter().find_map(|lane| self.status(lane).dial_error.clone())
    }

    fn status(&self, lane: Lane) -> watch::Ref<'_, LaneStatus> {
        self.lanes[lane as usize].status.borrow()
    }

    /// Cuts the backoff short for all lanes that are waiting to reconnect.
    pub(crate) fn redial_now(&self) {
        for lane in &self.lanes {
            lane.redial_requests.send_replace(());
        }
    }

    /// Accepts no more frames. The tasks end when the queues are empty.
    pub(crate) fn close(&self) {
        for lane in &self.lanes {
            lane.queue.close();
        }
        self.redial_now();
    }

    /// Waits until the queues are empty and the tasks have ended. Call [`Link::close`] first, or
    /// the tasks keep running.
    pub(crate) async fn wait_until_drained(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Ends the tasks now.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// The peer's name in log messages.
    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    /// Sets the peer's addresses. If they have changed, the lanes reconnect to the new addresses.
    pub(crate) fn set_addresses(&self, addresses: &[PeerAddress]) {
        if *self.addresses.borrow() != addresses {
            self.addresses.send_replace(addresses.to_vec());
            self.redial_now();
        }
    }

    /// The id of the peer's data directory, as recorded in the membership.
    pub(crate) fn recorded_storage_id(&self) -> Option<u64> {
        *lock(&self.recorded_storage_id)
    }

    /// Sets the recorded id of the peer's data directory.
    pub(crate) fn record_storage_id(&self, storage_id: Option<u64>) {
        *lock(&self.recorded_storage_id) = storage_id;
    }

    /// Sets whether the peer is no longer a member. Returns whether that changed.
    pub(crate) fn set_leaving(&self, is_leaving: bool) -> bool {
        self.is_leaving.swap(is_leaving, Ordering::AcqRel) != is_leaving
    }

    /// Waits until the link to a removed peer can be closed, and then returns `true`. That is the
    /// case once nothing was sent to the peer for a whole
    /// [`GrpcConfig::linger`](super::GrpcConfig::linger). Returns `false` if the peer becomes a
    /// member again.
    pub(crate) async fn wait_until_idle(&self, linger: std::time::Duration) -> bool {
        let mut frames_sent = self.frames_sent.load(Ordering::Relaxed);
        loop {
            tokio::time::sleep(linger).await;
            if !self.is_leaving.load(Ordering::Acquire) {
                return false;
            }
            let now = self.frames_sent.load(Ordering::Relaxed);
            if now == frames_sent {
                return true;
            }
            frames_sent = now;
        }
    }
}
