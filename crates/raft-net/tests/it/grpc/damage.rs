//! Flipped bits on the connection between two nodes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use balsa_raft_core::Body;
use balsa_raft_net::grpc::GrpcConfig;
use balsa_raft_net::{Frame, FrameBody, Peer, TransportEvent};
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};

use super::support::{STREAMS_ONE_WAY, TestNode, append, appended, identity, listen};

/// The bit to flip in the next data that the proxy reads. The proxy resets it to `None`.
type BitToFlip = Arc<Mutex<Option<usize>>>;

/// The length of an entry's payload. It is short, so that the proxy usually reads the whole message
/// with the entry at once.
const PAYLOAD_BYTES: usize = 100;
/// The approximate length of this message on the connection.
const MESSAGE_BITS: usize = 8 * (PAYLOAD_BYTES + 60);

/// How long to wait for an append before the next one is sent.
const RESEND_INTERVAL: Duration = Duration::from_millis(1);

/// Forwards connections to a node, and flips a bit in the data to it on request.
fn start_corrupting_proxy(listener: TcpListener, target: SocketAddr, bit_to_flip: BitToFlip) {
    thread::spawn(move || {
        // The connections end when the nodes end.
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(target) else { continue };
            for stream in [&client, &server] {
                stream.set_nodelay(true).expect("set the socket option");
            }
            let clones = (server.try_clone(), client.try_clone());
            let (Ok(from_server), Ok(to_client)) = clones else { continue };
            let bit_to_flip = Arc::clone(&bit_to_flip);
            thread::spawn(move || copy_data(client, server, Some(&bit_to_flip)));
            thread::spawn(move || copy_data(from_server, to_client, None));
        }
    });
}

fn copy_data(mut from: TcpStream, mut to: TcpStream, bit_to_flip: Option<&BitToFlip>) {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let bit = bit_to_flip.and_then(|bit| bit.lock().expect("lock is not poisoned").take());
        if let Some(bit) = bit {
            let bit = bit % (8 * length);
            buffer[bit / 8] ^= 1 << (bit % 8);
        }
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    for stream in [from, to] {
        // This fails if it is closed already.
        let _ = stream.shutdown(std::net::Shutdown::Both);
    }
}

fn received_messages(node: &TestNode) -> Vec<Body> {
    let frames = node.events_within(RESEND_INTERVAL).into_iter().filter_map(|event| match event {
        TransportEvent::Frame { frame: Frame { body: FrameBody::Raft(message), .. }, .. } => {
            Some(message.body)
        }
        _ => None,
    });
    frames.collect()
}

/// No flipped bit changes a message that is delivered: the receiver detects the damage, and the
/// lane is opened again.
#[test]
fn a_flipped_bit_is_always_detected() {
    // A flipped bit in an HTTP/2 length is detected by an unacknowledged keepalive ping.
    let quick = GrpcConfig {
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(2),
        keepalive_interval: Duration::from_millis(200),
        keepalive_timeout: Duration::from_millis(200),
        ..GrpcConfig::default()
    };
    let one = TestNode::start(listen(), identity(1, 101), quick.clone());
    let two = TestNode::start(listen(), identity(2, 102), quick);
    let proxy = listen();
    let bit_to_flip = BitToFlip::default();
    let address = proxy.local_addr().expect("get the local address").into();
    start_corrupting_proxy(proxy, two.address, Arc::clone(&bit_to_flip));
    one.set_peers(vec![Peer { addresses: vec![address], ..two.as_peer() }]);
    until_blocking("the lanes to be open", || one.counts_of(&two).streams_open == STREAMS_ONE_WAY);

    let mut index = 1;
    for bit in (0..MESSAGE_BITS).step_by(5) {
        *bit_to_flip.lock().expect("lock is not poisoned") = Some(bit);
        let damaged = index;
        let start = Instant::now();
        let broken_before = one.counts_of(&two).lanes_broken;
        // Sends appends until one arrives after the damaged one, on this lane or the next.
        loop {
            one.send(&two, append(index, PAYLOAD_BYTES));
            index += 1;
            let received = received_messages(&two);
            for body in &received {
                assert_eq!(*body, append(appended(body), PAYLOAD_BYTES), "bit {bit} came through");
            }
            let is_flipped = bit_to_flip.lock().expect("lock is not poisoned").is_none();
            if is_flipped && received.iter().any(|body| appended(body) > damaged) {
                break;
            }
            let broken = one.counts_of(&two).lanes_broken - broken_before;
            assert!(
                start.elapsed() < STEP_TIMEOUT,
                "nothing comes after bit {bit}; {broken} broken"
            );
        }
    }
    let sent = one.counts_of(&two);
    let counts = two.counts_of(&one);
    println!("{} lanes broken, {counts:?}", sent.lanes_broken);
    // Every fifth bit was flipped. A checksum must have detected a quarter of them at least. Others
    // may have damaged HTTP/2 itself.
    assert!(counts.messages_damaged > MESSAGE_BITS as u64 / 20, "{counts:?}");
    assert!(counts.streams_rejected >= counts.messages_damaged, "{counts:?}");
    assert_eq!(counts.processes_gone, 0, "{counts:?}");
}
