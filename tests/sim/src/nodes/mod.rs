//! A simulation of whole nodes: the real start, replica, store and [`Client`](balsa_kv_service::Client),
//! on one thread with tokio's paused clock (docs/adr/0025-tests.md).
//!
//! ```text
//!   clients ── Client ──▶ nodes ◀── LocalNetwork ──▶ nodes        faults: crashes, partitions
//!      │                    │ SimFiles                            operator: mistakes, repairs
//!      ▼                    ▼
//!   history ◀─── revisions, watch events, frames
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `process`, `machine`, `state` | one run of a real node; its disk, settings and supervisor; its store |
//! | `clients`, `leases` | writes, reads, watches and users; leases and a lock |
//! | `faults`, `mistakes`, `copies`, `lost_files`, `operator` | what goes wrong, and the repairs that the errors ask for |
//! | `sickness` | the check that a majority serves while the other members are sick |
//! | `repairs` | the check that a repair ends |
//! | `history` | the checks of [`property`] |
//! | `run` | a random run |
//! | `world`, `recorder` | what the tasks share; the trace |
//!
//! The directed tests are in `tests/it/nodes`.

#![allow(missing_docs, reason = "the modules are public only for the directed tests")]

pub mod cli;
pub mod clients;
mod copies;
pub mod faults;
pub mod history;
pub mod leases;
mod lost_files;
pub mod machine;
mod mistakes;
pub mod operator;
pub mod process;
pub mod recorder;
pub mod repairs;
mod run;
pub mod sickness;
pub mod state;
pub mod world;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use balsa_raft_core::{Random, Time};
use balsa_raft_storage::testing::Outage;
use tokio::task::{LocalSet, spawn_local};

use crate::report::{Failure, catch_panic, take_caught_panic};
use crate::trace::{Trace, TraceHash};
use machine::Settings;
use recorder::{Events, Recorder};
use run::Plan;
use world::{Clock, World};

/// The names of the properties.
pub mod property {
    /// A linearizable read at a read replica agrees with the voters, even after they were rolled back.
    pub const REPLICAS_AGREE: &str =
        "a read replica confirms only reads that agree with the voters";
    /// Nodes with the same cluster id and epoch show the same change in each revision, and nodes
    /// that differ in these exchange no frame.
    pub const SAME_HISTORY: &str = "members that accept each other have the same history";
    /// Each history is linearizable. A new one begins only with a force, a restore or copies that
    /// are put back, and has all that the forced member had stored, that the backup holds, or that
    /// was acknowledged before the copying began.
    pub const ACKNOWLEDGED_WRITES: &str = "acknowledged writes are kept";
    /// This holds across restarts.
    pub const MONOTONIC_REVISIONS: &str = "a ready member's revision never goes back";
    /// A client holds the lock until it releases it, or its lease may have expired.
    pub const ONE_HOLDER: &str = "a lock has one holder";
    /// A lease lasts for its TTL from a successful renewal, and every member of a healthy cluster
    /// can keep one alive.
    pub const LEASES_SURVIVE: &str = "a lease that is renewed on time survives";
    /// A watch skips and repeats no revision, also when it resumes on another member.
    pub const COMPLETE_WATCHES: &str = "watches are complete";
    /// A new user is accepted, and a deleted one is rejected.
    pub const PERMISSIONS: &str = "only current users are accepted";
    /// A node ends with an error only if the operator has done something to its machine, or has
    /// abandoned it.
    pub const NO_FALSE_ALARMS: &str = "only mistakes stop a node";
    /// Restarting a member that was removed, left behind or rolled back does not help.
    pub const DISMISSALS_LAST: &str = "a dismissed member never serves again";
    /// A clone or a namesake of a running member does not start.
    pub const ONE_PROCESS: &str = "a member runs once";
    /// While a majority is healthy and connected, a leader becomes stable. Under that leader, all
    /// writes at the healthy members succeed, and leases expire within the bound of rule 6.
    pub const MAJORITY_SERVES: &str = "a healthy majority serves";
    /// A member sets its directory aside only if that is damaged, and if the voters that know of no
    /// damage are a quorum.
    pub const SAFE_REPAIRS: &str = "a repair leaves a quorum of intact members";
    /// A damaged member becomes intact or asks for the operator, also if a call has failed on the
    /// way.
    pub const REPAIRS_END: &str = "every repair ends once the fault has passed";
    /// When the faults end, and the operator does what the errors say, the cluster is whole again.
    pub const RECOVERY: &str = "every node becomes ready or reports what to do";
}

/// How often each kind of event has occurred.
pub type Counts = BTreeMap<&'static str, u64>;

/// The settings of a run that its seed does not decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// For how long there are faults and mistakes.
    pub chaos: Duration,
    /// Whether the trace has the nodes' log lines. This changes its hash, but not the run.
    pub has_logs: bool,
    /// The name of a bug to plant.
    #[cfg(feature = "planted-bugs")]
    pub bug: Option<&'static str>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            chaos: Duration::from_secs(30),
            has_logs: false,
            #[cfg(feature = "planted-bugs")]
            bug: None,
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The hash of the whole trace.
    pub trace_hash: TraceHash,
    /// What has happened.
    pub counts: Counts,
    /// The simulated time at the end.
    pub ended: Time,
    /// Why the run failed, if it did.
    pub failure: Option<Failure>,
}

/// Runs a seed.
pub fn run(seed: u64, options: &Options, trace: Trace) -> Report {
    let plan = Plan::new(Random::new(seed).fork("plan"));
    let script = async |world: &Rc<World>| plan.run(world, options.chaos).await;
    simulate(seed, plan.settings(), options, trace, script)
}

/// Runs a script in a world with these machines, until it ends or a property is violated.
pub fn simulate(
    seed: u64,
    machines: Vec<Settings>,
    options: &Options,
    trace: Trace,
    script: impl AsyncFnOnce(&Rc<World>),
) -> Report {
    let script: Script = Box::new(|world| Box::pin(async move { script(&world).await }));
    run_script(seed, machines, options, trace, script)
}

/// It is boxed so that the simulation is not compiled again for each script.
type Script<'a> = Box<dyn FnOnce(Rc<World>) -> Pin<Box<dyn Future<Output = ()> + 'a>> + 'a>;

fn run_script(
    seed: u64,
    machines: Vec<Settings>,
    options: &Options,
    trace: Trace,
    script: Script,
) -> Report {
    #[cfg(feature = "planted-bugs")]
    let _planted = options.bug.map(balsa_raft_core::plant);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("build a runtime");
    let _entered = runtime.enter();

    let events = Events::new(Clock::start());
    let _logs = options.has_logs.then(|| tracing::subscriber::set_default(events.clone()));
    let mut recorder = Recorder::new(trace, events.clone());
    let world = Rc::new(World::new(Random::new(seed).fork("world"), machines, events));

    let run = async {
        for machine in &world.machines {
            spawn_local(machine::supervise(Rc::clone(&world), machine.id));
        }
        tokio::select! {
            biased;
            () = world.failed.cancelled() => None,
            () = recorder.run(&world) => None,
            message = panic_of_a_task() => Some(message),
            () = script(Rc::clone(&world)) => take_caught_panic(),
        }
    };
    let panic = catch_panic(|| LocalSet::new().block_on(&runtime, run)).unwrap_or_else(Some);
    recorder.record_queued(&world);

    let violation = || world.violation.get().cloned().or_else(|| world.finish().err());
    let report = Report {
        seed,
        trace_hash: recorder.trace.hash(),
        counts: world.counts.take(),
        ended: Time(0).after(world.now()),
        failure: panic.map(Failure::Panicked).or_else(|| violation().map(Failure::Violated)),
    };
    // The network and its processes refer to each other, and would never be freed.
    world.machines.iter().for_each(|machine| machine.turn_off(&world, Outage::Kill));
    report
}

/// Returns the message once a task has panicked. Tokio would let the other tasks go on.
async fn panic_of_a_task() -> String {
    loop {
        if let Some(message) = take_caught_panic() {
            return message;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
