//! Peers that cannot be dialled, and addresses that change.

use std::collections::BTreeMap;

use balsa_raft_core::Incarnation;
use balsa_raft_net::grpc::GrpcConfig;
use balsa_raft_net::listener::{Encryption, Listener};
use balsa_raft_net::tls::{CertFiles, Tls, TlsConfig};
use balsa_raft_net::{Peer, PeerAddress, PeerError, Transport, TransportEvent, Trust};
use balsa_testkit::ports;
use balsa_testkit::wait::{STEP_TIMEOUT, until_blocking};

use super::support::{TestNode, append, appended, heartbeat, identity, listen, pair, test_options};

#[test]
fn a_dial_replaces_a_tunnel_without_losing_a_frame() {
    let (one, two) = tunnelled_pair();
    assert_eq!(one.transport.dial_error(two.id()), Some(PeerError::ConnectionRefused));

    // More than the windows of the tunnel and of its carrier.
    (1..=200).for_each(|index| one.send(&two, append(index, 100_000)));
    (1..=100).for_each(|index| assert_eq!(appended(&two.wait_for_message()), index));
    one.knows(&[&two]);
    until_blocking("the dials", || one.counts_of(&two).lanes_opened == 4);

    one.send(&two, append(201, 10));
    (101..=201).for_each(|index| assert_eq!(appended(&two.wait_for_message()), index));
    assert_eq!(one.transport.dial_error(two.id()), None);
    assert_eq!(one.counts_of(&two).lanes_broken, 0);
}

#[test]
fn a_tunnel_leads_only_to_the_allowed_process() {
    let (one, two) = tunnelled_pair();
    one.transport.set_trust(BTreeMap::from([(two.id(), Trust::Only(Incarnation(7)))]));
    until_blocking("the tunnels to end", || one.counts_of(&two).lanes_broken == 2);

    wait_for_failed_dials(&one, &two.as_peer());
    assert_eq!(one.counts_of(&two).lanes_opened, 2);
}

#[test]
fn a_member_with_tls_gets_no_tunnel_through_a_plaintext_connection() {
    let (one, two) = start_two();
    let address = format!("https://{}", ports::address()).parse().unwrap();
    one.set_peers(vec![Peer { addresses: vec![address], ..two.as_peer() }]);
    one.wait_until_connected_to(&two);

    wait_for_failed_dials(&one, &two.as_peer());
    assert_eq!(one.counts_of(&two).lanes_opened, 0);
}

#[test]
fn a_plaintext_dial_to_a_port_with_tls_suggests_https() {
    let (tls, _directory) = self_signed_tls();
    let one = TestNode::start(listen(), identity(1, 101), test_options());
    let two = start_with_tls(2, &tls);
    one.set_peers(vec![Peer { addresses: vec![two.address.into()], ..two.as_peer() }]);

    until_blocking("the advice", || {
        let error = one.transport.dial_error(two.id()).map(|error| error.to_string());
        error.is_some_and(|error| error.contains("its URL needs https://"))
    });
}

#[test]
fn a_port_that_requires_tls_serves_no_plaintext_within_a_tunnel() {
    let (tls, _directory) = self_signed_tls();
    let [one, two] = [1, 2].map(|id| start_with_tls(id, &tls));
    two.set_peers(vec![Peer { addresses: vec![https(one.address.port())], ..one.as_peer() }]);
    one.transport.set_trust(BTreeMap::from([(two.id(), Trust::Only(two.identity.incarnation))]));

    let mut peer = at_wrong_address(&two);
    one.set_peers(vec![peer.clone()]);
    one.wait_until_connected_to(&two);
    wait_for_failed_dials(&one, &peer);
    assert_eq!(one.counts_of(&two).lanes_opened, 0);

    peer.addresses.push(https(ports::address().port()));
    one.set_peers(vec![peer]);
    until_blocking("the tunnels with TLS", || one.counts_of(&two).lanes_opened == 2);
}

#[test]
fn a_tunnel_ends_once_the_client_certificate_in_it_is_no_longer_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let [(server, server_pem), (client, client_pem)] = ["server", "client"].map(|name| {
        let [cert_file, key_file] =
            ["pem", "key"].map(|end| directory.path().join(format!("{name}.{end}")));
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(&cert_file, issued.cert.pem()).unwrap();
        std::fs::write(&key_file, issued.signing_key.serialize_pem()).unwrap();
        (CertFiles { cert_file, key_file }, issued.cert.pem())
    });
    let trusted = directory.path().join("trusted.pem");
    std::fs::write(&trusted, format!("{server_pem}{client_pem}")).unwrap();
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    let [one, two] = [(1, Some(client)), (2, None)].map(|(id, client_cert)| {
        let mut config = TlsConfig::mutual(&server.cert_file, &server.key_file, &trusted);
        config.client_cert = client_cert;
        start_with_tls(id, &Tls::load(config).unwrap())
    });
    two.set_peers(vec![Peer { addresses: vec![https(one.address.port())], ..one.as_peer() }]);
    one.transport.set_trust(BTreeMap::from([(two.id(), Trust::Only(two.identity.incarnation))]));
    one.set_peers(vec![Peer { addresses: vec![https(ports::address().port())], ..two.as_peer() }]);
    until_blocking("the tunnels", || one.counts_of(&two).lanes_opened == 2);

    std::fs::write(&trusted, server_pem).unwrap();
    until_blocking("the tunnels to end", || one.counts_of(&two).lanes_broken == 2);
}

#[test]
fn a_refused_dial_does_not_prove_the_end_of_a_process_that_needed_a_tunnel() {
    let (one, two) = tunnelled_pair();
    let peer = two.as_peer();
    two.kill();
    until_blocking("the streams to end", || {
        one.transport.stats().peers[&peer.id].streams_open == 0
    });

    wait_for_failed_dials(&one, &peer);
    let is_gone = |event: &TransportEvent| matches!(event, TransportEvent::PeerGone { .. });
    assert!(!one.events_so_far().iter().any(is_gone));
}

#[test]
fn a_connection_stays_until_the_new_address_works_or_a_second_process_appears() {
    let (one, two) = pair(&test_options());
    one.set_peers(vec![at_wrong_address(&two)]);
    wait_for_failed_dials(&one, &two.as_peer());

    one.send(&two, heartbeat(1));
    assert_eq!(two.wait_for_message(), heartbeat(1));
    assert_eq!(one.transport.dial_error(two.id()), Some(PeerError::ConnectionRefused));

    one.transport.set_trust(BTreeMap::from([(two.id(), Trust::Disputed)]));
    until_blocking("the lanes to end", || one.counts_of(&two).lanes_broken == 2);
}

/// The second node dials the first, which allows a tunnel back.
fn start_two() -> (TestNode, TestNode) {
    let options = GrpcConfig { drain_timeout: STEP_TIMEOUT, ..test_options() };
    let one = TestNode::start(listen(), identity(1, 101), options.clone());
    let two = TestNode::start(listen(), identity(2, 102), options);
    two.knows(&[&one]);
    one.transport.set_trust(BTreeMap::from([(two.id(), Trust::Only(two.identity.incarnation))]));
    (one, two)
}

fn start_with_tls(id: u64, tls: &Tls) -> TestNode {
    let socket = listen();
    let options = GrpcConfig { tls: Some(tls.clone()), ..test_options() };
    let node = TestNode::at(&socket, identity(id, 100 + id), options);
    node.serve(Listener::from(socket).with_tls(Some(tls), Encryption::Required).unwrap(), None);
    node
}

fn https(port: u16) -> PeerAddress {
    format!("https://127.0.0.1:{port}").parse().unwrap()
}

fn tunnelled_pair() -> (TestNode, TestNode) {
    let (one, two) = start_two();
    one.set_peers(vec![at_wrong_address(&two)]);
    until_blocking("the tunnels", || one.counts_of(&two).lanes_opened == 2);
    (one, two)
}

fn at_wrong_address(node: &TestNode) -> Peer {
    Peer { addresses: vec![ports::address().into()], ..node.as_peer() }
}

/// Waits for several rounds of dials, between which the node also tries tunnels.
fn wait_for_failed_dials(node: &TestNode, peer: &Peer) {
    let failed = || node.transport.stats().peers[&peer.id].dials_failed;
    let before = failed();
    until_blocking("dials to fail", || failed() > before + 12);
}

/// The directory holds the files, and must outlive their use.
fn self_signed_tls() -> (Tls, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| directory.path().join(name));
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(&cert, issued.cert.pem()).unwrap();
    std::fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
    // This fails if a feature has already installed the same one.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    (Tls::load(TlsConfig::mutual(&cert, &key, &cert)).unwrap(), directory)
}
