//! Simulates exactly-once writes, with the production driver, sessions and reply table.
//!
//! Three nodes replicate a list of unique commands. Their clients retry with short timeouts,
//! while nodes lose power or pause, and links drop or delay frames. Half of the seeds have a reply
//! table of a few records, so that retries expire and keys are rejected. In the others, a write with
//! an idempotency key moves to another node when its own crashes. A client that gives up in doubt
//! resolves its write through any node. A seed fails if:
//!
//! - any replica applies a command twice;
//! - two replicas differ at the same index, in their state or in their reply tables;
//! - a client's reply is not the one that the command produced;
//! - a write that was reported or resolved as not done is applied;
//! - writes do not finish once the faults have ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use balsa_raft_core::{Config, Incarnation, Index, Membership, NodeId, Random, SnapshotMeta, Time};
use balsa_raft_driver::queues::Notice;
use balsa_raft_driver::recovery::Stores;
use balsa_raft_driver::request::{CallId, Completion, RequestBody, RequestError, Response};
use balsa_raft_driver::{Driver, DriverConfig, Worker};
use balsa_raft_machine::{
    Applier, Batch, BoxError, Commands, FORMAT, Outcome, PendingWrite, Row, Session,
    SnapshotWriter, StateMachine,
};
use balsa_raft_net::TransportEvent;
use balsa_raft_storage::SnapshotStore;
use balsa_raft_storage::memory::{MemoryLog, MemoryLogDisk};
use balsa_raft_storage::snapshots::FileSnapshots;
use balsa_raft_storage::testing::{Outage, SimFiles};

use crate::report::catch_panic;

const NODES: usize = 3;
/// The number of concurrent writes on each node.
const CLIENTS: usize = 3;
/// The age at which a key may leave a small table.
const KEY_WINDOW_ENTRIES: u64 = 10;
const TICK: Duration = Duration::from_millis(10);
const CHAOS: Duration = Duration::from_secs(40);
const RECOVERY: Duration = Duration::from_secs(30);

/// The start of the failure for a command that was applied twice.
pub const APPLIED_TWICE: &str = "applied twice";

/// The arguments of `sim exactly-once`.
#[derive(Debug, clap::Args)]
pub struct ExactlyOnceArgs {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
}

impl ExactlyOnceArgs {
    /// Runs the seeds until one fails. Returns whether all have passed.
    ///
    /// # Errors
    ///
    /// If the output cannot be written.
    pub fn run(&self, out: &mut impl Write) -> io::Result<bool> {
        let mut counts = Counts::default();
        for seed in (self.first_seed..).take(self.seeds as usize) {
            if let Err(failure) = catch_panic(|| run(seed, &mut counts)).and_then(|result| result) {
                writeln!(out, "seed {seed} failed: {failure}")?;
                writeln!(out, "  replay it with: sim exactly-once --first-seed {seed} --seeds 1")?;
                return Ok(false);
            }
        }
        writeln!(out, "{} seeds passed: {counts:?}", self.seeds)?;
        Ok(true)
    }
}

/// What has happened in the runs.
#[derive(Debug, Default)]
pub struct Counts {
    /// Writes whose client got the reply of their first application.
    pub applied: u64,
    /// Writes whose client got the reply from the table.
    pub duplicates: u64,
    /// Writes that were too old for another retry.
    pub expired: u64,
    /// Writes in doubt that were resolved as not applied.
    pub cancelled: u64,
    /// Writes whose key found no room in the table.
    pub rejected_keys: u64,
    /// Snapshots received from a leader.
    pub installs: u64,
    /// Power failures.
    pub crashes: u64,
}

/// Runs one seed, and adds to the counts.
///
/// # Errors
///
/// The property that was violated.
pub fn run(seed: u64, counts: &mut Counts) -> Result<(), String> {
    let mut world = World::new(seed, counts)?;
    let calm = Time(0).after(CHAOS);
    let end = Time(0).after(CHAOS + RECOVERY);
    while world.now < calm {
        world.inject_fault()?;
        world.tick(true)?;
    }

    while world.nodes.iter().any(|node| !node.calls.is_empty()) || !world.has_converged() {
        if world.now > end {
            return Err("the cluster does not recover".to_owned());
        }
        world.tick(false)?;
    }

    world.check_replies()
}

/// The state machine. The reply to a command is its rank among the applied ones.
struct Tally {
    data: TallyState,
    /// What survives a power failure.
    disk: Arc<Mutex<TallyState>>,
    applied_twice: Option<u64>,
}

#[derive(Clone, Default, Hash)]
struct TallyState {
    commands: Vec<u64>,
    rows: BTreeMap<u64, Vec<u8>>,
}

impl StateMachine for Tally {
    type Command = u64;
    type Reply = usize;

    fn rows(&self) -> Result<Vec<Row>, BoxError> {
        Ok(self.data.rows.clone().into_iter().collect())
    }

    fn apply_batch(&mut self, batch: Batch<'_, Tally>) -> Result<(), BoxError> {
        let is_synced = batch.last_index().0.is_multiple_of(7);
        let changes = batch.apply(|command| {
            if self.data.commands.contains(&command) {
                self.applied_twice = Some(command);
            }
            self.data.commands.push(command);
            Ok(self.data.commands.len() - 1)
        })?;

        for (key, value) in changes {
            match value {
                Some(value) => self.data.rows.insert(key, value),
                None => self.data.rows.remove(&key),
            };
        }

        if is_synced {
            self.disk.lock().expect("a run has one thread").clone_from(&self.data);
        }
        Ok(())
    }

    fn prepare_snapshot(&self) -> Result<SnapshotWriter, BoxError> {
        let bytes: Vec<u8> = self.data.commands.iter().flat_map(|it| it.to_le_bytes()).collect();
        Ok(Box::new(move |out| Ok(out.write_all(&bytes)?)))
    }

    fn restore_snapshot(&mut self, snapshot: &mut dyn Read) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.data.commands = bytes.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).collect();
        // A power failure before the next sync leaves the new data with the old rows.
        self.disk.lock().expect("a run has one thread").clone_from(&self.data);
        Ok(())
    }
}

struct Node {
    driver: Driver<Applier<Tally>>,
    disks: Disks,
    incarnation: Incarnation,
    session: Session,
    calls: BTreeMap<CallId, Call>,
    paused_until: Time,
    /// The last index at which the replica was checked.
    checked: Index,
}

#[derive(Clone)]
struct Disks {
    log: MemoryLogDisk,
    snapshots: SimFiles,
    state: Arc<Mutex<TallyState>>,
}

struct Call {
    command: u64,
    has_key: bool,
    /// Whether `write` only resolves an abandoned one.
    is_resolution: bool,
    write: PendingWrite,
}

/// The frames from one node to another, in order.
#[derive(Default)]
struct Link {
    frames: VecDeque<TransportEvent>,
    drops_until: Time,
    stalls_until: Time,
}

struct World<'a> {
    now: Time,
    rng: Random,
    nodes: Vec<Node>,
    links: BTreeMap<(usize, usize), Link>,
    has_small_table: bool,
    /// Numbers the commands, the calls and the processes.
    last_id: u64,
    replies: BTreeMap<u64, usize>,
    not_done: BTreeSet<u64>,
    /// The hash of the first replica that was seen at each index.
    hashes: BTreeMap<Index, u64>,
    differs_at: Option<Index>,
    counts: &'a mut Counts,
}

impl World<'_> {
    fn new(seed: u64, counts: &mut Counts) -> Result<World<'_>, String> {
        let mut world = World {
            now: Time(0),
            rng: Random::new(seed),
            nodes: Vec::new(),
            links: BTreeMap::new(),
            has_small_table: seed.is_multiple_of(2),
            last_id: 0,
            replies: BTreeMap::new(),
            not_done: BTreeSet::new(),
            hashes: BTreeMap::new(),
            differs_at: None,
            counts,
        };

        for number in 0..NODES {
            let snapshots = SimFiles::new(world.rng.bits());
            let disks = Disks { log: MemoryLogDisk::new(), snapshots, state: Arc::default() };
            let node = world.start(number, disks)?;
            world.nodes.push(node);
        }

        Ok(world)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn start(&mut self, number: usize, disks: Disks) -> Result<Node, String> {
        let incarnation = Incarnation(self.next_id());
        let mut config = Config::new(id(number), incarnation);
        config.limits.snapshot_entries = self.rng.between(3, 30);
        config.limits.trailing_bytes = 0;

        let table_bytes = if self.has_small_table { self.rng.between(0, 2000) } else { u64::MAX };
        let open = || {
            let bootstrap = SnapshotMeta::bootstrap(Membership::from_voters((0..NODES).map(id)));
            let log = Box::new(MemoryLog::open(&disks.log, bootstrap.clone()));
            let snapshots = Arc::new(FileSnapshots::open(Arc::new(disks.snapshots.clone()))?);
            let data = disks.state.lock().expect("a run has one thread").clone();
            let tally = Tally { data, disk: Arc::clone(&disks.state), applied_twice: None };
            let newest = snapshots.newest().map(|newest| newest.position);
            let stores =
                Stores { log, machine: Applier::open(tally, bootstrap, newest)?, snapshots };
            Ok::<_, BoxError>(Driver::open(&DriverConfig::new(config), stores, self.now)?.0)
        };

        Ok(Node {
            driver: open().map_err(|error| format!("node {number} cannot start: {error}"))?,
            disks,
            incarnation,
            session: Session::new(incarnation.0, table_bytes),
            calls: BTreeMap::new(),
            paused_until: Time(0),
            checked: Index::ZERO,
        })
    }

    fn inject_fault(&mut self) -> Result<(), String> {
        let node = self.rng.below(NODES as u64) as usize;
        let other = self.rng.between(1, 2) as usize;
        let until = self.now.after(Duration::from_millis(self.rng.below(3000)));
        let link = self.links.entry((node, (node + other) % NODES)).or_default();

        match self.rng.below(400) {
            0 => self.crash(node)?,
            1 => self.nodes[node].paused_until = until,
            2..=4 => link.drops_until = until,
            5..=7 => link.stalls_until = until,
            _ => {}
        }
        Ok(())
    }

    /// Cuts a node's power and restarts it.
    fn crash(&mut self, number: usize) -> Result<(), String> {
        self.counts.crashes += 1;
        let mut disks = self.nodes[number].disks.clone();
        disks.log.restart();
        disks.snapshots = disks.snapshots.restart(Outage::PowerLoss);

        // A state in memory loses everything.
        if self.rng.one_in(3) {
            disks.state = Arc::default();
        }

        let new = self.start(number, disks)?;
        let old = std::mem::replace(&mut self.nodes[number], new);
        for peer in (0..NODES).filter(|peer| *peer != number) {
            self.links.remove(&(peer, number));
            let gone = TransportEvent::PeerGone { peer: id(number), incarnation: old.incarnation };
            self.links.entry((number, peer)).or_default().frames.push_back(gone);
        }

        // A key is only remembered for as long as it is in the table.
        for call in old.calls.into_values() {
            if call.has_key && !self.has_small_table {
                let elsewhere = self.rng.below(NODES as u64) as usize;
                let mut call = self.begin(elsewhere, call.command, true);
                call.write.set_in_doubt();
                self.send(elsewhere, call);
            }
        }

        Ok(())
    }

    fn tick(&mut self, has_load: bool) -> Result<(), String> {
        self.now = self.now.after(TICK);
        for (&(_, to), link) in self.links.iter_mut().filter(|it| it.1.stalls_until <= self.now) {
            link.frames.drain(..).for_each(|event| self.nodes[to].driver.deliver(event));
        }

        for number in 0..NODES {
            if self.nodes[number].paused_until > self.now {
                continue;
            }

            if has_load && self.nodes[number].calls.len() < CLIENTS && self.rng.one_in(8) {
                let command = self.next_id();
                let has_key = self.rng.one_in(3);
                let call = self.begin(number, command, has_key);
                self.send(number, call);
            }

            let mut workers = Worker::ALL;
            self.rng.shuffle(&mut workers);
            for worker in workers {
                let result = self.nodes[number].driver.run(worker, self.now);
                result.map_err(|error| format!("node {number} has failed: {error}"))?;
            }

            self.route(number)?;
            self.check_replica(number)?;
        }

        Ok(())
    }

    fn begin(&mut self, number: usize, command: u64, has_key: bool) -> Call {
        let commands = Commands::encode::<Tally>([command]).expect("a number is encodable");
        let key = has_key.then(|| command.to_le_bytes().to_vec());
        let node = &mut self.nodes[number];
        let mut write = node.session.begin(commands, key);
        if self.has_small_table {
            let applied = node.driver.machine().applied_index();
            write.expire_keys_through(Index(applied.0.saturating_sub(KEY_WINDOW_ENTRIES)));
        }
        Call { command, has_key, is_resolution: false, write }
    }

    fn send(&mut self, number: usize, mut call: Call) {
        let id = CallId(self.next_id());
        let deadline = self.now.after(Duration::from_millis(self.rng.between(50, 1500)));
        let node = &mut self.nodes[number];
        let payload = call.write.payload(node.driver.machine().applied_index());
        let body = RequestBody::Write { format: FORMAT, payload };
        node.driver.submit(id, deadline, body).expect("few requests are pending");
        node.calls.insert(id, call);
    }

    fn route(&mut self, number: usize) -> Result<(), String> {
        let node = &mut self.nodes[number];
        let outgoing = node.driver.take_outgoing();
        let incarnation = node.incarnation;

        for (to, frame) in outgoing.frames {
            let link = self.links.entry((number, to.0 as usize - 1)).or_default();
            if link.drops_until > self.now {
                node.driver.deliver(TransportEvent::PeerUnreachable(to))
            } else {
                link.frames.push_back(TransportEvent::Frame {
                    from: id(number),
                    incarnation,
                    frame,
                })
            }
        }

        let is_install = |notice: &&Notice| matches!(notice, Notice::SnapshotInstalled(_));
        self.counts.installs += outgoing.notices.iter().filter(is_install).count() as u64;
        outgoing.responses.into_iter().try_for_each(|response| self.on_response(number, response))
    }

    fn on_response(
        &mut self,
        number: usize,
        response: Response<Outcome<usize>>,
    ) -> Result<(), String> {
        let mut call =
            self.nodes[number].calls.remove(&response.call).expect("the call is pending");

        // Once the faults have ended, every write must get its outcome.
        let may_give_up = self.now < Time(0).after(CHAOS);
        let is_finished = match response.result {
            Ok(Completion::Written {
                reply: Outcome::Applied(replies) | Outcome::Duplicate(replies),
                ..
            }) if replies.is_empty() => {
                self.counts.cancelled += 1;
                self.not_done.insert(call.command);
                true
            }
            Ok(Completion::Written { reply: Outcome::ReplyUnavailable, .. }) if call.has_key => {
                true
            }
            Ok(Completion::Written { reply: Outcome::TooManyKeys, .. }) => {
                self.counts.rejected_keys += 1;
                if !call.write.is_in_doubt() {
                    self.not_done.insert(call.command);
                }
                true
            }
            Ok(Completion::Written { reply: Outcome::Applied(replies), .. }) => {
                self.counts.applied += 1;
                self.replies.insert(call.command, replies[0]);
                true
            }
            Ok(Completion::Written { reply: Outcome::Duplicate(replies), .. }) => {
                self.counts.duplicates += 1;
                self.replies.insert(call.command, replies[0]);
                true
            }
            Ok(Completion::Written { reply: Outcome::Expired, .. }) if call.write.is_in_doubt() => {
                self.counts.expired += 1;
                true
            }
            Err(RequestError::Unknown(_)) => {
                call.write.set_in_doubt();
                if !call.has_key && !call.is_resolution && self.rng.one_in(5) {
                    self.resolve_elsewhere(number, call);
                    return Ok(());
                }
                may_give_up && self.rng.one_in(20)
            }
            Ok(Completion::Written { reply: Outcome::Expired, .. })
            | Err(RequestError::NotDone(_)) => {
                let gives_up = may_give_up && self.rng.one_in(50);
                if gives_up && !call.write.is_in_doubt() {
                    self.not_done.insert(call.command);
                }
                gives_up
            }
            Ok(other) => return Err(format!("unexpected response {other:?}")),
        };

        if is_finished {
            self.nodes[number].session.finish(&call.write)
        } else {
            self.send(number, call)
        }
        Ok(())
    }

    fn resolve_elsewhere(&mut self, number: usize, call: Call) {
        let unresolved = self.nodes[number].session.abandon(&call.write, 1, 0);
        let unresolved = unresolved.expect("the write has no key");

        let elsewhere = self.rng.below(NODES as u64) as usize;
        let write = self.nodes[elsewhere].session.begin_resolution(&unresolved);
        self.send(elsewhere, Call { is_resolution: true, write, ..call });
    }

    fn check_replica(&mut self, number: usize) -> Result<(), String> {
        let node = &mut self.nodes[number];
        let index = node.driver.machine().applied_index();
        let tally = node.driver.machine().state();
        if let Some(command) = tally.applied_twice {
            return Err(format!("{APPLIED_TWICE}: command {command} on node {number}"));
        }

        if std::mem::replace(&mut node.checked, index) != index {
            let mut hasher = DefaultHasher::new();
            tally.data.hash(&mut hasher);
            self.hashes.entry(index).or_insert(hasher.finish());
            // Reported at the end, so that a command that is applied twice is reported as such.
            if self.hashes[&index] != hasher.finish() {
                self.differs_at.get_or_insert(index);
            }
        }

        Ok(())
    }

    fn has_converged(&self) -> bool {
        let last = self.nodes.iter().map(|node| node.driver.status().commit).max();
        self.nodes.iter().all(|node| Some(node.checked) == last)
    }

    fn check_replies(&self) -> Result<(), String> {
        if let Some(index) = self.differs_at {
            return Err(format!("replicas differ at index {index}"));
        }
        let commands = &self.nodes[0].driver.machine().state().data.commands;
        if let Some(command) = commands.iter().find(|command| self.not_done.contains(command)) {
            return Err(format!("command {command} was reported as not done, but is applied"));
        }
        match self.replies.iter().find(|(command, rank)| commands.get(**rank) != Some(command)) {
            Some((command, rank)) => Err(format!("command {command} got the wrong reply {rank}")),
            None => Ok(()),
        }
    }
}

fn id(number: usize) -> NodeId {
    NodeId(number as u64 + 1)
}
