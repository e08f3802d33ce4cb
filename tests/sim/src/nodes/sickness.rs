//! A sick minority must not keep the others from serving (docs/adr/0008-degraded-members.md).
//!
//! The faults of the chaos phase end, and up to half of the voters, often with the leader among them,
//! get a [`Sickness`] that lasts. The others must then have a leader that stays for `STABLE_FOR`:
//!
//! ```text
//!   all healthy members follow one leader ──▶ each takes puts, and a lease expires ──▶ done
//!                     ▲                                        │
//!                     └──────────── a new term ────────────────┘ until DEADLINE
//! ```
//!
//! A new term excuses a failed put and a late expiry. Nothing else does.
//!
//! In some runs all disks are slow instead, and the leader dies. The others must replace it.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_raft_core::{NodeId, Random, Term};
use balsa_raft_storage::testing::Outage;
use tokio::time::{sleep, timeout};

use super::machine::Machine;
use super::operator::Operator;
use super::process::Node;
use super::world::{HEALTHY_LATENCY_MS, World};
use super::{clients, faults, property};
use crate::network::Bottleneck;

/// A stable period must begin within this time.
const DEADLINE: Duration = Duration::from_secs(30);
/// How long a leader must stay. That exceeds the five seconds before a first transfer.
const STABLE_FOR: Duration = Duration::from_secs(7);
/// The nodes' election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A process that has just started gets tunnels only once no other of its member is heard. Calls
/// may fail until then, as on a link that is cut.
const TUNNEL_DELAY: Duration = Duration::from_secs(3);
/// The TTL of the lease that must expire.
const TTL: Duration = Duration::from_secs(2);
/// A lease may expire this much later than rule 6 says: the leader looks for new leases twice a
/// second, its clock may be slow, and the expiry must be committed and applied.
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);
/// The time between two rounds of puts.
const PUT_INTERVAL: Duration = Duration::from_millis(200);
/// The size of a value that a bottleneck holds up.
const LARGE_VALUE_BYTES: usize = 10_000;

/// What is wrong with a member. The numbers are milliseconds.
#[derive(Clone, Copy, Debug)]
pub enum Sickness {
    Dead,
    CrashLoop,
    /// It receives nothing.
    Deaf,
    /// Nothing that it sends arrives.
    Mute,
    /// Each message from or to it takes this long.
    SlowLinks(u64),
    /// Its links hold up large messages.
    Bottleneck(Bottleneck),
    /// Each sync of its log takes this long.
    SlowDisk(u64),
    /// Each run of a worker takes up to this long.
    SlowWorkers(u64),
    /// It pauses again and again for up to this long, as under a CPU quota or while swapping.
    Pauses(u64),
    /// Another program leaves this many bytes of its disk.
    FullDisk(u64),
}

/// Makes a minority sick, checks that the others serve, and heals it.
pub async fn check_sick_minority(operator: &Operator<'_>) {
    let Operator { world, cluster, .. } = *operator;
    if !operator.is_in_order() {
        operator.recover().await;
    }
    faults::end_all(world);

    if world.percent(15) {
        return check_failover_on_slow_disks(operator, 500 + world.below(1500)).await;
    }

    let mut sick: Vec<(&Machine, Sickness)> = Vec::new();
    for _ in 0..cluster.len() / 2 {
        let leader = operator.leader().filter(|_| world.percent(50));
        let machine = leader.or_else(|| world.pick(cluster)).expect("a cluster has a machine");
        if sick.iter().all(|(other, _)| other.id != machine.id) {
            sick.push((machine, Sickness::random(world)));
        }
    }

    // Members are healthy if either of two can connect to the other.
    if world.percent(25) {
        world.announce("fault", "all connections work in one direction only".to_owned());
        for (position, one) in cluster.iter().enumerate() {
            for other in &cluster[..position] {
                let (from, to) = if world.percent(50) { (one, other) } else { (other, one) };
                world.network.refuse(&from.url(), &to.url());
            }
        }
        sleep(TUNNEL_DELAY).await;
    }
    check_majority(operator, &sick).await;
}

/// Makes every sync take this long, kills the leader, and checks that the others accept a put.
pub async fn check_failover_on_slow_disks(operator: &Operator<'_>, sync_ms: u64) {
    let Operator { world, cluster, .. } = *operator;
    operator.recover().await;
    world.announce("fault", format!("all syncs take {sync_ms} ms, and the leader dies"));
    cluster.iter().for_each(|machine| Sickness::SlowDisk(sync_ms).begin(world, machine));
    let leader = operator.leader().unwrap_or(&cluster[0]);
    Sickness::Dead.begin(world, leader);

    let other = cluster.iter().find(|other| other.id != leader.id).expect("there are several");
    let put = async {
        loop {
            if let Some(node) = other.ready_node()
                && clients::put(world, &node, clients::key(0)).await.is_ok()
            {
                return;
            }
            sleep(PUT_INTERVAL).await;
        }
    };
    if timeout(DEADLINE, put).await.is_ok() {
        world.count("failovers on slow disks");
    } else {
        let what = format!("no put succeeds with syncs of {sync_ms} ms: {}", other.describe());
        world.fail(other.id, property::MAJORITY_SERVES, what);
    }
    faults::end_all(world);
}

/// Checks that the other members serve while these are sick, and heals them.
pub async fn check_majority(operator: &Operator<'_>, sick: &[(&Machine, Sickness)]) {
    let Operator { world, cluster, .. } = *operator;
    for (machine, sickness) in sick {
        world.trace(machine.id, "fault", format!("{sickness:?}, which lasts"));
        sickness.begin(world, machine);
    }
    slow_down_links(world, sick);

    let is_healthy = |machine: &&Machine| sick.iter().all(|(other, _)| other.id != machine.id);
    let majority = Majority { world, healthy: cluster.iter().filter(is_healthy).collect(), sick };
    tokio::select! {
        biased;
        () = relapse(world, sick) => {}
        result = majority.check() => match result {
            Ok(()) => world.count("stable leaders beside a sick minority"),
            Err(what) => {
                let sick: Vec<_> = sick.iter().map(|(machine, kind)| (machine.id, kind)).collect();
                let what = format!("{what}, while these are sick: {sick:?}");
                world.fail(majority.healthy[0].id, property::MAJORITY_SERVES, what);
            }
        },
    }
    faults::end_all(world);
}

impl Sickness {
    fn random(world: &World) -> Sickness {
        let delay_ms = 20 + world.below(400);
        match world.below(15) {
            0 => Sickness::Dead,
            1 => Sickness::CrashLoop,
            2 => Sickness::Deaf,
            3 => Sickness::Mute,
            4 => Sickness::SlowLinks(delay_ms),
            5 => Sickness::SlowDisk(delay_ms),
            6 => Sickness::SlowDisk(10 * delay_ms),
            7 => Sickness::SlowWorkers(2 * delay_ms),
            8 => Sickness::Pauses(delay_ms),
            9 => Sickness::Pauses(10 * delay_ms),
            10 => Sickness::FullDisk(0),
            11 => Sickness::FullDisk(world.below(1 << 20)),
            _ => Sickness::Bottleneck(Bottleneck::draw(&mut Random::new(world.bits()))),
        }
    }

    fn begin(self, world: &World, machine: &Machine) {
        let others = world.machines.iter().filter(|other| other.id != machine.id).map(Machine::url);
        match self {
            Sickness::Dead => machine.restart(world, Outage::PowerLoss, 10 * DEADLINE),
            Sickness::Deaf => others.for_each(|other| world.network.cut(&other, &machine.url())),
            Sickness::Mute => others.for_each(|other| world.network.cut(&machine.url(), &other)),
            Sickness::SlowDisk(delay_ms) => machine.sync_ms.store(delay_ms, Ordering::Relaxed),
            Sickness::SlowWorkers(max_ms) => machine.max_delay_ms.store(max_ms, Ordering::Relaxed),
            Sickness::FullDisk(free_bytes) => machine.leave_free(free_bytes),
            Sickness::CrashLoop
            | Sickness::Pauses(_)
            | Sickness::SlowLinks(_)
            | Sickness::Bottleneck(_) => {}
        }
    }

    /// How much later a lease may expire if this member leads. A leader measures the TTL from when
    /// it has applied the grant, and proposes an expiry only after it has applied the previous ones.
    /// Each of those steps may wait for two syncs and two runs of the apply worker.
    fn expiry_delay(self) -> Duration {
        Duration::from_millis(match self {
            Sickness::SlowWorkers(delay_ms) => 8 * delay_ms,
            Sickness::SlowLinks(delay_ms)
            | Sickness::SlowDisk(delay_ms)
            | Sickness::Pauses(delay_ms) => 4 * delay_ms,
            Sickness::Bottleneck(Bottleneck::Bandwidth(rate)) => {
                4_000 * LARGE_VALUE_BYTES as u64 / rate
            }
            _ => 0,
        })
    }
}

/// The members that must serve.
struct Majority<'a> {
    world: &'a World,
    healthy: Vec<&'a Machine>,
    sick: &'a [(&'a Machine, Sickness)],
}

impl Majority<'_> {
    async fn check(&self) -> Result<(), String> {
        let world = self.world;
        let deadline = world.now() + DEADLINE;
        // A pause may outlast the chaos phase, and until it ends the majority is not healthy.
        let is_paused = |machine: &&Machine| {
            machine.process().is_some_and(|process| process.simulated.is_paused())
        };
        world.wait_for(DEADLINE, || !self.healthy.iter().any(is_paused)).await;
        // The members must find out that their disks have room again.
        sleep(ELECTION_TIMEOUT).await;

        while world.now() < deadline {
            let Some(leadership) = self.leadership() else {
                sleep(PUT_INTERVAL).await;
                continue;
            };
            let result = self.serve(leadership).await;
            if result.is_err() {
                // The members may have yet to notice that the leader is gone. One with a bottleneck
                // may have to wait for the backoff of transfers in the chaos phase.
                let limit = if self.has_bottleneck(leadership.1) {
                    DEADLINE / 2
                } else {
                    3 * ELECTION_TIMEOUT
                };
                let has_changed = || self.leadership() != Some(leadership);
                world.wait_for(limit, has_changed).await;
            }
            if self.leadership() == Some(leadership) {
                return result;
            }
            world.count("leaders lost beside a sick minority");
        }

        let states: Vec<_> = self.healthy.iter().map(|machine| machine.describe()).collect();
        Err(format!("no leader has become stable ({})", states.join("; ")))
    }

    /// Writes through each healthy member, and lets a lease expire. Ends early if the leader changes.
    async fn serve(&self, leadership: (Term, NodeId)) -> Result<(), String> {
        let nodes = self.nodes().expect("the members have a leader");
        let writes = self.write(&nodes, leadership);
        let expiry = self.let_lease_expire(&nodes[0], leadership);
        tokio::try_join!(writes, expiry).map(drop)
    }

    async fn write(&self, nodes: &[Rc<Node>], leadership: (Term, NodeId)) -> Result<(), String> {
        let end = self.world.now() + STABLE_FOR;
        while self.world.now() < end && self.leadership() == Some(leadership) {
            for node in nodes {
                let put = clients::put(self.world, node, clients::key(0)).await;
                put.map_err(|error| format!("a put at {} fails: {error}", node.machine))?;
            }
            if self.has_bottleneck(leadership.1) {
                let put = nodes[0].client.put("large", vec![0; LARGE_VALUE_BYTES]);
                nodes[0].call(put).await.map_err(|error| format!("a large put fails: {error}"))?;
            }
            sleep(PUT_INTERVAL).await;
        }
        Ok(())
    }

    async fn let_lease_expire(
        &self,
        node: &Node,
        leadership: (Term, NodeId),
    ) -> Result<(), String> {
        let granted = node.call(node.client.grant_lease(TTL)).await;
        let lease = granted.map_err(|error| format!("a grant fails: {error}"))?.lease;

        let sick_leader =
            self.sick.iter().find(|(machine, _)| machine.member.get() == Some(leadership.1));
        let delay = sick_leader.map_or(Duration::ZERO, |(_, sickness)| sickness.expiry_delay());
        let limit = TTL + ELECTION_TIMEOUT + EXPIRY_MARGIN + delay;
        let is_over = || {
            node.reader.view().lease(lease).expect("the state is in memory").is_none()
                || self.leadership() != Some(leadership)
        };
        if self.world.wait_for(limit, is_over).await {
            Ok(())
        } else {
            Err(format!("lease {lease:x} has not expired within {limit:?}"))
        }
    }

    fn has_bottleneck(&self, member: NodeId) -> bool {
        self.sick.iter().any(|(machine, sickness)| {
            machine.member.get() == Some(member) && matches!(sickness, Sickness::Bottleneck(_))
        })
    }

    /// The term and the leader, if all healthy members are ready and agree on them.
    fn leadership(&self) -> Option<(Term, NodeId)> {
        let known = |node: &Rc<Node>| Some((node.status().hard_state.term, node.leader()?));
        let nodes = self.nodes()?;
        known(&nodes[0]).filter(|first| nodes.iter().all(|node| known(node) == Some(*first)))
    }

    fn nodes(&self) -> Option<Vec<Rc<Node>>> {
        self.healthy.iter().map(|machine| machine.ready_node()).collect()
    }
}

fn slow_down_links(world: &World, sick: &[(&Machine, Sickness)]) {
    let slow = |(machine, sickness): &(&Machine, Sickness)| match sickness {
        Sickness::SlowLinks(delay_ms) => Some((machine.url(), *delay_ms)),
        _ => None,
    };
    world.set_latency_with(HEALTHY_LATENCY_MS, sick.iter().filter_map(slow).collect());

    let narrow = |(machine, sickness): &(&Machine, Sickness)| match sickness {
        Sickness::Bottleneck(bottleneck) => Some((machine.url(), *bottleneck)),
        _ => None,
    };
    world.set_bottlenecks(sick.iter().filter_map(narrow).collect());
}

/// Repeats the crashes and the pauses, for as long as it is polled.
async fn relapse(world: &World, sick: &[(&Machine, Sickness)]) {
    loop {
        for (machine, sickness) in sick {
            match sickness {
                Sickness::CrashLoop if world.percent(10) => faults::crash(world, machine),
                Sickness::Pauses(max_ms) => machine.pause(world, world.duration(0, *max_ms)),
                _ => {}
            }
        }
        world.pause(1, 300).await;
    }
}
