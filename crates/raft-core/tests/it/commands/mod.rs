//! The commands of the golden scripts.
//!
//! Nodes are numbers. Positions are written `index@term`. Entries are written `index@term` (no
//! content), `index@term=text` (a command) or `index@term=kind-9/1` (of a kind and a format). A
//! command in parentheses prints nothing. A command after `!` must fail.
//!
//! ```text
//! cluster nodes=3 learners=1 joining=1 pre-vote=false election-timeout=5000 apply-ahead-after=10
//!         start=false cached-entries=1 …
//!                      (a joining node starts with an empty membership; `cached-entries` and the
//!                      like are fields of `Limits`)
//! given 1 term=2 vote=1 applied=1 1@1=a 2@2     set the disk of a node before its start
//! start                                        start all nodes that are down
//!
//! timeout 1            advance the time to the next timer of a node, and fire it
//! wake 1               give a node a wake-up now
//! elect 1              wait until no node rejects votes, then let node 1 win an election
//! advance 500          advance the time by milliseconds, without any event
//! elapse 3000          advance the time by milliseconds; timers fire and messages are delivered
//! next-leader          the same until the leader changes, or for 12 s (within=MILLISECONDS)
//!
//! deliver 1 2 count=1  deliver messages from 1 to 2 (one or both numbers are optional)
//! deliver to=2
//! drop 1 2 count=1     lose messages
//! delay 1 2 as=x       hold messages back under a name (copy=true: hold back a copy)
//! release x            deliver messages that were held back
//! partition 1 2        separate the nodes 1 and 2 from all others
//! cut 1 2              no messages between 1 and 2 (oneway=true: none from 1 to 2)
//! clog 1 2             only urgent messages from 1 to 2, such as heartbeats
//! heal                 repair all links
//! stabilize            deliver messages until there are none
//!
//! manual 1 disk        do this work of a node only on command: disk, apply, fetch or snapshot
//! auto 1 disk          do this work automatically again
//! persist 1 up-to=2    perform writes and report them (report=false: do not report)
//! apply 1              apply a batch and report it (report=false: do not report)
//! fetch 1, snapshot 1  do the work and report it (snapshot: fail=true)
//! damage 1, repair 1   make the snapshots of a node unreadable, or readable again
//!
//! propose 1 a b        read 1        transfer 1 2
//! propose 1 a request=2/7/3                    a write that node 2 forwarded
//! propose 1 a repeat=1000                      a command of 1,000 times this text
//! change 1 add-voter=4 remove=2 leave=explicit;  change 1 leave-joint
//! change 1 set-storage=2/77                    (also add-learner, add-read-replica, promote, demote, evict)
//! crash 1, restart 1   end a process; what is not on the disk is lost
//! gone 2 1             report to node 2 that a process of node 1 has ended (the last one that did)
//! unreachable 1 2      report to node 1 that the stream to node 2 broke
//! reclaim-space 1      ask node 1 to free disk space (short=true: there is very little)
//! repair-state 1       let node 1 ask for a snapshot that replaces its state
//! fitness 1 low=1/0/0 reach=2/2/1              tell node 1 about all (also priority, delay, slow)
//! inject 1 2 term=3 append prev=1@1 commit=1 2@3=x     deliver a message that no node sent
//! inject 1 2 term=3 snapshot at=2@1                    or a snapshot (with node 2's membership)
//!
//! status, status 1, log 1, disk 1, network, clock 1 (when its next timer is due)
//! ```

mod args;
mod inject;
mod show;

use std::error::Error;
use std::time::Duration;

use balsa_raft_core::{
    Change, Config, Event, Fitness, Incarnation, LeaveMode, Limits, Membership, NodeId, Proposal,
    RoleName, SnapshotMeta, Step, Time, WriteSeq,
};
use bytes::Bytes;
use goldenscript::{Argument, Command, Context};

use args::{Args, Parsed, hard_state, number};

use crate::cluster::{Auto, Cluster, Link, Outcome, State};

/// Runs one script on a fresh cluster.
#[derive(Default)]
pub(crate) struct Runner {
    cluster: Cluster,
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = Args(command.consume_args());
        self.dispatch(&command.name, &mut args)?;
        args.end()?;
        Ok(self.cluster.take_output())
    }
}

impl Runner {
    fn dispatch(&mut self, name: &str, args: &mut Args) -> Outcome {
        match name {
            "cluster" => self.make_cluster(args),
            "given" => self.set_disk(args),
            "start" => self.start(),
            "timeout" | "wake" | "elect" | "advance" | "elapse" => self.time_command(name, args),
            "deliver" | "drop" | "delay" | "release" => self.message_command(name, args),
            "partition" | "cut" | "heal" => self.link_command(name, args),
            "clog" => {
                self.cluster.network.clog((args.node()?, args.node()?));
                Ok(())
            }
            "fitness" => self.report_fitness(args),
            "next-leader" => self.await_next_leader(args),
            "stabilize" => self.cluster.stabilize(),
            "manual" => self.set_auto(args, false),
            "auto" => self.set_auto(args, true),
            "persist" | "apply" | "fetch" | "snapshot" => self.work_command(name, args),
            "propose" | "read" | "transfer" | "change" => self.request_command(name, args),
            "crash" | "restart" | "gone" | "unreachable" | "reclaim-space" | "repair-state" => {
                self.process_command(name, args)
            }
            "damage" | "repair" => {
                let id = args.node()?;
                self.cluster.node(id)?.snapshot_is_damaged = name == "damage";
                Ok(())
            }
            "inject" => inject::inject(&mut self.cluster, args),
            "status" | "log" | "disk" | "network" | "clock" => self.show_command(name, args),
            other => Err(format!("there is no command {other}")),
        }
    }

    fn report_fitness(&mut self, args: &mut Args) -> Outcome {
        let id = args.node()?;
        let mut all = vec![Fitness::default(); self.cluster.nodes.len()];
        for key in ["slow", "low", "reach", "priority", "delay"] {
            let Some(values) = args.optional::<String>(key)? else { continue };
            for (fitness, value) in all.iter_mut().zip(values.split('/')) {
                let value: u32 = value.parse().map_err(|error| format!("{key}: {error}"))?;
                match key {
                    "slow" => fitness.has_slow_disk = value > 0,
                    "low" => fitness.is_low_on_disk = value > 0,
                    "reach" => fitness.reached_voters = value,
                    "priority" => fitness.priority = value,
                    _ => {
                        fitness.quorum_delay =
                            (value > 0).then(|| Duration::from_millis(value.into()))
                    }
                }
            }
        }
        self.cluster.step(id, Event::Fitness((1..).map(NodeId).zip(all).collect()))
    }

    /// Advances the time until another term has a leader, and prints it with the time that took.
    fn await_next_leader(&mut self, args: &mut Args) -> Outcome {
        let leader = |cluster: &Cluster| {
            let statuses = cluster.nodes.values().filter_map(|node| node.status());
            let leaders = statuses.filter(|status| status.role == RoleName::Leader);
            leaders.map(|status| (status.hard_state.term, status.id)).max()
        };
        let before = leader(&self.cluster);
        let start = self.cluster.now;
        let end = start.after(Duration::from_millis(args.optional("within")?.unwrap_or(12_000)));
        while leader(&self.cluster) <= before && self.cluster.now < end {
            self.cluster.elapse_until(self.cluster.now.after(Duration::from_millis(100)))?;
        }

        let output = self.cluster.take_output();
        for line in
            output.lines().filter(|line| line.contains("Stepped") || line.contains("Failed"))
        {
            self.cluster.print(line.trim());
        }
        let elapsed = self.cluster.now.since(start);
        self.cluster.print(match leader(&self.cluster) {
            Some((term, id)) => format!("{id} leads term {term} after {elapsed:?}"),
            None => format!("nobody leads after {elapsed:?}"),
        });
        Ok(())
    }

    fn make_cluster(&mut self, args: &mut Args) -> Outcome {
        let voters: u64 = args.required("nodes")?;
        let learners: u64 = args.optional("learners")?.unwrap_or(0);
        let joining: u64 = args.optional("joining")?.unwrap_or(0);
        let pre_vote = args.optional("pre-vote")?.unwrap_or(true);
        let apply_ahead_after = args.optional("apply-ahead-after")?.map(Duration::from_millis);
        let election_timeout = args.optional("election-timeout")?.map(Duration::from_millis);
        let limits = limits(args)?;
        let start = args.optional("start")?.unwrap_or(true);
        let mut membership = Membership::from_voters((1..=voters).map(NodeId));
        let all = voters + learners + joining;
        for id in (voters + 1..=voters + learners).map(NodeId) {
            membership.members.insert(id, Default::default());
        }
        for id in (1..=all).map(NodeId) {
            let mut config = Config::new(id, Incarnation(0));
            config.pre_vote = pre_vote;
            config.election_timeout = election_timeout.unwrap_or(config.election_timeout);
            config.apply_ahead_after = apply_ahead_after;
            config.limits = limits.clone();
            let known = if id.0 <= voters + learners {
                SnapshotMeta::bootstrap(membership.clone())
            } else {
                SnapshotMeta::default()
            };
            self.cluster.add(config, known, Auto::default());
        }
        if start { self.start() } else { Ok(()) }
    }

    fn set_disk(&mut self, args: &mut Args) -> Outcome {
        let id = args.node()?;
        let hard_state = hard_state(args)?;
        let applied: u64 = args.optional("applied")?.unwrap_or(0);
        let entries = args.entries()?;
        let node = self.cluster.node(id)?;
        node.disk.hard_state = hard_state;
        node.state = State { applied: entries[..applied as usize].to_vec() };
        node.disk.entries = entries;
        Ok(())
    }

    fn start(&mut self) -> Outcome {
        let all: Vec<NodeId> = self.cluster.nodes.keys().copied().collect();
        let running = self.cluster.running();
        let mut down = all.into_iter().filter(|id| !running.contains(id));
        down.try_for_each(|id| self.cluster.boot(id))
    }

    fn time_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let now = self.cluster.now;
        match name {
            "advance" => self.cluster.now = now.after(millis(args)?),
            "elapse" => return self.cluster.elapse_until(now.after(millis(args)?)),
            "timeout" => {
                let id = args.node()?;
                self.cluster.now = now.max(self.next_wakeup(id)?);
                return self.cluster.step(id, Event::Wakeup);
            }
            "elect" => {
                let id = args.node()?;
                let timeout = self.cluster.node(id)?.config.election_timeout;
                self.cluster.now = now.after(timeout).max(self.next_wakeup(id)?);
                self.cluster.step(id, Event::Wakeup)?;
                self.cluster.stabilize()?;
                let role = self.cluster.node(id)?.status().map(|status| status.role);
                if role != Some(RoleName::Leader) {
                    return Err(format!("{id} did not win"));
                }
            }
            _ => {
                let id = args.node()?;
                return self.cluster.step(id, Event::Wakeup);
            }
        }
        Ok(())
    }

    fn next_wakeup(&mut self, id: NodeId) -> Parsed<Time> {
        let raft = self.cluster.node(id)?.raft.as_ref();
        match raft.map(|raft| raft.next_wakeup()) {
            Some(Time::NEVER) => Err(format!("{id} waits for no timer")),
            Some(at) => Ok(at),
            None => Err(format!("{id} is down")),
        }
    }

    fn message_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        if name == "release" {
            let group = args.text()?;
            let packets = self.cluster.network.take_held(&group);
            let packets = packets.ok_or_else(|| format!("no messages are held back as {group}"))?;
            return packets
                .into_iter()
                .try_for_each(|(link, packet)| self.cluster.deliver(link, packet));
        }
        let from = args.optional_node()?.or(args.optional("from")?.map(NodeId));
        let to = args.optional_node()?.or(args.optional("to")?.map(NodeId));
        let count = args.optional("count")?.unwrap_or(usize::MAX);
        if name == "deliver" {
            return if self.cluster.deliver_some(from, to, count)? {
                Ok(())
            } else {
                Err("there is nothing to deliver".to_owned())
            };
        }
        let packets = self.cluster.network.take(from, to, count);
        if packets.is_empty() {
            return Err("there are no messages in flight".to_owned());
        }
        if name == "drop" {
            return packets
                .into_iter()
                .try_for_each(|(link, packet)| self.cluster.lose(link, packet));
        }
        if args.optional("copy")?.unwrap_or(false) {
            let copies = packets.iter().cloned();
            copies.for_each(|(link, packet)| self.cluster.network.push(link, packet));
        }
        let group: String = args.required("as")?;
        self.cluster.network.hold(&group, packets);
        Ok(())
    }

    fn link_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let mut cuts: Vec<Link> = Vec::new();
        match name {
            "heal" => {
                self.cluster.network.heal();
                return Ok(());
            }
            "cut" => {
                let one = args.node()?;
                let other = args.node()?;
                cuts.push((one, other));
                if !args.optional("oneway")?.unwrap_or(false) {
                    cuts.push((other, one));
                }
            }
            _ => {
                let mut inside = Vec::new();
                while let Some(id) = args.optional_node()? {
                    inside.push(id);
                }
                let outside = self.cluster.nodes.keys().filter(|id| !inside.contains(id));
                cuts.extend(
                    outside.flat_map(|out| inside.iter().flat_map(|id| [(*id, *out), (*out, *id)])),
                );
            }
        }
        for link in cuts {
            self.cluster.network.cut(link);
        }
        Ok(())
    }

    fn set_auto(&mut self, args: &mut Args, on: bool) -> Outcome {
        let id = args.node()?;
        let what = args.text()?;
        let auto = &mut self.cluster.node(id)?.auto;
        match what.as_str() {
            "disk" => auto.disk = on,
            "apply" => auto.apply = on,
            "fetch" => auto.fetch = on,
            "snapshot" => auto.snapshot = on,
            other => return Err(format!("{other} is not a kind of work")),
        }
        Ok(())
    }

    fn work_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let id = args.node()?;
        match name {
            "persist" => {
                let up_to = args.optional("up-to")?.map(WriteSeq);
                if args.optional("report")?.unwrap_or(true) {
                    self.cluster.persist(id, up_to)
                } else {
                    self.cluster.node(id)?.perform(up_to);
                    Ok(())
                }
            }
            "apply" if args.optional("report")?.unwrap_or(true) => self.cluster.apply(id),
            "apply" => match self.cluster.node(id)?.apply_one() {
                Some(_) => Ok(()),
                None => Err(format!("{id} has nothing to apply")),
            },
            "fetch" => self.cluster.fetch(id),
            _ => {
                let fails = args.optional("fail")?.unwrap_or(false);
                self.cluster.take_snapshot(id, !fails)
            }
        }
    }

    fn request_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let id = args.node()?;
        let event = match name {
            "propose" => {
                let request = args.request()?;
                let repeat = args.optional("repeat")?.unwrap_or(1);
                let mut proposals = Vec::new();
                while let Some(text) = args.0.next_pos() {
                    let ticket = self.cluster.ticket();
                    let payload = Bytes::from(text.repeat(repeat));
                    proposals.push(Proposal { ticket, format: 0, payload, request });
                }
                Event::Propose(proposals)
            }
            "read" => Event::Read(vec![self.cluster.ticket()]),
            "transfer" => {
                let to = args.optional_node()?;
                Event::TransferLeadership { ticket: self.cluster.ticket(), to }
            }
            _ => {
                let change = change(args)?;
                Event::ChangeMembership { ticket: self.cluster.ticket(), change }
            }
        };
        self.cluster.step(id, event)
    }

    fn process_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let id = args.node()?;
        match name {
            "crash" => self.cluster.crash(id),
            "restart" => {
                self.cluster.crash(id)?;
                self.cluster.boot(id)
            }
            "repair-state" => self.cluster.step(id, Event::RepairState(true)),
            "reclaim-space" => {
                let is_low_on_disk = args.optional("short")?.unwrap_or(false);
                self.cluster.step(id, Event::ReclaimSpace { is_low_on_disk })
            }
            "unreachable" => {
                let peer = args.node()?;
                self.cluster.step(id, Event::PeerUnreachable(peer))
            }
            _ => {
                let peer = args.node()?;
                let node = self.cluster.node(peer)?;
                // If the node is up, the last process that exited is the one before.
                let steps_back = if node.raft.is_some() { 1 } else { 0 };
                let incarnation = Incarnation(node.incarnation().0 - steps_back);
                self.cluster.step(id, Event::PeerGone { peer, incarnation })
            }
        }
    }

    fn show_command(&mut self, name: &str, args: &mut Args) -> Outcome {
        let ids = match args.optional_node()? {
            Some(id) => vec![id],
            None => self.cluster.nodes.keys().copied().collect(),
        };
        match name {
            "status" => ids.into_iter().try_for_each(|id| show::status(&mut self.cluster, id)),
            "network" => show::network(&mut self.cluster),
            "clock" => ids.into_iter().try_for_each(|id| show::clock(&mut self.cluster, id)),
            _ => {
                let of_disk = name == "disk";
                ids.into_iter().try_for_each(|id| show::log(&mut self.cluster, id, of_disk))
            }
        }
    }
}

fn millis(args: &mut Args) -> Parsed<Duration> {
    number(&args.text()?).map(Duration::from_millis)
}

fn limits(args: &mut Args) -> Parsed<Limits> {
    let mut limits = Limits { trailing_bytes: 0, ..Limits::default() };
    let fields: [(&str, &mut u64); 13] = [
        ("message-entries", &mut limits.message_entries),
        ("message-bytes", &mut limits.message_bytes),
        ("inflight-messages", &mut limits.inflight_messages),
        ("inflight-bytes", &mut limits.inflight_bytes),
        ("pending-bytes", &mut limits.pending_bytes),
        ("applying-bytes", &mut limits.applying_bytes),
        ("cached-entries", &mut limits.cached_entries),
        ("cached-bytes", &mut limits.cached_bytes),
        ("waiting-reads", &mut limits.waiting_reads),
        ("snapshot-entries", &mut limits.snapshot_entries),
        ("snapshot-bytes", &mut limits.snapshot_bytes),
        ("trailing-bytes", &mut limits.trailing_bytes),
        ("catch-up-bytes", &mut limits.catch_up_bytes),
    ];
    for (name, field) in fields {
        if let Some(value) = args.optional(name)? {
            *field = value;
        }
    }
    Ok(limits)
}

fn change(args: &mut Args) -> Parsed<Change> {
    let leave = match args.optional::<String>("leave")?.as_deref() {
        None | Some("auto") => LeaveMode::Auto,
        Some("explicit") => LeaveMode::Explicit,
        Some(other) => return Err(format!("leave cannot be {other}")),
    };
    let mut steps = Vec::new();
    for argument in args.0.by_ref() {
        let (what, value) = match argument {
            Argument::Positional(what) if what == "leave-joint" => return Ok(Change::LeaveJoint),
            Argument::KeyValue(what, value) => (what.as_str(), value),
            _ => return Err(format!("{argument} is not a step of a change")),
        };
        if what == "set-storage" {
            let (id, directory) = value.split_once('/').ok_or("set-storage=NODE/DIRECTORY")?;
            let id = NodeId(number(id)?);
            let storage_id = number(directory)?;
            steps.push(Step::SetStorage { id, storage_id });
            continue;
        }
        let id = NodeId(number(value)?);
        steps.push(match what {
            "add-voter" => Step::AddVoter { id, context: Bytes::new() },
            "add-learner" => Step::AddLearner { id, context: Bytes::new() },
            "add-read-replica" => Step::AddReadReplica { id, context: Bytes::new() },
            "evict" => Step::Evict(id),
            "promote" => Step::Promote(id),
            "demote" => Step::Demote(id),
            "remove" => Step::Remove(id),
            other => return Err(format!("{other} is not a step of a change")),
        });
    }
    Ok(Change::Steps { steps, leave })
}
