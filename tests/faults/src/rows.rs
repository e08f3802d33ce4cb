//! The rows of the matrix: which faults hit which members, and what Balsa must achieve.

use std::collections::BTreeSet;
use std::time::Duration;

use balsa_testkit::Random;

use crate::bounds::{self, Bound};

/// The size of the cluster in the fixed rows.
pub(crate) const MEMBERS: usize = 3;
/// The members, by their role when the faults begin.
pub(crate) const LEADER: usize = 0;
pub(crate) const FOLLOWER: usize = 1;

/// One experiment. Its faults begin and end together.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub name: String,
    pub members: usize,
    pub faults: Vec<(Fault, Target)>,
    /// The member that is killed at the [kill time](Row::kill_time).
    pub kill: Option<Kill>,
    pub operation: Option<Operation>,
    pub duration: Duration,
    pub puts_per_second: u64,
    pub value_bytes: u64,
    /// What Balsa must achieve, besides keeping the [bound](Row::bound).
    pub goals: Vec<Goal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Disk(DiskFault),
    Link(LinkFault),
    /// A quota, in percent of one core.
    Cpu(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFault {
    Throttle {
        iops: u64,
        mb_per_second: u64,
    },
    SlowFlush {
        ms: u64,
    },
    /// It hangs for this long, again and again.
    Stalls {
        ms: u64,
    },
    Hang,
    WriteErrors,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkFault {
    /// In each direction.
    Delay {
        ms: u64,
    },
    Bandwidth {
        kbit_per_second: u64,
    },
    Loss {
        percent: u64,
    },
    /// Larger packets vanish.
    Mtu {
        bytes: usize,
    },
    /// All packets vanish on the connections that were opened in this direction.
    Firewall,
}

/// Something that happens to clusters routinely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A rolling restart to new addresses.
    Move,
    /// The followers restart at new addresses, and their records stay.
    StaleDns,
    /// The first name server dies, and a follower restarts.
    SlowDns,
    /// Both name servers die, and the certificates are renewed.
    DeadDns,
    RenewedCertificates,
    /// The same while a follower receives a snapshot.
    RenewalDuringSnapshot,
    /// They all expire, and only one is renewed.
    ExpiredCertificates,
    /// All get one for the host of the leader.
    WrongCertificates,
    /// The CA gets a new certificate for its key.
    RenewedCa,
    ReplacedCa,
    /// A [`LinkFault::Firewall`].
    Firewall,
    /// 800 watchers connect to a member with 1,024 open files.
    FewFiles,
    /// A client creates 50,000 watches at a member with 256 MiB.
    LittleMemory,
    /// Other files take all the space that is not reserved for root.
    SharedDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Member(usize),
    All,
    /// Only the packets to a member.
    Inbound(usize),
    /// Only the packets from a member.
    Outbound(usize),
    /// Only the link between the leader and one follower.
    OneLink,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Kill {
    pub member: usize,
    /// Whether it starts again at once, instead of when the faults end.
    pub restarts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Once the cluster has had time to react, no call at a healthy member fails. The dead client's
    /// lease ends soon.
    Serves,
    /// Like [`Goal::Serves`], but for the calls at all members.
    ServesEverywhere,
    /// Calls fail, because the members must not accept each other's certificates.
    Refuses,
    /// The calls at the healthy members are as fast as usual.
    Masked,
    /// The calls at all members are as fast as usual.
    MaskedEverywhere,
    LeaderStays,
    /// Another member leads before the faults end.
    LeaderIsReplaced,
    /// No call at any member fails, and their p99 is at most this long.
    KeepsUp {
        p99_ms: i64,
    },
    /// Only the faulty member fails `/readyz`.
    Unready,
    /// Only its metrics call it degraded.
    Degraded,
}

/// The rows of the table in the documents.
pub(crate) fn fixed() -> Vec<Row> {
    use {Fault::*, Goal::*};
    const CUT: Fault = Link(LinkFault::Loss { percent: 100 });
    const MTU: Fault = Link(LinkFault::Mtu { bytes: 1450 });
    let flush = |ms| Disk(DiskFault::SlowFlush { ms });

    let mut rows = Vec::new();
    for (place, target) in [
        ("leader", Target::Member(LEADER)),
        ("follower", Target::Member(FOLLOWER)),
        ("all", Target::All),
    ] {
        let row = |name: &str, fault, if_one: &[Goal], if_all: &[Goal]| {
            let mut row = Row::new(format!("{name}-{place}"), vec![(fault, target)], None);
            row.goals.extend(if target == Target::All { if_all } else { if_one });
            if target == Target::Member(FOLLOWER) && !row.goals.contains(&LeaderStays) {
                row.goals.push(LeaderStays);
            }
            row
        };

        let volume = Disk(DiskFault::Throttle { iops: 150, mb_per_second: 12 });
        let keeps_up = |p99_ms| [LeaderStays, KeepsUp { p99_ms }];
        let volume = row("volume", volume, &keeps_up(100), &keeps_up(500));
        let narrow = row("narrow", Link(LinkFault::Bandwidth { kbit_per_second: 2000 }), &[], &[]);
        let if_lossy: &[Goal] = if place == "leader" { &[LeaderIsReplaced] } else { &[] };
        rows.extend([
            // Long enough for the flush of a whole memtable.
            Row { duration: Duration::from_secs(80), value_bytes: 40_000, ..volume },
            row("sync-100ms", flush(100), &[MaskedEverywhere], &[LeaderStays, Serves]),
            row("sync-800ms", flush(800), &[], &[LeaderStays]),
            row("sync-2s", flush(2000), &[], &[LeaderStays]),
            row("stalls", Disk(DiskFault::Stalls { ms: 3000 }), &[Masked], &[LeaderStays]),
            Row {
                puts_per_second: 2,
                ..row("hang", Disk(DiskFault::Hang), &[Unready, Degraded], &[])
            },
            row("errors", Disk(DiskFault::WriteErrors), &[Unready], &[]),
            row("delay", Link(LinkFault::Delay { ms: 200 }), &[Masked], &[LeaderStays, Serves]),
            Row { value_bytes: 10_000, ..narrow },
            row("loss", Link(LinkFault::Loss { percent: 10 }), if_lossy, &[]),
            row("mtu", MTU, &[], &[]),
            row("cut", CUT, &[Unready], &[]),
            row("cpu", Cpu(2), &[Masked], &[]),
        ]);
    }

    for (name, fault, target) in [
        ("mtu-to-leader", MTU, Target::Inbound(LEADER)),
        ("mtu-from-leader", MTU, Target::Outbound(LEADER)),
        ("cut-to-leader", CUT, Target::Inbound(LEADER)),
        ("cut-one-link", CUT, Target::OneLink),
        ("loss-5pct-leader", Link(LinkFault::Loss { percent: 5 }), Target::Member(LEADER)),
    ] {
        rows.push(Row::new(name.to_owned(), vec![(fault, target)], None));
    }
    for (name, faults) in [
        ("kill", vec![]),
        ("kill-sync-800ms", vec![(flush(800), Target::All)]),
        ("kill-sync-2s", vec![(flush(2000), Target::All)]),
    ] {
        let kill = Some(Kill { member: LEADER, restarts: false });
        rows.push(Row { goals: vec![LeaderIsReplaced], ..Row::new(name.to_owned(), faults, kill) });
    }

    rows.extend(operations());
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    rows
}

fn operations() -> Vec<Row> {
    use {Goal::*, Operation::*};
    let row = |name: &str, operation, faults, goals: &[Goal]| Row {
        operation: Some(operation),
        goals: goals.to_vec(),
        ..Row::new(name.to_owned(), faults, None)
    };
    let unnoticed =
        |name, operation| row(name, operation, vec![], &[ServesEverywhere, LeaderStays]);
    let firewall = |name, target| {
        row(name, Firewall, vec![(Fault::Link(LinkFault::Firewall), target)], &[ServesEverywhere])
    };

    let throttle = Fault::Disk(DiskFault::Throttle { iops: 150, mb_per_second: 2 });
    let slow_follower = vec![(throttle, Target::Member(FOLLOWER))];

    vec![
        Row {
            duration: Duration::from_secs(80),
            ..row("cert-snapshot", RenewalDuringSnapshot, slow_follower, &[LeaderStays])
        },
        // These rows allow time for etcd, which takes 7 s to stop while it has watchers.
        Row { duration: Duration::from_secs(50), ..unnoticed("ca-replaced", ReplacedCa) },
        Row { duration: Duration::from_secs(50), ..row("move", Move, vec![], &[]) },
        Row {
            duration: Duration::from_secs(35),
            ..row("dns-stale", StaleDns, vec![], &[ServesEverywhere])
        },
        unnoticed("dns-slow", SlowDns),
        unnoticed("dns-dead", DeadDns),
        unnoticed("cert-renewed", RenewedCertificates),
        row("cert-expired", ExpiredCertificates, vec![], &[Refuses]),
        row("cert-wrong", WrongCertificates, vec![], &[Refuses]),
        unnoticed("ca-renewed", RenewedCa),
        firewall("firewall-to-leader", Target::Inbound(LEADER)),
        firewall("firewall-from-follower", Target::Outbound(FOLLOWER)),
        unnoticed("low-files", FewFiles),
        unnoticed("low-memory", LittleMemory),
        unnoticed("low-space", SharedDisk),
    ]
}

impl Row {
    /// A fixed row, or `seed-N`.
    pub(crate) fn by_name(name: &str) -> Result<Row, String> {
        if let Some(seed) = name.strip_prefix("seed-").and_then(|seed| seed.parse().ok()) {
            return Ok(Row::random(seed));
        }
        fixed().into_iter().find(|row| row.name == name).ok_or_else(|| {
            let names: Vec<String> = fixed().into_iter().map(|row| row.name).collect();
            format!("expected seed-N, or one of: {}", names.join(" "))
        })
    }

    /// The members that a fault hits, or that are killed.
    pub(crate) fn faulty(&self) -> BTreeSet<usize> {
        let hit = self.faults.iter().flat_map(|(_, target)| target.members(self.members));
        hit.chain(self.kill.map(|kill| kill.member)).collect()
    }

    /// The members that no fault hits, and that are never stopped. If the faults hit all members,
    /// or belong to an operation, these are all members that are never stopped.
    pub(crate) fn healthy(&self) -> BTreeSet<usize> {
        let running: BTreeSet<usize> =
            (0..self.members).filter(|member| !self.stops(*member)).collect();
        let unharmed = &running - &self.faulty();
        if unharmed.is_empty() || self.operation.is_some() { running } else { unharmed }
    }

    /// Whether the row's operation or kill stops a member.
    fn stops(&self, member: usize) -> bool {
        match self.operation {
            Some(Operation::Move | Operation::ReplacedCa) => true,
            Some(Operation::StaleDns) => member != LEADER,
            Some(Operation::SlowDns | Operation::RenewalDuringSnapshot) => member == FOLLOWER,
            _ => self.kill.is_some_and(|kill| kill.member == member),
        }
    }

    /// The members whose disks fail writes. They may exit.
    pub(crate) fn with_write_errors(&self) -> Vec<usize> {
        let is_error =
            |(fault, _): &&(Fault, Target)| *fault == Fault::Disk(DiskFault::WriteErrors);
        self.faults
            .iter()
            .filter(is_error)
            .flat_map(|(_, target)| target.members(self.members))
            .collect()
    }

    /// Whether a member's process must run from the beginning of the row to its end.
    pub(crate) fn keeps_running(&self, member: usize) -> bool {
        !self.stops(member) && !self.with_write_errors().contains(&member)
    }

    /// How long after the start of the faults a member is killed, if one is.
    pub(crate) fn kill_time(&self) -> Duration {
        self.duration / 3
    }

    /// Whether the servers' p99 latencies can be compared. An operation consists of brief events,
    /// so its p99 would only show which calls happened to be in flight during those events.
    pub(crate) fn has_steady_state(&self) -> bool {
        self.operation.is_none()
    }

    /// Whether the servers' recovery times can be compared. TCP retransmits at doubling intervals,
    /// so after a link has stalled, the recovery time shows only when the next attempt was due.
    pub(crate) fn has_comparable_recovery(&self) -> bool {
        use LinkFault::*;
        let stalls = |fault| matches!(fault, Fault::Link(Loss { .. } | Mtu { .. } | Firewall));
        !self.faults.iter().any(|(fault, _)| stalls(*fault))
    }

    /// The limits that Balsa must keep; `None` for a random row.
    pub(crate) fn bound(&self) -> Option<Bound> {
        (!self.name.starts_with("seed-")).then(|| bounds::of(&self.name))
    }

    fn new(name: String, faults: Vec<(Fault, Target)>, kill: Option<Kill>) -> Row {
        let duration = Duration::from_secs(24);
        let mut row = Row {
            name,
            members: MEMBERS,
            faults,
            kill,
            operation: None,
            duration,
            puts_per_second: 45,
            value_bytes: 2000,
            goals: Vec::new(),
        };
        // Writes in flight fail when a leader is killed.
        if row.faulty().len() <= 1 && kill.is_none() {
            row.goals.push(Goal::Serves);
        }
        row
    }

    fn random(seed: u64) -> Row {
        let mut random = Random::new(seed);
        let member = |random: &mut Random| if random.one_in(2) { LEADER } else { FOLLOWER };

        // A member has at most one fault of each kind.
        let mut kinds = [0, 0, 1, 1, 2];
        random.shuffle(&mut kinds);
        let mut faults = Vec::new();
        for kind in BTreeSet::from([kinds[0], kinds[1]]) {
            let fault = match kind {
                0 => Fault::Disk(DiskFault::random(&mut random)),
                1 => Fault::Link(LinkFault::random(&mut random)),
                _ => Fault::Cpu(random.between(1, 3)),
            };
            let target = match (random.below(5), fault) {
                (0, _) => Target::All,
                (1, Fault::Link(_)) => Target::Inbound(member(&mut random)),
                (2, Fault::Link(_)) => Target::Outbound(member(&mut random)),
                _ => Target::Member(member(&mut random)),
            };
            faults.push((fault, target));
        }

        let kill = random.one_in(3).then(|| Kill { member: member(&mut random), restarts: true });
        let value_bytes = random.between(1500, 12_000);
        let members = if random.one_in(3) { 5 } else { 3 };
        Row { members, value_bytes, ..Row::new(format!("seed-{seed}"), faults, kill) }
    }
}

impl DiskFault {
    fn random(random: &mut Random) -> DiskFault {
        match random.below(7) {
            0 | 1 => DiskFault::Throttle {
                iops: random.between(20, 200),
                mb_per_second: random.between(1, 12),
            },
            2 | 3 => DiskFault::SlowFlush { ms: random.between(50, 1500) },
            4 => DiskFault::Stalls { ms: random.between(500, 6000) },
            5 => DiskFault::Hang,
            _ => DiskFault::WriteErrors,
        }
    }
}

impl LinkFault {
    fn random(random: &mut Random) -> LinkFault {
        match random.below(4) {
            0 => LinkFault::Delay { ms: random.between(20, 700) },
            1 => LinkFault::Bandwidth { kbit_per_second: random.between(300, 5000) },
            2 => LinkFault::Loss { percent: random.between(1, 40) },
            _ => LinkFault::Mtu { bytes: random.between(600, 1480) as usize },
        }
    }
}

impl Target {
    /// The members at fault. Neither end of a single link is.
    pub(crate) fn members(self, cluster_size: usize) -> Vec<usize> {
        match self {
            Target::Member(member) | Target::Inbound(member) | Target::Outbound(member) => {
                vec![member]
            }
            Target::All => (0..cluster_size).collect(),
            Target::OneLink => Vec::new(),
        }
    }

    /// Whether it includes the packets from one member to another.
    pub(crate) fn has_link(self, from: usize, to: usize) -> bool {
        match self {
            Target::Member(member) => from == member || to == member,
            Target::All => true,
            Target::Inbound(member) => to == member,
            Target::Outbound(member) => from == member,
            Target::OneLink => [(LEADER, FOLLOWER), (FOLLOWER, LEADER)].contains(&(from, to)),
        }
    }
}

#[test]
fn a_member_that_is_faulty_or_stopped_is_not_healthy() {
    let healthy = |name| Vec::from_iter(Row::by_name(name).expect("find row").healthy());
    assert_eq!(healthy("mtu-leader"), [1, 2]);
    assert_eq!(healthy("mtu-all"), [0, 1, 2]);
    assert_eq!(healthy("cut-one-link"), [0, 1, 2]);
    assert_eq!(healthy("kill-sync-2s"), [1, 2]);
    assert_eq!(healthy("dns-stale"), [0]);
    assert!(healthy("move").is_empty());
}
