//! Keeps one identity's flood of writes from delaying the writes of others.
//!
//! All writes pass through one log, so a write waits for everything that was proposed before it. A
//! flood therefore delays others by what it has *in flight*: proposed, and not applied yet. While
//! two identities write, the [`Pacer`] sets a *ceiling* on the bytes that each may have in flight.
//! The rest of the flood waits outside of the log, where others can overtake it.
//!
//! No fixed ceiling suits all clusters. With fast disks, a few dozen writes in flight keep the
//! processors busy. If a sync takes 20 ms, it needs a thousand. So the ceiling is a *window* that is
//! found as in delay-based congestion control:
//!
//! 1. The *base latency* is that of writes at the smallest window. It is measured again every ten
//!    seconds, since disks and leaders change.
//! 2. The window grows while writes take less than one and a half times as long, and shrinks while
//!    they take longer.
//!
//! Pacing costs the flood some of its rate, which is only worth it if somebody gains. So the ceiling
//! is never below twice the *demand* of the most modest writer: what that writer has in flight or
//! waiting, on average. Identities that are about equally busy thus do not slow each other down.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_memory_budget::ClientIdentity;
use tokio::time::Instant;

/// The smallest window: 16 small writes.
const MIN_WINDOW_BYTES: u64 = 64 << 10;
/// The latency that the window aims at, as a multiple of the base latency.
const TARGET_LATENCY_FACTOR: f64 = 1.5;
/// The ceiling is at least this many times the demand of the most modest writer.
const DEMAND_FACTOR: u64 = 2;
/// The shortest time between two changes of the ceiling.
const ROUND: Duration = Duration::from_millis(100);
/// How long a measurement of the base latency is used.
const BASE_LIFETIME: Duration = Duration::from_secs(10);
/// How long an identity counts as a writer after its last write.
const WRITER_LIFETIME: Duration = Duration::from_secs(1);
/// How often a flooded member asks the other members for their writers.
pub(crate) const INQUIRY_INTERVAL: Duration = Duration::from_millis(500);
const _: () = assert!(
    INQUIRY_INTERVAL.as_millis() + ROUND.as_millis() < WRITER_LIFETIME.as_millis(),
    "another member's writers are refreshed before they expire"
);
/// How many of its writers a member reports to another.
pub(crate) const REPORTED_WRITERS: usize = 4;

/// A write that has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    /// The size of its permit.
    pub bytes: u64,
    /// When it began to wait for that permit.
    pub requested_at: Instant,
    pub proposed_at: Instant,
    pub ended_at: Instant,
}

/// What the member must do at the end of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    /// The most bytes that an identity may have in flight; `None` if there is no limit.
    pub ceiling: Option<u64>,
    /// Whether to ask the other members for their [writers](Pacer::modest_writers). A flood at this
    /// member delays their clients too.
    pub asks_peers: bool,
}

/// Computes the ceiling from the writes that end at this member.
#[derive(Debug)]
pub(crate) struct Pacer {
    round: Round,
    /// The recent writers at this member, and those that other members have reported.
    own_writers: BTreeMap<ClientIdentity, Demand>,
    peer_writers: BTreeMap<ClientIdentity, Demand>,
    asked_at: Option<Instant>,
    window_bytes: u64,
    base: Option<BaseLatency>,
}

#[derive(Debug)]
struct Round {
    began_at: Instant,
    mode: Mode,
    work: BTreeMap<ClientIdentity, Work>,
    /// The total latency and the number of the writes that were proposed in this round. Earlier
    /// writes say nothing about the current ceiling.
    latency: Duration,
    writes: u32,
}

/// What the ceiling is during a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// There is none, or a writer's demand has set it.
    Unpaced,
    /// It is the smallest window, to measure the base latency.
    Probing,
    /// It is the window.
    Pacing,
}

/// The bytes of an identity's writes, each multiplied by its duration in seconds. Divided by the
/// length of the round, this gives the average number of bytes (Little's law).
#[derive(Debug, Default)]
struct Work {
    demanded: f64,
    in_flight: f64,
}

#[derive(Clone, Copy, Debug)]
struct Demand {
    bytes: u64,
    seen_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct BaseLatency {
    latency: Duration,
    measured_at: Instant,
}

impl Pacer {
    pub(crate) fn new(now: Instant) -> Pacer {
        Pacer {
            round: Round::new(now, Mode::Unpaced),
            own_writers: BTreeMap::new(),
            peer_writers: BTreeMap::new(),
            asked_at: None,
            window_bytes: MIN_WINDOW_BYTES,
            base: None,
        }
    }

    /// Records a write. Returns a decision if that ends the round.
    pub(crate) fn record(&mut self, identity: &ClientIdentity, write: Write) -> Option<Decision> {
        let Write { bytes, requested_at, proposed_at, ended_at: now } = write;
        let round = &mut self.round;
        let work = round.work.entry(identity.clone()).or_default();
        work.demanded += bytes as f64 * (now - requested_at).as_secs_f64();
        work.in_flight += bytes as f64 * (now - proposed_at).as_secs_f64();
        if proposed_at >= round.began_at {
            round.latency += now - proposed_at;
            round.writes += 1;
        }

        let has_ended = now - round.began_at >= ROUND && round.writes > 0;
        has_ended.then(|| self.end_round(identity, now))
    }

    /// The recent writers at this member with the lowest demand, in bytes.
    pub(crate) fn modest_writers(&self, now: Instant) -> Vec<(ClientIdentity, u64)> {
        let recent = self.own_writers.iter().filter(|(_, demand)| demand.is_recent(now));
        let mut writers: Vec<_> =
            recent.map(|(identity, demand)| (identity.clone(), demand.bytes)).collect();
        writers.sort_by_key(|(_, bytes)| *bytes);
        writers.truncate(REPORTED_WRITERS);
        writers
    }

    /// Records the [writers](Pacer::modest_writers) of another member.
    pub(crate) fn add_peer_writers(&mut self, writers: Vec<(ClientIdentity, u64)>, now: Instant) {
        let demand = |(identity, bytes)| (identity, Demand { bytes, seen_at: now });
        self.peer_writers.extend(writers.into_iter().map(demand));
    }

    /// `last` is the identity whose write has ended the round.
    fn end_round(&mut self, last: &ClientIdentity, now: Instant) -> Decision {
        let round = std::mem::replace(&mut self.round, Round::new(now, Mode::Unpaced));
        let seconds = (now - round.began_at).as_secs_f64();

        let mut in_flight_bytes = 0;
        for (identity, work) in round.work {
            in_flight_bytes = in_flight_bytes.max((work.in_flight / seconds) as u64);
            // After a pause, the other writes of the round may be long past.
            let seen_at = if identity == *last { now } else { now.min(round.began_at + ROUND) };
            let demand = Demand { bytes: (work.demanded / seconds) as u64, seen_at };
            self.own_writers.insert(identity, demand);
        }
        self.own_writers.retain(|_, demand| demand.is_recent(now));
        self.peer_writers.retain(|_, demand| demand.is_recent(now));

        self.adapt(round.mode, round.latency / round.writes, in_flight_bytes, now);

        let is_base_recent = self.base.is_some_and(|base| now - base.measured_at < BASE_LIFETIME);
        let (mode, window_bytes) = if is_base_recent {
            (Mode::Pacing, self.window_bytes)
        } else {
            (Mode::Probing, MIN_WINDOW_BYTES)
        };
        let ceiling =
            self.lowest_demand().map(|bytes| window_bytes.max(bytes.saturating_mul(DEMAND_FACTOR)));
        if ceiling == Some(window_bytes) {
            self.round.mode = mode;
        }

        let is_flooded = self.own_writers.values().any(|demand| demand.bytes > MIN_WINDOW_BYTES);
        let asks_peers = is_flooded && self.asked_at.is_none_or(|at| now - at >= INQUIRY_INTERVAL);
        if asks_peers {
            self.asked_at = Some(now);
        }
        Decision { ceiling, asks_peers }
    }

    /// Updates the base latency and the window after a round. `in_flight_bytes` is the average of
    /// the busiest identity.
    fn adapt(&mut self, mode: Mode, latency: Duration, in_flight_bytes: u64, now: Instant) {
        let base = match (mode, &mut self.base) {
            (Mode::Unpaced, _) => return,
            (Mode::Pacing, Some(base)) if self.window_bytes > MIN_WINDOW_BYTES => {
                base.latency = base.latency.min(latency);
                base.latency
            }
            (_, base) => base.insert(BaseLatency { latency, measured_at: now }).latency,
        };

        let gain = TARGET_LATENCY_FACTOR * base.as_secs_f64() / latency.as_secs_f64().max(1e-9);
        self.window_bytes = if gain < 1.0 {
            MIN_WINDOW_BYTES.max((self.window_bytes as f64 * gain.max(0.5)) as u64)
        } else {
            // A window that is not used must not grow, or it would not hold back the next flood.
            // What exceeds the round's own window is left over from before that round.
            let allowed = if mode == Mode::Probing { MIN_WINDOW_BYTES } else { self.window_bytes };
            self.window_bytes.max((in_flight_bytes.min(allowed) as f64 * gain.min(2.0)) as u64)
        };
    }

    /// The demand of the most modest writer in the cluster; `None` if there are not two writers.
    fn lowest_demand(&self) -> Option<u64> {
        let own = self.own_writers.iter().map(|(identity, demand)| {
            self.peer_writers
                .get(identity)
                .map_or(demand.bytes, |peer| peer.bytes.max(demand.bytes))
        });
        let others = self
            .peer_writers
            .iter()
            .filter(|(identity, _)| !self.own_writers.contains_key(identity));
        let demands: Vec<u64> = own.chain(others.map(|(_, demand)| demand.bytes)).collect();
        if demands.len() > 1 { demands.into_iter().min() } else { None }
    }
}

impl Round {
    fn new(began_at: Instant, mode: Mode) -> Round {
        Round { began_at, mode, work: BTreeMap::new(), latency: Duration::ZERO, writes: 0 }
    }
}

impl Demand {
    fn is_recent(&self, now: Instant) -> bool {
        now - self.seen_at <= WRITER_LIFETIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE_BYTES: u64 = 4 << 10;
    /// The processor time of a write, which limits the cluster to 50,000 writes per second.
    const COST: Duration = Duration::from_micros(20);

    /// A cluster that commits all writes in flight together.
    struct Cluster {
        pacer: Pacer,
        now: Instant,
        sync: Duration,
        ceiling: Option<u64>,
        inquiries: u32,
    }

    /// The first writer's rate as a fraction of its unpaced rate, and the mean latency of a commit
    /// as a multiple of the sync.
    #[derive(Debug)]
    struct Outcome {
        rate: f64,
        latency: f64,
    }

    impl Cluster {
        fn new(sync_ms: u64) -> Cluster {
            let now = Instant::now();
            let sync = Duration::from_millis(sync_ms);
            Cluster { pacer: Pacer::new(now), now, sync, ceiling: None, inquiries: 0 }
        }

        /// Runs users that each keep this many writes open.
        fn run(&mut self, seconds: u64, users: &[(&str, u32)]) -> Outcome {
            let start = self.now;
            let mut commits = 0;
            let mut written = 0;
            while self.now - start < Duration::from_secs(seconds) {
                let allowed =
                    self.ceiling.map_or(u32::MAX, |bytes| bytes.div_ceil(WRITE_BYTES) as u32);
                let latency =
                    self.sync + COST * users.iter().map(|(_, open)| allowed.min(*open)).sum();
                let proposed_at = self.now;
                self.now += latency;
                commits += 1;
                written += allowed.min(users[0].1);

                for &(name, open) in users {
                    let proposed = allowed.min(open);
                    let requested_at = self.now - latency * open / proposed;
                    let write =
                        Write { bytes: WRITE_BYTES, requested_at, proposed_at, ended_at: self.now };
                    for _ in 0..proposed {
                        if let Some(decision) = self.pacer.record(&user(name), write) {
                            self.ceiling = decision.ceiling;
                            self.inquiries += u32::from(decision.asks_peers);
                        }
                    }
                }
            }

            let elapsed = self.now - start;
            let unpaced = self.sync + COST * users.iter().map(|(_, open)| open).sum();
            let rate =
                f64::from(written) / f64::from(users[0].1) * unpaced.div_duration_f64(elapsed);
            Outcome { rate, latency: (elapsed / commits).div_duration_f64(self.sync) }
        }
    }

    fn user(name: &str) -> ClientIdentity {
        ClientIdentity::User(name.into())
    }

    #[test]
    fn a_flood_is_paced_only_while_another_identity_writes() {
        let mut cluster = Cluster::new(2);
        let alone = cluster.run(2, &[("flood", 2000)]);
        assert!(alone.rate > 0.999 && alone.latency > 20.0, "{alone:?}");

        cluster.run(1, &[("flood", 2000), ("light", 1)]);
        let beside = cluster.run(20, &[("flood", 2000), ("light", 1)]);
        assert!(beside.latency < 2.1 && beside.rate > 0.35, "{beside:?}");

        cluster.run(2, &[("flood", 2000)]);
        assert_eq!(cluster.ceiling, None);
    }

    #[test]
    fn the_window_follows_the_speed_of_the_disks() {
        let mut cluster = Cluster::new(1);
        for sync_ms in [40, 2, 200, 10] {
            cluster.sync = Duration::from_millis(sync_ms);
            cluster.run(10, &[("flood", 5000), ("light", 1)]);
            let outcome = cluster.run(20, &[("flood", 5000), ("light", 1)]);
            assert!(outcome.latency < 2.1 && outcome.rate > 0.35, "{sync_ms} ms: {outcome:?}");
        }
    }

    #[test]
    fn the_backlog_of_a_flood_does_not_inflate_the_window() {
        let start = Instant::now();
        let mut pacer = Pacer::new(start);
        let mut record = |name, bytes, [proposed_at, ended_at]: [Instant; 2]| {
            let write = Write { bytes, requested_at: proposed_at, proposed_at, ended_at };
            pacer.record(&user(name), write).and_then(|decision| decision.ceiling)
        };

        record("flood", 8 << 20, [start, start + ROUND / 2]);
        assert_eq!(record("light", 1, [start, start + ROUND]), Some(MIN_WINDOW_BYTES));
        record("flood", 8 << 20, [start, start + ROUND * 3 / 2]);
        let ceiling = record("light", 1, [start + ROUND, start + ROUND * 2]);
        assert_eq!(ceiling, Some(MIN_WINDOW_BYTES * 3 / 2));
    }

    #[test]
    fn identities_that_are_about_equally_busy_keep_their_rates() {
        let outcome = Cluster::new(2).run(20, &[("one", 600), ("two", 400), ("three", 500)]);
        assert!(outcome.rate > 0.99, "{outcome:?}");
    }

    #[test]
    fn a_window_does_not_grow_while_it_is_unused() {
        let mut cluster = Cluster::new(2);
        cluster.run(60, &[("one", 2), ("two", 1)]);
        assert_eq!((cluster.ceiling, cluster.inquiries), (Some(MIN_WINDOW_BYTES), 0));
    }

    #[test]
    fn a_writer_at_another_member_counts_unless_it_is_the_flood_itself() {
        for (name, is_paced) in [("light", true), ("flood", false)] {
            let mut other = Cluster::new(2);
            other.run(1, &[(name, 1)]);

            let mut cluster = Cluster::new(2);
            cluster.run(1, &[("flood", 2000)]);
            assert_eq!(cluster.inquiries, 2);
            cluster.pacer.add_peer_writers(other.pacer.modest_writers(other.now), cluster.now);
            let outcome = cluster.run(1, &[("flood", 2000)]);
            assert_eq!(outcome.rate < 0.99, is_paced, "{outcome:?}");

            cluster.run(1, &[("flood", 2000)]);
            assert_eq!(cluster.ceiling, None);
        }
    }
}
