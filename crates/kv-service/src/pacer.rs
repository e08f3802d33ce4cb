//! Keeps one identity's flood of writes from delaying the writes of others.
//!
//! All writes pass through one log, so a write waits for everything that was proposed before it. A
//! flood therefore delays others by what it has *in flight*: proposed, and not applied yet. While
//! another identity writes too, the [`Pacer`] sets a *ceiling* on the bytes that each may have in
//! flight. The rest of the flood waits outside of the log, where others can overtake it.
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
//! Pacing costs the flood some of its rate, which is only worth it if somebody gains. So there is a
//! ceiling only while one identity has over twice the *demand* of the most modest writer, and that
//! ceiling leaves room for twice the modest demand. Identities that are about equally busy thus do
//! not slow each other down.
//!
//! A demand is the rate at which an identity would write if it never waited for the ceiling. The
//! bytes in flight would be a poor measure, because they grow with the latency. When the disks slow
//! down, a writer that was measured just before would look far more modest than it is.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_memory_budget::ClientIdentity;
use tokio::time::Instant;

/// The smallest window: 16 small writes.
const MIN_WINDOW_BYTES: u64 = 64 << 10;
/// The latency that the window aims at, as a multiple of the base latency.
const TARGET_LATENCY_FACTOR: f64 = 1.5;
/// An identity may have this many times the demand of the most modest writer without being paced.
const DEMAND_FACTOR: f64 = 2.0;
/// Roughly the time over which a demand is averaged. A single round has too few writes for that.
const DEMAND_PERIOD: Duration = Duration::from_secs(1);
/// Prevents a division by zero if the clock has not advanced.
const MIN_LATENCY_SECONDS: f64 = 1e-9;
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
    /// When the last write that counts in `own_writers` was proposed.
    measured_until: Instant,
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

/// Sums over the writes of an identity in one round.
#[derive(Debug, Default)]
struct Work {
    /// The bytes that it would have written if it had not waited for permits.
    demanded: f64,
    /// The bytes of each write, multiplied by its latency in seconds. Divided by the length of the
    /// round, this gives the average number of bytes in flight (Little's law).
    in_flight: f64,
}

/// A moving average of the rate that an identity demands.
#[derive(Clone, Copy, Debug)]
struct Demand {
    bytes: f64,
    seconds: f64,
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
            measured_until: now,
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
        let latency = (now - proposed_at).as_secs_f64();
        let waited = (proposed_at - requested_at).as_secs_f64();
        work.demanded += bytes as f64 * (1.0 + waited / latency.max(MIN_LATENCY_SECONDS));
        work.in_flight += bytes as f64 * latency;
        if proposed_at >= round.began_at {
            round.latency += now - proposed_at;
            round.writes += 1;
        }

        let has_ended = now - round.began_at >= ROUND && round.writes > 0;
        has_ended.then(|| self.end_round(identity, write))
    }

    /// The recent writers at this member with the lowest demand, in bytes per second.
    pub(crate) fn modest_writers(&self, now: Instant) -> Vec<(ClientIdentity, u64)> {
        let recent = self.own_writers.iter().filter(|(_, demand)| demand.is_recent(now));
        let mut writers: Vec<_> =
            recent.map(|(identity, demand)| (identity.clone(), demand.rate() as u64)).collect();
        writers.sort_by_key(|(_, rate)| *rate);
        writers.truncate(REPORTED_WRITERS);
        writers
    }

    /// Records the [writers](Pacer::modest_writers) of another member.
    pub(crate) fn add_peer_writers(&mut self, writers: Vec<(ClientIdentity, u64)>, now: Instant) {
        let demand = |(identity, rate)| {
            (identity, Demand { bytes: rate as f64, seconds: 1.0, seen_at: now })
        };
        self.peer_writers.extend(writers.into_iter().map(demand));
    }

    /// `write` has ended the round, and `last` is its identity.
    fn end_round(&mut self, last: &ClientIdentity, write: Write) -> Decision {
        let now = write.ended_at;
        let round = std::mem::replace(&mut self.round, Round::new(now, Mode::Unpaced));
        let latency = round.latency / round.writes;
        self.adapt(round.mode, latency, round.highest_in_flight_bytes(now), now);
        self.update_demands(round, last, write);
        self.decide(latency, now)
    }

    /// Adds the work of a round to the moving averages, and forgets the writers that have stopped.
    fn update_demands(&mut self, round: Round, last: &ClientIdentity, write: Write) {
        let now = write.ended_at;

        // Writes that were proposed after `write` have not been recorded yet. The rates are therefore
        // measured up to its proposal. Measured up to now, they would dip whenever a sync is slow.
        let measured_from = std::mem::replace(&mut self.measured_until, write.proposed_at);
        // A long pause must not outweigh the rounds that follow it.
        let measured = (write.proposed_at - measured_from).clamp(ROUND, DEMAND_PERIOD);
        let measured_seconds = measured.as_secs_f64();
        let kept = 1.0 - measured_seconds / DEMAND_PERIOD.as_secs_f64();
        for demand in self.own_writers.values_mut() {
            demand.bytes *= kept;
            demand.seconds = demand.seconds * kept + measured_seconds;
        }

        for (identity, work) in round.work {
            // After a pause, the other writes of the round may be long past.
            let seen_at = if identity == *last { now } else { now.min(round.began_at + ROUND) };
            let new = Demand { bytes: 0.0, seconds: measured_seconds, seen_at };
            let demand = self.own_writers.entry(identity).or_insert(new);
            demand.bytes += work.demanded;
            demand.seen_at = seen_at;
        }
        self.own_writers.retain(|_, demand| demand.is_recent(now));
        self.peer_writers.retain(|_, demand| demand.is_recent(now));
    }

    /// Chooses the ceiling and the mode of the new round. `latency` is the mean of the last round.
    fn decide(&mut self, latency: Duration, now: Instant) -> Decision {
        let bytes_at = |rate: f64| (rate * latency.as_secs_f64()) as u64;
        let highest_demand = self.own_writers.values().map(Demand::rate).fold(0.0, f64::max);
        let is_flooded = bytes_at(highest_demand) > MIN_WINDOW_BYTES;

        let is_base_recent = self.base.is_some_and(|base| now - base.measured_at < BASE_LIFETIME);
        let (mode, window_bytes) = if is_base_recent {
            (Mode::Pacing, self.window_bytes)
        } else {
            (Mode::Probing, MIN_WINDOW_BYTES)
        };
        let allowed = self.lowest_demand().map(|rate| rate * DEMAND_FACTOR);
        let exceeded = allowed.filter(|rate| is_flooded && highest_demand > *rate);
        let ceiling = exceeded.map(|rate| window_bytes.max(bytes_at(rate)));
        if ceiling == Some(window_bytes) {
            self.round.mode = mode;
        }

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

        let gain = TARGET_LATENCY_FACTOR * base.as_secs_f64()
            / latency.as_secs_f64().max(MIN_LATENCY_SECONDS);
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
    fn lowest_demand(&self) -> Option<f64> {
        let own = self.own_writers.iter().map(|(identity, demand)| {
            self.peer_writers
                .get(identity)
                .map_or(demand.rate(), |peer| peer.rate().max(demand.rate()))
        });
        let others = self
            .peer_writers
            .iter()
            .filter(|(identity, _)| !self.own_writers.contains_key(identity));
        let demands: Vec<f64> = own.chain(others.map(|(_, demand)| demand.rate())).collect();
        if demands.len() > 1 { demands.into_iter().reduce(f64::min) } else { None }
    }
}

impl Round {
    fn new(began_at: Instant, mode: Mode) -> Round {
        Round { began_at, mode, work: BTreeMap::new(), latency: Duration::ZERO, writes: 0 }
    }

    /// The average number of bytes that the busiest identity has had in flight.
    fn highest_in_flight_bytes(&self, now: Instant) -> u64 {
        let seconds = (now - self.began_at).as_secs_f64();
        self.work.values().map(|work| (work.in_flight / seconds) as u64).max().unwrap_or(0)
    }
}

impl Demand {
    /// In bytes per second.
    fn rate(&self) -> f64 {
        self.bytes / self.seconds
    }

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
    fn demands_are_measured_correctly_after_an_idle_hour() {
        let after_an_hour = |users: &[(&str, u32)]| {
            let mut cluster = Cluster::new(2);
            cluster.now += Duration::from_secs(3600);
            cluster.run(1, users);
            cluster.run(2, users)
        };

        let flooded = after_an_hour(&[("flood", 2000), ("light", 1)]);
        assert!(flooded.latency < 2.1, "{flooded:?}");
        let equal = after_an_hour(&[("one", 500), ("two", 500), ("three", 500)]);
        assert!(equal.rate > 0.99, "{equal:?}");
    }

    #[test]
    fn a_window_does_not_grow_while_it_is_unused() {
        let mut cluster = Cluster::new(2);
        cluster.run(60, &[("one", 8), ("two", 1)]);
        assert_eq!(cluster.pacer.window_bytes, MIN_WINDOW_BYTES);
        assert_eq!((cluster.ceiling, cluster.inquiries), (None, 0));
    }

    #[test]
    fn equally_busy_identities_get_no_ceiling_when_the_disks_slow_down() {
        const INTERVAL: Duration = Duration::from_millis(10);

        // Three identities write 100 times a second each, at one member or at one each.
        for members in [[0, 0, 0], [0, 1, 2]] {
            let mut now = Instant::now();
            let mut pacers = [(); 3].map(|()| Pacer::new(now));
            let mut inquiries = 0;
            for writes in [[1; 200].as_slice(), &[30; 8], &[1; 200], &[70; 4]].concat() {
                now += INTERVAL * writes;
                for age in (1..=writes).rev() {
                    let at = now - INTERVAL * age;
                    let write =
                        Write { bytes: 12_000, requested_at: at, proposed_at: at, ended_at: now };
                    for (name, member) in ["one", "two", "three"].into_iter().zip(members) {
                        let Some(decision) = pacers[member].record(&user(name), write) else {
                            continue;
                        };
                        assert_eq!(decision.ceiling, None, "{members:?}, {writes} writes");
                        if decision.asks_peers {
                            inquiries += 1;
                            for other in [(member + 1) % 3, (member + 2) % 3] {
                                let writers = pacers[other].modest_writers(now);
                                pacers[member].add_peer_writers(writers, now);
                            }
                        }
                    }
                }
            }
            assert!(inquiries > 0, "the members never looked flooded");
        }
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
