//! Processes that end, restart, or only seem to have ended.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

use balsa_raft_core::Incarnation;
use balsa_raft_net::{Peer, Transport, TransportEvent};
use balsa_testkit::wait::until_blocking;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::support::{
    STREAMS_BOTH_WAYS, STREAMS_ONE_WAY, TestNode, append, appended, heartbeat, identity, listen,
    pair, test_options,
};

/// The end is reported once, after everything that the process sent.
#[test]
fn the_end_of_a_killed_process_is_reported_after_its_last_message() {
    let (one, two) = pair(&test_options());
    for index in 1..=500 {
        two.send(&one, append(index, 1000));
    }
    until_blocking("the frames to leave", || two.counts_of(&one).frames_sent == 500);
    let peer = two.id();
    let incarnation = two.identity.incarnation;
    two.kill();

    assert_eq!(one.wait_until_gone(peer), incarnation);
    let counts = one.transport.stats().peers[&peer];
    assert_eq!((counts.processes_gone, counts.streams_open), (1, 0));
    let later = one.events_so_far();
    assert!(!later.iter().any(|event| matches!(event, TransportEvent::Frame { .. })), "{later:?}");
}

#[test]
fn a_restarted_peer_is_connected_again_and_the_end_of_its_old_process_is_reported() {
    let (one, two) = pair(&test_options());
    one.send(&two, append(1, 10));
    assert_eq!(appended(&two.wait_for_message()), 1);
    let address = two.address;
    two.kill();
    let listener = until_blocking("the port to be free", || std::net::TcpListener::bind(address));
    let two = TestNode::start(listener, identity(2, 202), test_options());
    two.knows(&[&one]);
    assert_eq!(one.wait_until_gone(two.id()), Incarnation(102));
    until_blocking("the lanes to be open again", || {
        one.counts_of(&two).streams_open == STREAMS_BOTH_WAYS
    });
    one.send(&two, heartbeat(9));
    one.send(&two, append(2, 10));
    let mut received = [two.wait_for_message(), two.wait_for_message()];
    received.sort();
    assert_eq!(received, [append(2, 10), heartbeat(9)]);
}

#[test]
fn a_broken_stream_is_reported_as_an_unreachable_peer() {
    let (one, two) = pair(&test_options());
    let peer = two.id();
    two.kill();
    one.wait_for("a broken stream", |event| {
        (event == TransportEvent::PeerUnreachable(peer)).then_some(())
    });
}

/// A proxy between two nodes. Its connections can be closed while both nodes run.
struct TestProxy {
    address: SocketAddr,
    runtime: Runtime,
    state: Arc<Mutex<ProxyState>>,
}

struct ProxyState {
    target: SocketAddr,
    /// If this is set, it collects a duplicate of each accepted socket. A connection that is cut
    /// then falls silent, but stays open.
    kept_open: Option<Vec<OwnedFd>>,
    open: Vec<JoinHandle<io::Result<()>>>,
}

impl TestProxy {
    fn to(target: SocketAddr, listener: std::net::TcpListener) -> TestProxy {
        let runtime = Runtime::new().expect("build a runtime");
        let address = listener.local_addr().expect("the listener is bound");
        listener.set_nonblocking(true).expect("set the socket option");
        let state = Arc::new(Mutex::new(ProxyState { target, kept_open: None, open: Vec::new() }));
        let shared = Arc::clone(&state);
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("register the listener");
            while let Ok((near, _)) = listener.accept().await {
                let state = &mut *shared.lock().expect("lock is not poisoned");
                if let Some(kept) = &mut state.kept_open {
                    kept.push(near.as_fd().try_clone_to_owned().expect("duplicate the socket"));
                }
                state.open.push(tokio::spawn(relay(near, state.target)));
            }
        });
        TestProxy { address, runtime, state }
    }

    fn set(&self, change: impl FnOnce(&mut ProxyState)) {
        change(&mut self.state.lock().expect("lock is not poisoned"));
    }

    /// Stops relaying on all connections. New ones are possible immediately.
    fn cut(&self) {
        let open = std::mem::take(&mut self.state.lock().expect("lock is not poisoned").open);
        open.iter().for_each(JoinHandle::abort);
        for task in open {
            let _cancelled = self.runtime.block_on(task);
        }
    }

    /// The node as a peer that is reached through this proxy.
    fn peer_behind(&self, node: &TestNode) -> Peer {
        Peer { addresses: vec![self.address.into()], ..node.as_peer() }
    }
}

/// Connects to `target`, and copies all data between this connection and `near`.
async fn relay(mut near: TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut far = TcpStream::connect(target).await?;
    tokio::io::copy_bidirectional(&mut near, &mut far).await.map(drop)
}

/// Both processes run: a new connection reaches the same incarnation, so none has ended.
#[test]
fn closed_connections_are_not_reported_as_the_end_of_a_process() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = TestNode::start(listen(), identity(2, 102), test_options());
    let proxy = TestProxy::to(two.address, listen());
    one.set_peers(vec![proxy.peer_behind(&two)]);
    until_blocking("the lanes to be open", || one.counts_of(&two).streams_open == STREAMS_ONE_WAY);
    for round in 1..=20 {
        proxy.cut();
        let peer = two.id();
        one.wait_for("a broken stream", |event| {
            assert!(!matches!(event, TransportEvent::PeerGone { .. }), "{event:?}");
            (event == TransportEvent::PeerUnreachable(peer)).then_some(())
        });
        until_blocking("the lanes to be open again", || {
            one.counts_of(&two).lanes_opened == STREAMS_ONE_WAY * (1 + round)
                && one.counts_of(&two).streams_open == STREAMS_ONE_WAY
        });
    }
    one.send(&two, heartbeat(3));
    assert_eq!(two.wait_for_message(), heartbeat(3));
    let events = one.events_so_far();
    assert!(
        !events.iter().any(|event| matches!(event, TransportEvent::PeerGone { .. })),
        "{events:?}"
    );
    proxy.runtime.shutdown_background();
}

/// The process was replaced, and the connections to the old one still look open. This happens when
/// a whole machine restarts. A probe detects it.
#[test]
fn a_probe_finds_that_a_process_was_replaced_behind_an_open_connection() {
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = TestNode::start(listen(), identity(2, 102), test_options());
    let proxy = TestProxy::to(two.address, listen());
    proxy.set(|state| state.kept_open = Some(Vec::new()));
    one.set_peers(vec![proxy.peer_behind(&two)]);
    until_blocking("the lanes to be open", || one.counts_of(&two).streams_open == STREAMS_ONE_WAY);
    // Cut first, because a node that is killed in this process may still reset its streams.
    proxy.cut();
    two.kill();
    let two = TestNode::start(listen(), identity(2, 202), test_options());
    proxy.set(|state| state.target = two.address);
    assert_eq!(one.counts_of(&two).streams_open, STREAMS_ONE_WAY, "the lanes still look open");

    one.transport.probe(two.id());
    assert_eq!(one.wait_until_gone(two.id()), Incarnation(102));
    until_blocking("the lanes to lead to the new process", || {
        one.counts_of(&two).streams_open == STREAMS_ONE_WAY
    });
    one.send(&two, heartbeat(4));
    assert_eq!(two.wait_for_message(), heartbeat(4));
    proxy.runtime.shutdown_background();
}

#[test]
fn a_probe_of_a_running_process_changes_nothing() {
    let (one, two) = pair(&test_options());
    one.events_so_far();
    for _ in 0..10 {
        one.transport.probe(two.id());
    }
    one.send(&two, heartbeat(1));
    assert_eq!(two.wait_for_message(), heartbeat(1));
    two.send(&one, heartbeat(2));
    assert_eq!(one.wait_for_message(), heartbeat(2));
    assert_eq!(one.counts_of(&two).streams_open, STREAMS_BOTH_WAYS);
    assert_eq!(one.counts_of(&two).processes_gone, 0);
}

#[test]
fn all_other_nodes_report_the_end_of_a_process() {
    let mut nodes: Vec<_> = (1..=4)
        .map(|node| TestNode::start(listen(), identity(node, 100 + node), test_options()))
        .collect();
    let all: Vec<&TestNode> = nodes.iter().collect();
    for node in &all {
        node.knows(&all);
    }
    let connected =
        |one: &TestNode, two: &TestNode| one.counts_of(two).streams_open == STREAMS_BOTH_WAYS;
    until_blocking("all to be connected", || {
        all.iter().all(|one| all.iter().all(|two| one.id() == two.id() || connected(one, two)))
    });
    let last = nodes.pop().expect("the cluster has four nodes");
    let peer = last.id();
    let incarnation = last.identity.incarnation;
    last.kill();
    for node in &nodes {
        assert_eq!(node.wait_until_gone(peer), incarnation);
    }
}
