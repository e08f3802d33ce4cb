//! A machine: its disk, the settings of its node, and the supervisor that restarts that node.
//!
//! ```text
//!          operator            when due              error that a retry cannot cure
//!   Off ─────────────▶ Down ─────────────▶ Up ────────────────────────────────────▶ Reported
//!                        ▲                  │
//!                        └──────────────────┘ crash or graceful stop
//! ```

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use balsa_node::NodeStartError;
use balsa_raft_core::{Index, NodeId};
use balsa_raft_driver::OpenError;
use balsa_raft_runtime::{NodeError, ReplacementOutcome, StartError};
use balsa_raft_storage::StorageError;
use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{Failure, Outage, SimFiles, Tampering};
use tokio::time::sleep;

use super::clients::watch_node;
use super::history::HistoryId;
use super::process::{Node, Process};
use super::property;
use super::state::StateDamage;
use super::world::{Milestone, World};

/// How often a supervisor looks at its machine.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// What the operator has configured on a machine. A change takes effect at the next start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub name: String,
    pub url: String,
    /// The URL that the node advertises, if that is not its own.
    pub advertised_url: Option<String>,
    /// Whether the node belongs to the second cluster, which has its own token.
    pub is_second_cluster: bool,
    /// Names and URLs.
    pub initial_members: Vec<(String, String)>,
    pub join_existing: bool,
    pub join: Vec<String>,
    pub instance_id: Option<String>,
    pub is_read_replica: bool,
    pub bootstrap_member: Option<String>,
    /// A backup on the real file system, with which a new cluster begins.
    pub restore_from: Option<PathBuf>,
    /// Names and new URLs.
    pub relocated: Vec<(String, String)>,
    pub force: bool,
    /// The epoch that [`Settings::force`] names.
    pub force_from_epoch: Option<u64>,
    pub has_root_password: bool,
    pub priority: u32,
    pub snapshot_entries: u64,
}

/// A machine. Its id is its number in the trace, and stays when its member is replaced.
pub struct Machine {
    pub id: NodeId,
    pub settings: RefCell<Settings>,
    pub state: RefCell<State>,
    pub standing: Cell<Standing>,
    /// The disk as the running or the next process sees it.
    pub disk: RefCell<SimFiles>,
    /// The longest time that a worker takes at present, in milliseconds.
    pub max_delay_ms: Arc<AtomicU64>,
    /// How long a sync of its log takes at present, in milliseconds.
    pub sync_ms: Arc<AtomicU64>,
    /// The history of its directory, once a node has started with it.
    pub history: Cell<Option<HistoryId>>,
    /// The member that the operator takes it for.
    pub member: Cell<Option<NodeId>>,
    /// Whether its last start had [`Settings::force`], so that the next one would ignore it.
    pub was_forced: Cell<bool>,
    /// Whether its directory is a live copy that its node may reject as corrupt.
    pub may_be_corrupt: Cell<bool>,
    /// Whether a file of its member has [rotted](Machine::rot).
    has_rotted: Cell<bool>,
    /// Whether a call to its disk was [made to fail](Machine::fail_call_at), which may end its node
    /// once.
    has_failing_call: Cell<bool>,
    /// For the viewer.
    pub is_partitioned: Cell<bool>,
    /// The member that was told that it must never run again with this directory.
    dismissed: Cell<Option<NodeId>>,
    /// The instance id that its node had then.
    dismissed_instance: RefCell<Option<String>>,
}

pub enum State {
    /// It waits for the operator.
    Off,
    /// Its supervisor starts the node at this time.
    Down {
        until: Duration,
    },
    Up(Rc<Process>),
    /// The node has ended with a message for the operator.
    Reported(Complaint),
}

/// Why a node needs the operator.
#[derive(Clone, Debug)]
pub struct Complaint {
    pub message: String,
    pub kind: ComplaintKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComplaintKind {
    /// The member must never run again.
    Dismissed,
    NotForced,
    /// The files do not fit together.
    Corrupt,
    Other,
}

/// What the operator knows about a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is set up correctly, but was not seen as a voter yet.
    New,
    /// It was seen as a voter, and the operator has done nothing wrong with it since.
    Confirmed,
    /// A mistake may keep its node from running. No other machine's node may complain.
    Damaged,
}

impl Machine {
    pub fn new(id: NodeId, settings: Settings, disk_seed: u64) -> Machine {
        Machine {
            id,
            settings: RefCell::new(settings),
            state: RefCell::new(State::Off),
            standing: Cell::new(Standing::New),
            disk: RefCell::new(SimFiles::new(disk_seed)),
            max_delay_ms: Arc::default(),
            sync_ms: Arc::default(),
            history: Cell::new(None),
            member: Cell::new(None),
            was_forced: Cell::new(false),
            may_be_corrupt: Cell::new(false),
            has_rotted: Cell::new(false),
            has_failing_call: Cell::new(false),
            is_partitioned: Cell::new(false),
            dismissed: Cell::new(None),
            dismissed_instance: RefCell::new(None),
        }
    }

    pub fn name(&self) -> String {
        self.settings.borrow().name.clone()
    }

    pub fn url(&self) -> String {
        self.settings.borrow().url.clone()
    }

    pub fn is_read_replica(&self) -> bool {
        self.settings.borrow().is_read_replica
    }

    pub fn process(&self) -> Option<Rc<Process>> {
        match &*self.state.borrow() {
            State::Up(process) => Some(Rc::clone(process)),
            _ => None,
        }
    }

    /// Its node, once that has started.
    pub fn node(&self) -> Option<Rc<Node>> {
        self.process()?.node.get().cloned()
    }

    pub fn ready_node(&self) -> Option<Rc<Node>> {
        self.node().filter(|node| node.is_ready.get())
    }

    pub fn complaint(&self) -> Option<Complaint> {
        match &*self.state.borrow() {
            State::Reported(complaint) => Some(complaint.clone()),
            _ => None,
        }
    }

    pub fn is_off(&self) -> bool {
        matches!(*self.state.borrow(), State::Off)
    }

    /// What the machine is doing, for a failure's message.
    pub fn describe(&self) -> String {
        match &*self.state.borrow() {
            State::Off => "is off".to_owned(),
            State::Down { .. } => "is down".to_owned(),
            State::Reported(complaint) => format!("reports: {}", complaint.message),
            State::Up(process) => {
                process.node.get().map_or("is starting".to_owned(), |node| node.describe())
            }
        }
    }

    /// Kills the node if it is running, and keeps it off.
    pub fn turn_off(&self, world: &World, outage: Outage) {
        if let State::Up(process) = self.state.replace(State::Off) {
            process.crash(world);
            let disk = self.disk.borrow().clone();
            let outage = if disk.is_down() { Outage::PowerLoss } else { outage };
            self.disk.replace(disk.restart(outage));
            world.trace(self.id, "crash", format!("{outage:?}"));
        }
    }

    /// Kills the node if it is running, and starts it after `delay`.
    pub fn restart(&self, world: &World, outage: Outage, delay: Duration) {
        self.turn_off(world, outage);
        self.state.replace(State::Down { until: world.now() + delay });
    }

    /// Pauses the process, unless there is none or it is paused.
    pub fn pause(&self, world: &World, duration: Duration) {
        if let Some(process) = self.process().filter(|process| !process.simulated.is_paused()) {
            world.count("pauses");
            world.trace(self.id, "pause", format!("for {duration:?}"));
            process.pause(world, duration);
        }
    }

    /// Turns the machine off, and gives it another disk with the data of `history`.
    pub fn replace_disk(&self, world: &World, disk: SimFiles, history: Option<HistoryId>) {
        self.turn_off(world, Outage::Kill);
        self.disk.replace(disk);
        self.history.set(history);
        self.standing.set(Standing::Damaged);
        self.dismissed.set(None);
        self.dismissed_instance.take();
        self.may_be_corrupt.set(false);
        self.has_rotted.set(false);
    }

    /// Turns the machine off, and gives it an empty disk.
    pub fn wipe(&self, world: &World) {
        self.replace_disk(world, SimFiles::new(world.bits()), None);
        self.member.set(None);
        self.was_forced.set(false);
    }

    /// Flips a bit of a file.
    pub fn rot(&self, file: &str, offset: u64) {
        let disk = self.disk.borrow();
        let byte = disk.contents(file).expect("the file exists")[offset as usize];
        disk.damage(file, offset, &[byte ^ 1]).expect("the file exists");
        self.has_rotted.set(true);
    }

    /// Deletes or replaces a file, whether its node is running or not.
    pub fn tamper(&self, file: &str, tampering: Tampering) {
        self.disk.borrow().tamper(file, tampering).expect("the file exists");
        self.has_rotted.set(true);
    }

    /// Makes one call to its disk fail; see [`SimFiles::fail_call_at`].
    pub fn fail_call_at(&self, call: u64) {
        self.disk.borrow().fail_call_at(call);
        self.has_failing_call.set(true);
    }

    /// Damages the state of its node, if that is ready.
    pub fn damage_state(&self, damage: StateDamage) {
        if let Some(process) = self.process().filter(|_| self.ready_node().is_some()) {
            process.state.set_damage(Some(damage));
            self.has_rotted.set(true);
        }
    }

    /// Whether its node is ready, and has neither a damaged state nor a finding.
    pub fn is_intact(&self) -> bool {
        let has_intact_state =
            self.process().is_some_and(|process| process.state.damage().is_none());
        has_intact_state && self.ready_node().is_some() && !self.knows_of_damage()
    }

    /// Allows another repair within a day, as an operator does who has checked the disk.
    pub fn allow_repair(&self) {
        let disk = self.disk.borrow();
        if disk.exists("member/repaired").unwrap_or(false) {
            // The machine may lose power at any time.
            let _ = disk.remove("member/repaired").and_then(|()| disk.sync_dir("member"));
        }
    }

    /// Whether its node has found damage.
    pub fn knows_of_damage(&self) -> bool {
        self.node().is_some_and(|node| node.client.cluster().replica().damage().is_some())
    }

    fn may_be_damaged(&self) -> bool {
        self.has_rotted.get() || self.may_be_corrupt.get()
    }

    /// Lets another program take all but this many bytes of the disk.
    pub fn leave_free(&self, bytes: u64) {
        let disk = self.disk.borrow();
        disk.limit_space(Some(disk.used_bytes() + bytes));
    }

    /// A copy of the disk, such as a snapshot of a volume in use.
    pub fn copy_disk(&self) -> SimFiles {
        self.disk.borrow().fork().restart(Outage::PowerLoss)
    }
}

/// Runs the node of a machine whenever it is due.
pub async fn supervise(world: Rc<World>, id: NodeId) {
    let machine = world.machine(id);
    loop {
        if !matches!(*machine.state.borrow(), State::Down { until } if until <= world.now()) {
            sleep(POLL_INTERVAL).await;
            continue;
        }

        let process = Rc::new(Process::new(&world, machine));
        machine.state.replace(State::Up(Rc::clone(&process)));
        world.trace(id, "boot", format!("as {} at {}", machine.name(), machine.url()));
        let exit = tokio::select! {
            biased;
            () = process.ended.cancelled() => continue,
            () = monitor(&world, machine) => Exit::Stopped,
            exit = serve(&world, machine, &process) => exit,
        };
        handle_exit(&world, machine, exit);
    }
}

/// How a process has ended by itself.
enum Exit {
    Stopped,
    Complaint(Complaint),
    /// Nothing but a failed disk can excuse this.
    Failure(String),
}

async fn serve(world: &World, machine: &Machine, process: &Process) -> Exit {
    let is_forced = machine.settings.borrow().force;
    let (running, node) = match process.start(world, machine).await {
        Ok(started) => started,
        Err(NodeStartError::Replica(error)) if error.may_need_replacement() => {
            let exit = repair(world, machine, process, error.damage()).await;
            return exit.unwrap_or_else(|| NodeStartError::Replica(error).into());
        }
        Err(error) => return error.into(),
    };
    machine.history.set(Some(node.history));
    machine.member.set(Some(node.member));
    machine.was_forced.set(is_forced);
    // A live copy with a whole log starts even if its snapshot is torn, and must then repair that.
    if machine.may_be_corrupt.take() && node.client.cluster().replica().damage().is_some() {
        machine.has_rotted.set(true);
    }
    world.trace(machine.id, "started", format!("member {:x} of {}", node.member, node.history));
    world.reach(machine.id, Milestone::Started);

    // As in the server, the next start finds out what becomes of a read replica.
    let restarts = |outcome: &Result<(), NodeError>| {
        machine.is_read_replica() && outcome.as_ref().is_err_and(NodeError::restarts_read_replica)
    };
    let become_ready = async {
        if node.client.wait_until_ready().await.is_ok() {
            on_ready(world, machine, &node);
            watch_node(world, &node).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        outcome = running.wait() => {
            if restarts(&outcome) {
                world.count("read replicas removed while running");
                return Exit::Stopped;
            }
            if !outcome.as_ref().is_err_and(NodeError::may_need_replacement) {
                return outcome.into();
            }
        }
        () = process.stopping.cancelled() => {
            let outcome = running.stop().await;
            return if restarts(&outcome) { Exit::Stopped } else { outcome.into() };
        }
        () = become_ready => {}
    }

    node.is_ready.set(false);
    let error = running.stop().await.expect_err("the node has ended with an error");
    let exit = repair(world, machine, process, error.damage()).await;
    exit.unwrap_or_else(|| Err(error).into())
}

/// Returns `None` if the node's error stands.
async fn repair(
    world: &World,
    machine: &Machine,
    process: &Process,
    damage: Option<String>,
) -> Option<Exit> {
    if let Some(what) = damage.clone().filter(|_| !machine.may_be_damaged()) {
        return Some(Exit::Failure(what));
    }

    match process.repair(world, machine, damage).await {
        Ok(ReplacementOutcome::Declined) => return None,
        Ok(ReplacementOutcome::Postponed) => return Some(Exit::Stopped),
        Err(error) => return Some(error.into()),
        Ok(ReplacementOutcome::Replaced) => world.count("replacements"),
    }
    world.trace(machine.id, "repair", "has set its directory aside".to_owned());

    let voters = machine.settings.borrow().join.len();
    let is_damaged = |other: &&Machine| other.id == machine.id || other.knows_of_damage();
    let damaged = world.machines.iter().filter(is_damaged).count();
    if !machine.may_be_damaged() || damaged * 2 >= voters {
        let what =
            format!("it has replaced itself while {damaged} of {voters} members are damaged");
        world.fail(machine.id, property::SAFE_REPAIRS, what);
    }
    machine.has_rotted.set(false);
    machine.member.set(None);
    machine.history.set(None);
    Some(Exit::Stopped)
}

fn on_ready(world: &World, machine: &Machine, node: &Node) {
    world.count("nodes ready");
    world.trace(machine.id, "ready", format!("at revision {}", node.reader.view().revision()));
    let instance = machine.settings.borrow().instance_id.clone();
    let is_same_instance = instance.is_some() && instance == *machine.dismissed_instance.borrow();
    if machine.dismissed.get() == Some(node.member) || is_same_instance {
        world.fail(machine.id, property::DISMISSALS_LAST, "it is ready again".to_owned());
    }

    if machine.settings.borrow().has_root_password && !node.reader.auth_status().is_enabled {
        world.fail(machine.id, property::PERMISSIONS, "it serves anonymous clients".to_owned());
    }

    world.check_ready(node);
    node.is_ready.set(true);
    world.reach(machine.id, Milestone::Ready);
}

/// Checks the node's state at intervals. Returns when the machine has lost power in a disk operation.
async fn monitor(world: &World, machine: &Machine) {
    let mut committed = Index::ZERO;
    while !machine.disk.borrow().is_down() {
        if let Some(node) = machine.ready_node() {
            world.check_state(&node);
            let status = node.status();
            committed = committed.max(status.commit);
            if status.last.index < committed {
                let what = format!("its log has lost the committed entries up to {committed}");
                world.fail(machine.id, property::ACKNOWLEDGED_WRITES, what);
            }

            let damage = node.client.cluster().replica().damage();
            if let Some(what) = damage.filter(|_| !machine.may_be_damaged()) {
                world.fail(machine.id, property::NO_FALSE_ALARMS, what);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn handle_exit(world: &World, machine: &Machine, exit: Exit) {
    let has_lost_power = machine.disk.borrow().is_down();
    machine.restart(world, Outage::Kill, world.duration(0, 1000));
    if has_lost_power {
        return world.count("power losses in a disk operation");
    }

    match exit {
        Exit::Stopped => world.count("graceful stops"),
        Exit::Failure(message) if message.contains(&ErrorKind::StorageFull.to_string()) => {
            world.count("exits with a full disk");
        }
        Exit::Failure(message)
            if message.contains(&Failure::Device.error().to_string())
                && machine.has_failing_call.take() =>
        {
            world.count("exits after a failing call");
        }
        Exit::Failure(message) => world.fail(machine.id, property::NO_FALSE_ALARMS, message),
        Exit::Complaint(complaint) => {
            world.count("errors for the operator");
            world.trace(machine.id, "reports", complaint.message.clone());
            let is_expected = match complaint.kind {
                ComplaintKind::Corrupt => machine.may_be_damaged(),
                ComplaintKind::NotForced if machine.settings.borrow().force => true,
                _ => machine.standing.get() == Standing::Damaged,
            };
            if !is_expected {
                world.fail(machine.id, property::NO_FALSE_ALARMS, complaint.message.clone());
            }
            if complaint.kind == ComplaintKind::Dismissed {
                machine.dismissed.set(machine.member.get());
                machine.dismissed_instance.replace(machine.settings.borrow().instance_id.clone());
            }
            machine.state.replace(State::Reported(complaint));
        }
    }
}

impl From<NodeStartError> for Exit {
    fn from(error: NodeStartError) -> Exit {
        let message = error.to_string();
        let NodeStartError::Replica(error) = error else { return Exit::Failure(message) };
        let kind = match error {
            StartError::Cancelled => return Exit::Stopped,
            StartError::Ended(error) => return Exit::from(Err(error)),
            StartError::Dismissed { .. } => ComplaintKind::Dismissed,
            StartError::NotForced(_) => ComplaintKind::NotForced,
            StartError::Storage(StorageError::Corrupt { .. } | StorageError::Missing { .. })
            | StartError::LostTail { .. }
            | StartError::Open(OpenError::Restore(_)) => ComplaintKind::Corrupt,
            StartError::Config(_) | StartError::Join(_) => ComplaintKind::Other,
            error if error.needs_operator() => ComplaintKind::Other,
            _ => return Exit::Failure(message),
        };
        Exit::Complaint(Complaint { message, kind })
    }
}

impl From<Result<(), NodeError>> for Exit {
    fn from(result: Result<(), NodeError>) -> Exit {
        let Err(error) = result else { return Exit::Stopped };
        let message = error.to_string();
        let kind = match error {
            NodeError::ClusterLost => return Exit::Stopped,
            NodeError::Dismissed(_) => ComplaintKind::Dismissed,
            NodeError::LogDamaged(_) => ComplaintKind::Corrupt,
            NodeError::Conflict(_) => ComplaintKind::Other,
            _ => return Exit::Failure(message),
        };
        Exit::Complaint(Complaint { message, kind })
    }
}
