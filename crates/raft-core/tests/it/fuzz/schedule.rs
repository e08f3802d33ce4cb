//! Draws and performs the next event.

use std::time::Duration;

use balsa_raft_core::{
    Change, Event, Incarnation, Index, LeaveMode, NodeId, Proposal, RequestId, RoleName, Step,
    Ticket, Time, WriteSeq,
};
use bytes::Bytes;

use super::FuzzRun;
use crate::cluster::Outcome;

impl FuzzRun {
    /// Performs one random event on a random node. If the core has stopped the node permanently,
    /// its process may exit. A node that is down may restart.
    pub(super) fn random_event(&mut self) -> Outcome {
        let id = *self.rng.pick(&self.ids).unwrap();
        let node = &self.cluster.nodes[&id];
        if node.raft.is_none() {
            return if node.stopped.is_none() && self.rng.percent(20) {
                self.cluster.boot(id)
            } else {
                Ok(())
            };
        }
        if node.stopped.is_some() && self.rng.percent(20) {
            return self.cluster.crash(id);
        }
        match self.rng.below(100) {
            0..=39 => self.packet(),
            40..=54 => self.write(id),
            55..=66 => self.work(id),
            67..=75 => self.wake(id),
            76..=79 => {
                let pause = Duration::from_millis(self.rng.below(120));
                self.cluster.now = self.cluster.now.after(pause);
                Ok(())
            }
            80..=92 => self.request(id),
            93..=95 => self.repeat_report(id),
            _ if self.rng.percent(self.fault_percent) => self.fault(id),
            _ => Ok(()),
        }
    }

    /// Delivers a packet, perhaps out of order or twice, or loses it.
    fn packet(&mut self) -> Outcome {
        let links = self.cluster.network.links();
        if links.is_empty() {
            return Ok(());
        }
        let (link, waiting) = *self.rng.pick(&links).unwrap();
        let position =
            if self.rng.percent(75) { 0 } else { self.rng.below(waiting as u64) as usize };
        let Some(packet) = self.cluster.network.take_one(link, position) else { return Ok(()) };
        match self.rng.below(100) {
            0..=4 => self.cluster.lose(link, packet),
            5..=9 => {
                self.cluster.network.push(link, packet.clone());
                self.cluster.deliver(link, packet)
            }
            _ => self.cluster.deliver(link, packet),
        }
    }

    /// Performs some writes, and perhaps reports them.
    fn write(&mut self, id: NodeId) -> Outcome {
        let writes: Vec<WriteSeq> =
            self.cluster.node(id)?.writes.iter().map(|write| write.seq).collect();
        if writes.is_empty() {
            return Ok(());
        }
        let up_to = Some(*self.rng.pick(&writes).unwrap());
        if self.rng.percent(85) {
            return self.cluster.persist(id, up_to);
        }
        self.cluster.node(id)?.perform(up_to);
        Ok(())
    }

    /// Does pending work, or fails it.
    fn work(&mut self, id: NodeId) -> Outcome {
        let node = &self.cluster.nodes[&id];
        match self.rng.below(4) {
            0 | 1 if !node.batches.is_empty() => self.cluster.apply(id),
            2 if !node.fetches.is_empty() => self.cluster.fetch(id),
            3 if node.snapshot_wanted => {
                let succeeds = self.rng.percent(85);
                self.cluster.take_snapshot(id, succeeds)
            }
            _ => Ok(()),
        }
    }

    /// Fires a timer, on time or after a pause.
    fn wake(&mut self, id: NodeId) -> Outcome {
        let at =
            self.cluster.nodes[&id].raft.as_ref().map_or(Time::NEVER, |raft| raft.next_wakeup());
        let is_soon = at.since(self.cluster.now) < Duration::from_millis(300);
        if at == Time::NEVER || !(is_soon || self.rng.percent(15)) {
            return Ok(());
        }
        self.cluster.now = self.cluster.now.max(at);
        self.cluster.step(id, Event::Wakeup)
    }

    pub(super) fn ticket(&mut self, id: NodeId) -> Ticket {
        let ticket = self.cluster.ticket();
        self.requests.push((ticket, id, self.cluster.nodes[&id].boots));
        ticket
    }

    pub(super) fn propose(&mut self, id: NodeId, count: u64) -> Outcome {
        let mut proposals = Vec::new();
        for _ in 0..count {
            self.commands += 1;
            let payload = Bytes::from(format!("c{}", self.commands));
            let forwarded =
                RequestId { node: id, incarnation: Incarnation(0), counter: self.commands };
            let request = Some(forwarded).filter(|_| self.commands.is_multiple_of(2));
            proposals.push(Proposal { ticket: self.ticket(id), format: 0, payload, request });
        }
        self.cluster.step(id, Event::Propose(proposals))
    }

    pub(super) fn read(&mut self, id: NodeId) -> Outcome {
        let ticket = self.ticket(id);
        self.cluster.step(id, Event::Read(vec![ticket]))
    }

    /// A random node that believes it leads, if there is one.
    fn any_leader(&mut self) -> Option<NodeId> {
        let leads = |id: &NodeId| {
            let node = &self.cluster.nodes[id];
            node.stopped.is_none()
                && node.raft.as_ref().is_some_and(|raft| raft.status().role == RoleName::Leader)
        };
        let leaders: Vec<NodeId> = self.ids.iter().copied().filter(leads).collect();
        self.rng.pick(&leaders).copied()
    }

    fn request(&mut self, id: NodeId) -> Outcome {
        // Other nodes reject most requests.
        let id = self.any_leader().filter(|_| self.rng.percent(75)).unwrap_or(id);
        match self.rng.below(24) {
            0..=8 => {
                let count = 1 + self.rng.below(3);
                self.propose(id, count)
            }
            9..=13 => self.read(id),
            14..=16 => {
                let to = Some(*self.rng.pick(&self.ids).unwrap()).filter(|_| self.rng.percent(50));
                let ticket = self.ticket(id);
                self.cluster.step(id, Event::TransferLeadership { ticket, to })
            }
            17 => {
                let is_low_on_disk = self.rng.percent(50);
                self.cluster.step(id, Event::ReclaimSpace { is_low_on_disk })
            }
            18 => {
                let is_wanted = self.rng.percent(80);
                self.cluster.step(id, Event::RepairState(is_wanted))
            }
            19 => {
                let purge_through = Index(self.rng.below(20));
                self.cluster.step(id, Event::RenewSnapshot { purge_through })
            }
            _ => self.change(id),
        }
    }

    /// Requests a membership change of up to three steps, which may be invalid.
    fn change(&mut self, id: NodeId) -> Outcome {
        // Several random steps are seldom valid together.
        let count = if self.rng.percent(60) { 1 } else { 2 + self.rng.below(2) };
        let steps = (0..count).map(|_| {
            let id = *self.rng.pick(&self.ids).unwrap();
            match self.rng.below(6) {
                0 | 1 => Step::AddVoter { id, context: Bytes::new() },
                2 => Step::AddLearner { id, context: Bytes::new() },
                3 => Step::Promote(id),
                4 => Step::Demote(id),
                _ => Step::Remove(id),
            }
        });
        let steps = steps.collect();
        let leave = if self.rng.percent(30) { LeaveMode::Explicit } else { LeaveMode::Auto };
        let change =
            if self.rng.percent(20) { Change::LeaveJoint } else { Change::Steps { steps, leave } };
        let ticket = self.ticket(id);
        self.cluster.step(id, Event::ChangeMembership { ticket, change })
    }

    /// Repeats an earlier completion report.
    fn repeat_report(&mut self, id: NodeId) -> Outcome {
        let node = &self.cluster.nodes[&id];
        let Some(status) = node.status() else { return Ok(()) };
        let performed = node.performed.0;
        let snapshot = node.snapshot.0.clone();
        let event = match self.rng.below(3) {
            0 => Event::Persisted(WriteSeq(self.rng.below(performed + 1))),
            1 => Event::Applied(Index(self.rng.below(status.applied.0 + 1))),
            _ => Event::SnapshotTaken(snapshot),
        };
        self.cluster.step_quietly(id, event)
    }

    /// Kills a process, cuts or repairs links, or reports, possibly wrongly, that a peer's process
    /// has exited.
    fn fault(&mut self, id: NodeId) -> Outcome {
        let peer = *self.rng.pick(&self.ids).unwrap();
        match self.rng.below(8) {
            0 | 1 => self.cluster.crash(id),
            2 => {
                self.cluster.network.cut((id, peer));
                if self.rng.percent(70) {
                    self.cluster.network.cut((peer, id));
                }
                Ok(())
            }
            3 | 4 => {
                self.cluster.network.heal();
                Ok(())
            }
            5 => self.cluster.step(id, Event::PeerUnreachable(peer)),
            _ => {
                // If the peer is up, the last process that exited is the one before. Sometimes the
                // report is about the running process.
                let last = self.cluster.nodes[&peer].incarnation();
                let is_up = self.cluster.nodes[&peer].raft.is_some();
                let steps_back = u64::from(is_up && self.rng.percent(80));
                let incarnation = Incarnation(last.0 - steps_back);
                self.cluster.step(id, Event::PeerGone { peer, incarnation })
            }
        }
    }

    /// Ends all faults: work is done automatically, finished work is reported, and all nodes run.
    pub(super) fn heal(&mut self) -> Outcome {
        self.cluster.network.heal();
        for id in self.ids.clone() {
            let node = self.cluster.node(id)?;
            node.auto = Default::default();
            if node.raft.is_none() && node.stopped.is_none() {
                self.cluster.boot(id)?;
            }
            if self.cluster.nodes[&id].raft.is_some() {
                self.cluster.persist(id, None)?;
            }
        }
        Ok(())
    }

    /// Terminates the processes that stopped permanently.
    pub(super) fn end_stopped(&mut self) -> Outcome {
        let has_stopped = |id: &NodeId| {
            let node = &self.cluster.nodes[id];
            node.raft.is_some() && node.stopped.is_some()
        };
        let stopped: Vec<NodeId> = self.ids.iter().copied().filter(has_stopped).collect();
        stopped.into_iter().try_for_each(|id| self.cluster.crash(id))
    }
}
