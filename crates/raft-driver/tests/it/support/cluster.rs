//! A cluster of drivers in one thread, with simulated time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use balsa_raft_core::{
    Config, Incarnation, Limits, Membership, NodeId, RoleName, SnapshotMeta, Time,
};
use balsa_raft_driver::queues::Notice;
use balsa_raft_driver::request::{CallId, Completion, RequestBody, RequestError, Response};
use balsa_raft_driver::{Driver, DriverConfig, FatalError, Worker};
use balsa_raft_net::{Frame, TransportEvent};
use balsa_testkit::Random;
use balsa_testkit::journal::{self, Journal, Reply};

use super::disks::Disks;

/// The network latency.
const DELAY: Duration = Duration::from_millis(1);

/// The limit on concurrent requests per node.
pub(crate) const ADMITTED_REQUESTS: u64 = 20;

pub(crate) struct Cluster {
    pub now: Time,
    pub nodes: BTreeMap<NodeId, Node>,
    /// Links that drop all frames, as (from, to).
    pub cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Workers that are not run, as if their disks hung.
    pub hanging_workers: BTreeSet<(NodeId, Worker)>,
    /// Nodes whose errors do not fail the test.
    pub may_fail: BTreeSet<NodeId>,
    /// The responses, keyed by the node that received the request and the call id.
    pub responses: BTreeMap<(NodeId, CallId), Result<Completion<Reply>, RequestError>>,
    frames: VecDeque<InFlight>,
    random: Random,
    bootstrap: SnapshotMeta,
    limits: Limits,
    calls: u64,
}

pub(crate) struct Node {
    pub disks: Disks,
    /// `None` while the node is down.
    pub driver: Option<Driver<Journal>>,
    /// How many snapshots it has installed.
    pub installs: u64,
    incarnation: Incarnation,
}

struct InFlight {
    arrives_at: Time,
    from: NodeId,
    incarnation: Incarnation,
    to: NodeId,
    frame: Frame,
}

impl Cluster {
    /// Starts nodes 1 to `count`. The seed determines the order in which workers run.
    pub(crate) fn new(count: u64, seed: u64, limits: Limits) -> Cluster {
        println!("seed {seed}");
        let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters((1..=count).map(NodeId)));
        let mut cluster = Cluster {
            now: Time(0),
            nodes: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            hanging_workers: BTreeSet::new(),
            may_fail: BTreeSet::new(),
            responses: BTreeMap::new(),
            frames: VecDeque::new(),
            random: Random::new(seed),
            bootstrap,
            limits,
            calls: 0,
        };
        for id in (1..=count).map(NodeId) {
            let disks = Disks::new(seed * 100 + id.0, cluster.bootstrap.clone());
            let incarnation = Incarnation(0);
            let node = Node { disks, driver: None, installs: 0, incarnation };
            cluster.nodes.insert(id, node);
            cluster.start(id);
        }
        cluster
    }

    /// Starts a node that is down.
    pub(crate) fn start(&mut self, id: NodeId) {
        let limits = self.limits.clone();
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.incarnation = Incarnation(node.incarnation.0 + 1);
        let raft = Config { limits, ..Config::new(id, node.incarnation) };
        // A real storage id is a random number in the data directory. Here it is the node id.
        let mut config = DriverConfig { storage_id: Some(id.0), ..DriverConfig::new(raft) };
        config.limits.admitted_requests = ADMITTED_REQUESTS;
        let opened = Driver::open(&config, node.disks.open(), self.now);
        node.driver = Some(opened.expect("start node").0);
        let own = node.incarnation;
        let peers: Vec<(NodeId, Incarnation)> =
            self.nodes.iter().map(|(id, node)| (*id, node.incarnation)).collect();
        for (peer, incarnation) in peers.into_iter().filter(|(peer, _)| *peer != id) {
            let here = TransportEvent::PeerConnected { peer, incarnation, storage_id: peer.0 };
            self.deliver(id, here);
            let there =
                TransportEvent::PeerConnected { peer: id, incarnation: own, storage_id: id.0 };
            self.deliver(peer, there);
        }
    }

    /// Cuts a node's power and notifies its peers that it is gone.
    pub(crate) fn crash(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.driver = None;
        node.disks.restart();
        let incarnation = node.incarnation;
        self.frames.retain(|frame| frame.from != id && frame.to != id);
        let peers: Vec<NodeId> = self.nodes.keys().copied().filter(|peer| *peer != id).collect();
        for peer in peers {
            self.deliver(peer, TransportEvent::PeerGone { peer: id, incarnation });
        }
    }

    /// Delivers all frames that a node has sent, except those on cut links.
    pub(crate) fn deliver_frames_from(&mut self, id: NodeId) {
        let frames = std::mem::take(&mut self.frames);
        let (own, others) = frames.into_iter().partition(|frame| frame.from == id);
        self.frames = others;
        for frame in own {
            self.arrive(frame);
        }
    }

    /// Sends a request to a node. The response will be in [`Cluster::responses`].
    pub(crate) fn ask(&mut self, id: NodeId, body: RequestBody) -> CallId {
        self.calls += 1;
        let call = CallId(self.calls);
        let deadline = self.now.after(Duration::from_secs(5));
        self.driver(id).submit(call, deadline, body).expect("submit request");
        call
    }

    pub(crate) fn write(&mut self, id: NodeId, text: &str) -> CallId {
        self.ask(id, RequestBody::Write { format: 1, payload: journal::command(text) })
    }

    /// Runs until a call completes, and returns its response.
    pub(crate) fn response(
        &mut self,
        id: NodeId,
        call: CallId,
    ) -> Result<Completion<Reply>, RequestError> {
        self.run_until(|cluster| cluster.responses.contains_key(&(id, call)));
        self.responses[&(id, call)].clone()
    }

    /// Runs until all running nodes agree on a leader, and returns it.
    pub(crate) fn leader(&mut self) -> NodeId {
        self.run_until(|cluster| cluster.known_leader().is_some());
        self.known_leader().expect("there is a leader")
    }

    pub(crate) fn driver(&mut self, id: NodeId) -> &mut Driver<Journal> {
        let node = self.nodes.get_mut(&id).expect("the node exists");
        node.driver.as_mut().expect("node is running")
    }

    /// The texts that a node has applied.
    pub(crate) fn texts(&self, id: NodeId) -> Vec<(u64, String)> {
        self.nodes[&id].driver.as_ref().expect("node is running").machine().texts()
    }

    /// Runs until the condition holds, for at most a minute of simulated time.
    pub(crate) fn run_until(&mut self, holds: impl Fn(&Cluster) -> bool) {
        let limit = self.now.after(Duration::from_secs(60));
        while !holds(self) {
            assert!(self.now < limit, "timed out waiting for the condition");
            self.step();
        }
    }

    /// Runs for a duration.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let end = self.now.after(duration);
        self.run_until(|cluster| cluster.now >= end);
    }

    /// Runs a random worker that has work. If there is none, advances the time.
    pub(crate) fn step(&mut self) {
        self.deliver_due();
        let now = self.now;
        let ready: Vec<(NodeId, Worker)> = self
            .nodes
            .iter()
            .flat_map(|(id, node)| node.driver.iter().map(move |driver| (*id, driver)))
            .flat_map(|(id, driver)| Worker::ALL.map(move |worker| (id, worker, driver)))
            .filter(|(id, worker, _)| !self.hanging_workers.contains(&(*id, *worker)))
            .filter(|(_, worker, driver)| driver.has_work(*worker, now))
            .map(|(id, worker, _)| (id, worker))
            .collect();
        if ready.is_empty() {
            self.advance_time();
            return;
        }
        let (id, worker) = ready[self.random.below(ready.len() as u64) as usize];
        self.run_worker(id, worker).expect("run worker");
    }

    /// Runs a worker and passes on its output.
    pub(crate) fn run_worker(&mut self, id: NodeId, worker: Worker) -> Result<(), FatalError> {
        let now = self.now;
        let result = self.driver(id).run(worker, now);
        let outgoing = self.driver(id).take_outgoing();
        let incarnation = self.nodes[&id].incarnation;
        for (to, frame) in outgoing.frames {
            let arrives_at = now.after(DELAY);
            self.frames.push_back(InFlight { arrives_at, from: id, incarnation, to, frame });
        }
        for Response { call, result } in outgoing.responses {
            let before = self.responses.insert((id, call), result);
            assert!(before.is_none(), "{call} got two responses");
        }
        let node = self.nodes.get_mut(&id).expect("the node exists");
        for notice in outgoing.notices {
            match notice {
                Notice::SnapshotInstalled(_) => node.installs += 1,
                Notice::SnapshotFailed(error) if !self.may_fail.contains(&id) => {
                    panic!("{id} failed to take a snapshot: {error}")
                }
                Notice::Failed { what, error } if !self.may_fail.contains(&id) => {
                    panic!("{id} failed to {what}: {error}")
                }
                _ => {}
            }
        }
        result
    }

    fn known_leader(&self) -> Option<NodeId> {
        let running = self.nodes.values().filter_map(|node| node.driver.as_ref());
        let statuses: Vec<_> = running.map(|driver| driver.status()).collect();
        let newest = statuses.iter().max_by_key(|status| status.hard_state.term)?;
        let leads = statuses
            .iter()
            .any(|status| Some(status.id) == newest.leader && status.role == RoleName::Leader);
        let agreed = statuses.iter().all(|status| {
            status.leader == newest.leader && status.hard_state.term == newest.hard_state.term
        });
        newest.leader.filter(|_| leads && agreed)
    }

    fn deliver(&mut self, to: NodeId, event: TransportEvent) {
        if let Some(driver) = self.nodes.get_mut(&to).and_then(|node| node.driver.as_mut()) {
            driver.deliver(event);
        }
    }

    fn deliver_due(&mut self) {
        while self.frames.front().is_some_and(|frame| frame.arrives_at <= self.now) {
            let Some(frame) = self.frames.pop_front() else { return };
            self.arrive(frame);
        }
    }

    fn arrive(&mut self, arrival: InFlight) {
        let InFlight { from, incarnation, to, frame, .. } = arrival;
        if self.cut_links.contains(&(from, to)) {
            self.deliver(from, TransportEvent::PeerUnreachable(to));
        } else {
            self.deliver(to, TransportEvent::Frame { from, incarnation, frame });
        }
    }

    /// Advances the time to the next frame or timer.
    fn advance_time(&mut self) {
        let frame = self.frames.front().map_or(Time::NEVER, |frame| frame.arrives_at);
        let running = self.nodes.values().filter_map(|node| node.driver.as_ref());
        let timer = running.map(Driver::next_wakeup).min().unwrap_or(Time::NEVER);
        let next = frame.min(timer);
        assert!(next > self.now && next < Time::NEVER, "time must advance");
        self.now = next;
    }
}
