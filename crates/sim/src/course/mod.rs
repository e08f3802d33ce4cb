//! The runs of the course in `docs/course`: short schedules on the production core.
//!
//! A lesson about a rule runs its schedule twice, the second time with that rule switched off. The
//! schedule only says what clients, timers, disks and the network do. What the nodes do about it,
//! and whether that breaks a promise, comes from the core and the checks in `cluster.rs`.

mod cluster;

use std::io;
use std::path::Path;

use balsa_raft_core::{Bug, Step, Time, count_broken_invariants};

use crate::recording::{Recording, write_page};
use cluster::{Cluster, id};

/// A lesson's schedule.
pub struct Lesson {
    /// The name of its page in `docs/course`.
    pub name: &'static str,
    title: &'static str,
    nodes: u64,
    /// What the second run lacks.
    pub rule: Option<Rule>,
    schedule: fn(&mut Cluster),
}

/// How a rule is switched off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// By a planted bug.
    Planted(Bug),
    /// By the setting. The other lessons run without pre-vote, as in the paper.
    PreVote,
}

const fn lesson(name: &'static str, title: &'static str, schedule: fn(&mut Cluster)) -> Lesson {
    Lesson { name, title, nodes: 3, rule: None, schedule }
}

/// All lessons, in order.
pub const LESSONS: &[Lesson] = &[
    lesson("election", "Electing a leader", election),
    lesson("replication", "Replicating a write", replication),
    lesson("repair", "Repairing a log", repair),
    lesson("snapshot", "Catching up from a snapshot", snapshot),
    Lesson { nodes: 4, ..lesson("membership", "Adding a member", membership) },
    lesson("unsynced-vote", "A vote that is not synced", unsynced_vote)
        .without(Bug::RespondsBeforeSync),
    lesson("unsynced-write", "An acknowledgement before the sync", unsynced_write)
        .without(Bug::RespondsBeforeSync),
    lesson("election-restriction", "The election restriction", restriction)
        .without(Bug::VotesForAnyLog),
    Lesson { nodes: 5, ..lesson("figure-8", "Figure 8", figure_8).without(Bug::CommitsOlderTerms) },
    lesson("stale-read", "A stale leader's read", stale_read).without(Bug::ReadsByLease),
    Lesson { rule: Some(Rule::PreVote), ..lesson("pre-vote", "Pre-vote", pre_vote) },
];

impl Lesson {
    const fn without(self, bug: Bug) -> Lesson {
        Lesson { rule: Some(Rule::Planted(bug)), ..self }
    }

    /// Runs the schedule with the rule, and then without it if the lesson has one.
    pub fn run(&self) -> Vec<Recording> {
        let play = |label: &str, pre_vote| {
            let mut cluster = Cluster::new(self.nodes, label);
            cluster.configure(|config| config.pre_vote = pre_vote);
            (self.schedule)(&mut cluster);
            cluster.finish()
        };

        let mut runs = vec![play("With the rule", self.rule == Some(Rule::PreVote))];
        if let Some(rule) = self.rule {
            let _planted = match rule {
                Rule::Planted(bug) => Some(balsa_raft_core::plant(bug.name())),
                Rule::PreVote => None,
            };
            // The core's own assertions would stop the run before the damage is visible.
            runs.push(count_broken_invariants(|| play("Without the rule", false)).0);
        }
        runs
    }
}

/// Writes a page for each lesson into a directory.
///
/// # Errors
///
/// If a page cannot be written.
pub fn write_pages(directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    LESSONS.iter().try_for_each(|lesson| {
        write_page(&directory.join(format!("{}.html", lesson.name)), lesson.title, &lesson.run())
    })
}

fn election(c: &mut Cluster) {
    c.say("Three new nodes, and no leader. The timer of n1 happens to run out first.");
    c.time_out(1).settle();
    c.say("n1 crashes. Its heartbeats stop, and the timer of n2 runs out.");
    c.crash(1).time_out(2).settle();
    c.say("n1 restarts. It learns of the new term from the next heartbeat.");
    c.restart(1).heartbeat(2).settle();
}

fn replication(c: &mut Cluster) {
    c.begin_with_leader(1);
    c.say("A client writes x. All disks are slow: watch the dashed entries, which are not synced.");
    c.slow_disk(1).slow_disk(2).slow_disk(3).write(1, "x").settle();
    c.say("The leader's disk finishes. One copy is not a majority.");
    c.sync(1).settle();
    c.say("The disk of n2 finishes. Two of three copies are a majority.");
    c.sync(2).settle();
    c.say("The disk of n3 finishes last. Nobody has waited for it.");
    c.sync(3).settle().heartbeat(1).settle();
}

fn repair(c: &mut Cluster) {
    c.begin_with_leader(1);
    c.say("The leader n1 is cut off, but does not know it. It accepts the writes a and b.");
    c.partition(&[1]).write(1, "a").write(1, "b").settle();
    c.say("The other two elect n2, and a client writes c there.");
    c.time_out(2).settle().write(2, "c").settle();
    c.say("n2 restarts and is elected again. A new leader assumes that all logs equal its own.");
    c.crash(2).restart(2).time_out(2).settle();
    c.say("The network heals. The logs of n1 and n2 differ from index 2 on.");
    c.heal().heartbeat(2).settle();
}

fn snapshot(c: &mut Cluster) {
    c.configure(|config| {
        let limits = &mut config.limits;
        limits.snapshot_entries = 4;
        limits.trailing_bytes = 0;
        limits.catch_up_bytes = 0;
    });
    c.begin_with_leader(1);
    c.say("n3 crashes, and misses three writes. Here nodes take a snapshot every four entries.");
    c.crash(3).write(1, "a").write(1, "b").write(1, "c").settle();
    c.say("n1 and n2 have replaced entries 1 to 4 by a snapshot. A client writes d.");
    c.write(1, "d").settle();
    c.say("n3 restarts. It needs entry 2, which nobody has any more.");
    c.restart(3).heartbeat(1).settle().heartbeat(1).settle();
}

fn membership(c: &mut Cluster) {
    c.begin_with_voters(3).begin_with_leader(1);
    c.say(
        "n4 is running, but is not a member. An operator adds it as a learner, which has no vote.",
    );
    c.change(1, Step::AddLearner { id: id(4), context: Default::default() }).settle();
    c.heartbeat(1).settle();
    c.say("n4 has caught up, so the operator promotes it to a voter.");
    c.change(1, Step::Promote(id(4))).settle();
    c.say("n3 crashes, and a client writes x. A majority is now three of four, so it needs n4.");
    c.crash(3).write(1, "x").settle();
}

fn unsynced_vote(c: &mut Cluster) {
    c.say("n3 is cut off. n1 asks n2 for its vote in term 1, and the disk of n2 is slow.");
    c.partition(&[3]).slow_disk(2).time_out(1).settle();
    c.say("n2 loses power before its vote reaches the disk, and restarts.");
    c.crash(2).restart(2);
    c.say("Now n1 is cut off instead. n3 has heard nothing so far, and asks for votes in term 1.");
    c.partition(&[1]).time_out(3).settle();
}

fn unsynced_write(c: &mut Cluster) {
    c.begin_with_leader(1);
    c.say("n3 is cut off, and the disk of n2 is slow. A client writes x.");
    c.partition(&[3]).slow_disk(2).write(1, "x").settle();
    c.say("n1 and n2 lose power. Only n2 comes back, without what it had not synced.");
    c.crash(1).crash(2).restart(2).heal();
    c.say("n2 and n3 are a majority, and elect n3.");
    c.time_out(3).settle();
}

fn restriction(c: &mut Cluster) {
    c.begin_with_leader(1);
    c.say("n3 is cut off. A client writes x, which n1 and n2 store.");
    c.partition(&[3]).write(1, "x").settle_until(|c| c.status(1).commit.0 == 2);
    c.say("n1 crashes and the network heals. n3 lacks x, but its timer runs out first.");
    c.crash(1).heal().time_out(3).settle();
    c.say("The timer of n2 runs out next.");
    c.time_out(2).settle();
}

fn figure_8(c: &mut Cluster) {
    c.configure(|config| config.limits.message_entries = 1);
    c.begin_with_leader(1);
    c.say("(a) The leader n1 gets the write x in term 1. It reaches only n2.");
    c.partition(&[1, 2]).write(1, "x").settle();
    c.say("(b) n1 crashes. n3 and n4 elect n5, which puts its own entry at index 2 and crashes.");
    c.crash(1).time_out(5).settle_until(|c| c.leads(5)).crash(5);

    c.say("(c) n1 restarts, and on its second try n2 and n3 elect it, for term 3.");
    c.partition(&[1, 2, 3]).restart(1).time_out(1).settle();
    c.time_out(1).settle_until(|c| c.leads(1));

    c.say(
        "(c) n1 copies x to n3. Then x, from term 1, is on three of five nodes. Is it committed?",
    );
    c.settle_until(|c| {
        c.status(1).peers.iter().any(|peer| peer.id == id(3) && peer.matched.0 == 2)
    });

    c.say("(d) n1 crashes before its entry of term 3 reaches n3. n5 restarts, and asks for votes.");
    c.crash(1).partition(&[3, 4, 5]).restart(5).time_out(5).settle();
    c.time_out(5).settle_until(|c| c.leads(5));

    c.say(
        "(d) n5 has won: its last entry, of term 2, beats x, of term 1. Now it repairs the logs.",
    );
    c.settle().heal().heartbeat(5).settle();
}

fn stale_read(c: &mut Cluster) {
    c.begin_with_leader(1);
    c.say("The leader n1 is cut off and its clock stands still, so it thinks that no time passes.");
    c.partition(&[1]);
    c.say("The other two elect n2, and a client writes x there.");
    c.time_out(2).settle().write(2, "x").settle();
    c.say("After that write, a client reads at n1, which still believes that it leads.");
    c.read(1).settle();
    c.say("The network heals.");
    c.heal().heartbeat(2).settle();
}

fn pre_vote(c: &mut Cluster) {
    c.begin_with_leader(1);
    // n2 keeps hearing from the leader.
    c.silence = Time(0);
    c.say("n3 is cut off, and its timer runs out three times. n1 and n2 are fine.");
    c.partition(&[3]).time_out(3).settle().time_out(3).settle().time_out(3).settle();
    c.say("The network heals, and the leader's heartbeat reaches n3.");
    c.heal().heartbeat(1).settle().expect_leader(1);
}
