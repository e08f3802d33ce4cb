//! Drives the golden scripts' cluster with random events.
//!
//! A seed determines a cluster and its events: messages are dropped, duplicated and reordered,
//! disks and state machines make progress at any time, processes crash and restart, and the
//! membership changes ([`schedule`]). The safety properties are checked after every event. Then the
//! faults stop, and the cluster must stabilize and respond to every request ([`stability`]).
//!
//! `FUZZ_SEEDS` is the number of seeds, `FUZZ_FIRST_SEED` the first one. If a seed fails, its last
//! events are printed.
//!
//! ```text
//! FUZZ_SEEDS=10000 cargo test --release -p balsa-raft-core --test it fuzz
//! ```

mod schedule;
mod stability;

use std::collections::VecDeque;

use balsa_raft_core::{
    Config, Incarnation, Limits, Membership, NodeId, Random, SnapshotMeta, Ticket,
};

use crate::cluster::{Auto, Cluster, Outcome};

/// The default number of seeds.
const SEEDS: u64 = 50;
/// The number of events per seed before faults stop.
const EVENTS: u64 = 1_500;
/// The number of events printed for a failing seed.
const SHOWN: usize = 40;
/// Each of these strings must occur in the output of a run with the default number of seeds.
/// Otherwise the random events have too little coverage.
const EXPECTED_OUTPUT: [&str; 10] = [
    "RoleChanged leader",
    " install ",
    " keep snapshot ",
    " purge ",
    "Fetch ",
    " read at ",
    " transferred to ",
    "MembershipChanged",
    "outgoing=",
    "Stop: this member was removed",
];

/// The run of one seed.
struct FuzzRun {
    seed: u64,
    rng: Random,
    cluster: Cluster,
    /// The share of drawn faults that are injected. Membership changes and leadership transfers
    /// seldom complete unless it is low.
    fault_percent: u64,
    /// The members, and the nodes that may be added.
    ids: Vec<NodeId>,
    /// All requests: the ticket, the node, and how often the node had been started.
    requests: Vec<(Ticket, NodeId, u64)>,
    /// The number of commands proposed so far. Each one contains its number.
    commands: u64,
    /// The output of the most recent events.
    last: VecDeque<String>,
    /// How often each text in [`EXPECTED_OUTPUT`] was seen.
    seen: [usize; EXPECTED_OUTPUT.len()],
}

impl FuzzRun {
    /// One to five voters and up to two nodes that may join, with an empty membership or the
    /// initial members' bootstrap snapshot. The limits are small.
    fn new(seed: u64) -> FuzzRun {
        let mut rng = Random::new(seed);
        let voters = 1 + rng.below(5);
        let all = voters + rng.below(3);
        let initial_members =
            SnapshotMeta::bootstrap(Membership::from_voters((1..=voters).map(NodeId)));
        let joiner =
            if rng.percent(50) { initial_members.clone() } else { SnapshotMeta::default() };
        let pre_vote = rng.percent(75);
        let fault_percent = if rng.one_in(2) { 100 } else { 10 };
        let limits = Limits {
            message_entries: 1 + rng.below(3),
            inflight_messages: 1 + rng.below(4),
            pending_bytes: 2_000,
            applying_bytes: 100,
            cached_entries: rng.below(4),
            snapshot_entries: 3 + rng.below(8),
            trailing_bytes: rng.below(2_400),
            catch_up_bytes: rng.below(16_000),
            ..Limits::default()
        };
        let mut cluster = Cluster::default();
        let ids: Vec<NodeId> = (1..=all).map(NodeId).collect();
        for id in &ids {
            let base = if id.0 <= voters { initial_members.clone() } else { joiner.clone() };
            let mut config = Config::new(*id, Incarnation(0));
            (config.pre_vote, config.limits) = (pre_vote, limits.clone());
            config.apply_ahead_after = seed.is_multiple_of(2).then_some(std::time::Duration::ZERO);
            let auto = Auto { disk: false, apply: false, fetch: false, snapshot: false };
            cluster.add(config, base, auto);
        }
        let requests = Vec::new();
        let last = VecDeque::new();
        FuzzRun {
            seed,
            rng,
            cluster,
            fault_percent,
            ids,
            requests,
            commands: 0,
            last,
            seen: [0; EXPECTED_OUTPUT.len()],
        }
    }

    fn run(&mut self) -> Outcome {
        self.ids.clone().into_iter().try_for_each(|id| self.cluster.boot(id))?;
        for _ in 0..EVENTS {
            self.random_event()?;
            self.record_output();
        }
        self.become_stable()
    }

    /// Records the cluster's output.
    fn record_output(&mut self) {
        let text = self.cluster.take_output();
        for (count, what) in self.seen.iter_mut().zip(EXPECTED_OUTPUT) {
            *count += text.matches(what).count();
        }
        if !text.is_empty() {
            self.last.push_back(text);
        }
        if self.last.len() > SHOWN {
            self.last.pop_front();
        }
    }
}

impl Drop for FuzzRun {
    /// Prints the seed after a panic.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.record_output();
            self.last.iter().for_each(|text| eprint!("{text}"));
            eprintln!("seed {}: reproduce with FUZZ_FIRST_SEED={0} FUZZ_SEEDS=1", self.seed);
        }
    }
}

/// The number in an environment variable, or the default.
fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} is not a number: {text}")),
        Err(_) => default,
    }
}

#[test]
fn random_schedules_are_safe_and_become_stable() {
    run_seeds(SEEDS);
}

#[test]
#[ignore = "more seeds; run by `make test-long`"]
fn random_schedules_are_safe_and_become_stable_long() {
    run_seeds(300);
}

fn run_seeds(default_seeds: u64) {
    let first = number("FUZZ_FIRST_SEED", 1);
    let seeds = number("FUZZ_SEEDS", default_seeds);
    let mut seen = [0; EXPECTED_OUTPUT.len()];
    for seed in first..first + seeds {
        let mut cluster = FuzzRun::new(seed);
        if let Err(what) = cluster.run() {
            panic!("{what}");
        }
        seen.iter_mut().zip(cluster.seen).for_each(|(sum, count)| *sum += count);
    }
    let is_missing = seen.contains(&0);
    let seen: Vec<(&str, usize)> = EXPECTED_OUTPUT.into_iter().zip(seen).collect();
    println!("{seeds} seeds from {first} on: {seen:?}");
    assert!(seeds < SEEDS || !is_missing, "the schedules cover too little: {seen:?}");
}
