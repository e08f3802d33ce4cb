//! Test nodes that can be killed, and functions that wait for events.

use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use balsa_proto::balsa::raft::v1 as wire;
use balsa_raft_core::{
    Body, Entry, EntryKind, Incarnation, Index, LogId, Message, NodeId, Round, Term,
};
use balsa_raft_net::async_trait::async_trait;
use balsa_raft_net::grpc::{GrpcConfig, GrpcTransport};
use balsa_raft_net::listener::Listener;
use balsa_raft_net::{
    ApplicationService, ChangeOutcome, ChangeRejection, ClusterView, CommittedChange, Frame,
    FrameBody, Identity, JoinRequest, JoinStatus, Lineage, MemberChange, MemberRecord,
    MemberService, Peer, PeerClient, PeerCounts, PeerService, Transport, TransportEvent,
};
use balsa_testkit::panics::NoContainedPanics;
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};
use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};

/// The streams that a node opens to a peer immediately: those of the urgent and the bulk lane. The
/// snapshot lane opens when it is first needed.
pub(crate) const STREAMS_ONE_WAY: u64 = 2;

/// The streams between two nodes that both connect to each other.
pub(crate) const STREAMS_BOTH_WAYS: u64 = 2 * STREAMS_ONE_WAY;

/// The cluster of all nodes, except those that test another cluster.
pub(crate) const CLUSTER: u64 = 0xc1;

/// A node that is only a transport on its own runtime. Killing the runtime closes all sockets at
/// any point, as `kill -9` does.
pub(crate) struct TestNode {
    pub identity: Identity,
    pub address: SocketAddr,
    pub transport: Arc<GrpcTransport>,
    pub members: Arc<TestMembers>,
    runtime: Runtime,
    events: Receiver<TransportEvent>,
    _panics: NoContainedPanics,
}

pub(crate) fn lineage(cluster: u64) -> Lineage {
    Lineage::new("test", cluster)
}

/// The lineage of [`CLUSTER`], for handwritten messages.
pub(crate) fn wire_lineage() -> Option<wire::Lineage> {
    Some(wire::Lineage { application: "test".to_owned(), cluster: CLUSTER, epoch: 0 })
}

pub(crate) fn identity(node: u64, incarnation: u64) -> Identity {
    Identity {
        lineage: lineage(CLUSTER),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        storage_id: 0x5000 + node,
        is_read_replica: false,
    }
}

/// A socket on a port that no other test uses, even after the socket is closed.
pub(crate) fn listen() -> TcpListener {
    TcpListener::bind(ports::address()).expect("bind an allocated port")
}

/// Settings with which a stalled machine breaks no connection, and no test waits for a backoff.
pub(crate) fn test_options() -> GrpcConfig {
    GrpcConfig {
        connect_timeout: STEP_TIMEOUT,
        handshake_timeout: STEP_TIMEOUT,
        keepalive_timeout: STEP_TIMEOUT,
        linger: STEP_TIMEOUT,
        backoff_max: Duration::from_millis(50),
        ..GrpcConfig::default()
    }
}

/// What a test node knows about members. It allows only removals.
#[derive(Default)]
pub(crate) struct TestMembers {
    pub view: Mutex<Option<ClusterView>>,
    pub removed: Mutex<Vec<NodeId>>,
    /// The nodes that must have a record of this one's data directory.
    pub strangers: Mutex<Vec<NodeId>>,
    /// The changes that were requested, with their timeouts.
    pub received: Mutex<Vec<(MemberChange, Duration)>>,
    peers: Mutex<Vec<Peer>>,
}

#[async_trait]
impl MemberService for TestMembers {
    fn view(&self) -> Option<ClusterView> {
        self.view.lock().unwrap().clone()
    }

    fn record(&self, member: NodeId) -> MemberRecord {
        let peers = self.peers.lock().unwrap();
        let storage_id =
            peers.iter().find(|peer| peer.id == member).and_then(|peer| peer.storage_id);
        MemberRecord { storage_id, is_removed: self.removed.lock().unwrap().contains(&member) }
    }

    fn is_newer_than_own_record(&self, node: NodeId) -> bool {
        self.strangers.lock().unwrap().contains(&node)
    }

    async fn join(&self, _: JoinRequest) -> JoinStatus {
        JoinStatus::NotLeader
    }

    async fn change(&self, change: MemberChange, timeout: Duration) -> ChangeOutcome {
        self.received.lock().unwrap().push((change.clone(), timeout));
        match change {
            MemberChange::Remove(member) => Ok(CommittedChange { member, members: Vec::new() }),
            _ => Err(ChangeRejection::Unhealthy.into()),
        }
    }
}

/// The client of a node that is not running.
pub(crate) fn outsider() -> PeerClient {
    PeerClient::new(Arc::new(GrpcTransport::new(test_options())))
}

impl TestNode {
    pub(crate) fn start(
        listener: TcpListener,
        identity: Identity,
        options: GrpcConfig,
    ) -> TestNode {
        let node = TestNode::at(&listener, identity, options);
        node.serve(listener, None);
        node
    }

    /// A node that does not serve yet: connections to the listener wait.
    pub(crate) fn at(listener: &TcpListener, identity: Identity, options: GrpcConfig) -> TestNode {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("build a runtime");
        let (sender, events) = channel();
        let sink = Box::new(move |event| {
            // The test may have ended and dropped the receiver.
            let _ = sender.send(event);
        });
        let transport = Arc::new(GrpcTransport::new(options));
        runtime.block_on(transport.connect(identity, sink));
        let address = listener.local_addr().expect("get the local address");
        TestNode {
            identity,
            address,
            transport,
            members: Arc::default(),
            runtime,
            events,
            _panics: NoContainedPanics::default(),
        }
    }

    pub(crate) fn serve(
        &self,
        listener: impl Into<Listener>,
        application: Option<Arc<dyn ApplicationService>>,
    ) {
        let members = Arc::clone(&self.members);
        let service = PeerService::running(self.identity.handshake(), members, application);
        let _entered = self.runtime.enter();
        self.transport.serve(listener, Arc::new(service)).expect("the listener can be used");
    }

    pub(crate) fn set_peers(&self, peers: Vec<Peer>) {
        self.members.peers.lock().unwrap().clone_from(&peers);
        self.transport.set_peers(peers);
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// This node as a peer of others.
    pub(crate) fn as_peer(&self) -> Peer {
        Peer {
            id: self.id(),
            name: String::new(),
            addresses: vec![self.address.into()],
            storage_id: None,
        }
    }

    /// Sets the peers of this node.
    pub(crate) fn knows(&self, peers: &[&TestNode]) {
        self.set_peers(peers.iter().map(|peer| peer.as_peer()).collect());
    }

    pub(crate) fn send(&self, to: &TestNode, body: Body) {
        self.send_to(to.id(), body);
    }

    pub(crate) fn send_to(&self, to: NodeId, body: Body) {
        let message = Message { from: self.id(), to, term: Term(1), body };
        self.transport.send(to, Frame::new(FrameBody::Raft(message)));
    }

    /// The next event for which `pick` returns something. Other events are skipped.
    pub(crate) fn wait_for<T>(&self, what: &str, pick: impl Fn(TransportEvent) -> Option<T>) -> T {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.events.recv_timeout(left) {
                Ok(event) => {
                    if let Some(found) = pick(event) {
                        return found;
                    }
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    panic!("{} timed out waiting for {what}", self.id())
                }
            }
        }
    }

    /// The next message. Other events are skipped.
    pub(crate) fn wait_for_message(&self) -> Body {
        self.wait_for("a message", |event| match event {
            TransportEvent::Frame {
                frame: Frame { body: FrameBody::Raft(message), .. }, ..
            } => Some(message.body),
            _ => None,
        })
    }

    pub(crate) fn wait_until_connected_to(&self, peer: &TestNode) {
        let expected = TransportEvent::PeerConnected {
            peer: peer.id(),
            incarnation: peer.identity.incarnation,
            storage_id: peer.identity.storage_id,
        };
        self.wait_for("a connection", |event| (event == expected).then_some(()));
    }

    pub(crate) fn wait_until_gone(&self, peer: NodeId) -> Incarnation {
        self.wait_for("the end of a process", |event| match event {
            TransportEvent::PeerGone { peer: gone, incarnation } if gone == peer => {
                Some(incarnation)
            }
            _ => None,
        })
    }

    /// All events so far.
    pub(crate) fn events_so_far(&self) -> Vec<TransportEvent> {
        self.events.try_iter().collect()
    }

    /// All events so far, after waiting up to `time` for the first one.
    pub(crate) fn events_within(&self, time: Duration) -> Vec<TransportEvent> {
        self.events.recv_timeout(time).into_iter().chain(self.events.try_iter()).collect()
    }

    pub(crate) fn counts_of(&self, peer: &TestNode) -> PeerCounts {
        self.transport.stats().peers.get(&peer.id()).copied().unwrap_or_default()
    }

    /// Blocks all threads of the node's runtime, until the result is dropped.
    pub(crate) fn block_runtime(&self) -> Vec<Sender<()>> {
        let block_thread = |_| {
            let (sender, blocked) = channel();
            self.runtime.spawn(async move {
                let (guard, released) = channel();
                sender.send(guard).expect("the test waits for the guard");
                released.recv()
            });
            blocked.recv_timeout(STEP_TIMEOUT).expect("a free thread runs the task")
        };
        (0..self.runtime.metrics().num_workers()).map(block_thread).collect()
    }

    pub(crate) fn kill(self) {
        self.runtime.shutdown_background();
    }

    pub(crate) fn shut_down(self) {
        self.runtime.block_on(self.transport.close());
    }
}

/// Two connected nodes.
pub(crate) fn pair(options: &GrpcConfig) -> (TestNode, TestNode) {
    let one = TestNode::start(listen(), identity(1, 101), options.clone());
    let two = TestNode::start(listen(), identity(2, 102), options.clone());
    connect(&one, &two);
    (one, two)
}

/// Makes two nodes peers, and waits until they are connected in both directions.
pub(crate) fn connect(one: &TestNode, two: &TestNode) {
    one.knows(&[two]);
    two.knows(&[one]);
    until_blocking("the lanes to be open", || {
        one.counts_of(two).streams_open == STREAMS_BOTH_WAYS
            && two.counts_of(one).streams_open == STREAMS_BOTH_WAYS
    });
}

pub(crate) fn heartbeat(round: u64) -> Body {
    Body::Heartbeat { round: Round(round), commit: Index(0), keep_log_from: None }
}

/// An append of one entry, at this index.
pub(crate) fn append(index: u64, payload_bytes: usize) -> Body {
    let entry = Entry {
        term: Term(1),
        index: Index(index),
        kind: EntryKind::COMMAND,
        format: 1,
        payload: Bytes::from(vec![0x61; payload_bytes]),
        request: None,
    };
    Body::Append { prev: LogId::new(1, index - 1), entries: vec![entry], commit: Index(0) }
}

/// The index of an append made by [`append`].
pub(crate) fn appended(body: &Body) -> u64 {
    match body {
        Body::Append { prev, .. } => prev.index.0 + 1,
        other => panic!("not an append: {other}"),
    }
}
