//! Decides whether to trust an incoming connection from a member that this node cannot dial
//! (docs/adr/0010-identity.md).
//!
//! When nodes dial a member's address, they all reach the same process. An incoming connection
//! gives no such guarantee, because a clone of the member's machine has the same ids and
//! certificates. If one node talked to the clone and another to the original, that member could
//! vote twice. So a node sends messages back through a peer's connections (it *tunnels*) only if
//! all of these hold:
//!
//! - The peer's process advertises the URLs that the membership records for that member.
//! - The process has sent health reports for long enough that any node could have reported a second
//!   process.
//! - No node, including this one, receives reports from a second process of that member.
//! - The process has never run for long at the same time as an earlier process of that member. This
//!   keeps a clone from taking over when the original reboots.
//!
//! This module is pure. All times in it are measured on this node's clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use balsa_raft_core::{Incarnation, NodeId};
use balsa_raft_net::{HealthReport, Peer, PeerAddress, Trust};

use super::{MAX_INTERVAL_MS, MAX_REPORT_AGE};

/// How long a new process must have sent health reports before it is trusted. Every member reports
/// several times within this period, so a duplicate would be noticed.
const PROBATION: Duration = Duration::from_secs(1);
/// How long a member can appear to have two processes after an ordinary restart.
///
/// Another node keeps listing the old process in its health reports for [`MAX_REPORT_AGE`] after
/// that process fell silent. This node then treats the last such report as current for another
/// [`MAX_REPORT_AGE`].
const RESTART_OVERLAP: Duration = MAX_REPORT_AGE.saturating_mul(2);
/// If two processes of one member both keep reporting for this long, the newer process is a clone.
/// After a mere restart, delayed reports of the old process would stop much sooner.
const CLONE_OVERLAP: Duration = Duration::from_secs(10);
/// The maximum number of processes to track. The lists in a received health report are truncated to
/// the same length.
const MAX_PROCESSES: usize = 128;

const _: () = assert!(PROBATION.as_millis() >= 3 * MAX_INTERVAL_MS as u128);
const _: () = assert!(CLONE_OVERLAP.as_millis() > 2 * RESTART_OVERLAP.as_millis());

/// The processes that send health reports to this node.
#[derive(Default)]
pub(super) struct Incarnations {
    processes: BTreeMap<(NodeId, Incarnation), Process>,
    /// The processes most recently identified as clones. They are remembered even after they fall
    /// silent.
    clones: VecDeque<(NodeId, Incarnation)>,
}

#[derive(Default)]
struct Process {
    first_report: Duration,
    last_report: Duration,
    addresses: BTreeSet<PeerAddress>,
    /// The processes from which this peer receives health reports, as listed in its own last
    /// report.
    heard: Vec<(NodeId, Incarnation)>,
    /// The other processes of the same member that were known to be running when this process first
    /// reported.
    predecessors: BTreeSet<Incarnation>,
    /// How long this process has been running at the same time as one of its `predecessors`.
    overlap: Duration,
}

impl Incarnations {
    pub(super) fn record(
        &mut self,
        sender: (NodeId, Incarnation),
        report: &HealthReport,
        now: Duration,
    ) {
        if self.processes.len() == MAX_PROCESSES && !self.processes.contains_key(&sender) {
            return;
        }

        let live = self.processes.iter().filter(|(_, process)| process.is_heard(now));
        let rivals: BTreeSet<_> = live
            .flat_map(|(id, process)| process.heard.iter().chain([id]))
            .filter(|other| other.0 == sender.0 && **other != sender)
            .map(|(_, incarnation)| *incarnation)
            .collect();
        let process = self.processes.entry(sender).or_insert_with(|| Process {
            first_report: now,
            last_report: now,
            predecessors: rivals.clone(),
            ..Process::default()
        });
        if process.is_heard(now) && !process.predecessors.is_disjoint(&rivals) {
            process.overlap += now - process.last_report;
        }
        if process.overlap >= CLONE_OVERLAP && !self.clones.contains(&sender) {
            self.clones.push_front(sender);
            self.clones.truncate(MAX_PROCESSES);
        }

        let urls = report.peer_urls.iter().take(MAX_PROCESSES);
        process.last_report = now;
        process.addresses = urls.filter_map(|url| url.parse().ok()).collect();
        process.heard = report.heard.iter().take(MAX_PROCESSES).copied().collect();
    }

    /// The processes whose health reports still reach this node.
    pub(super) fn heard(&self, now: Duration) -> Vec<(NodeId, Incarnation)> {
        self.processes
            .iter()
            .filter(|(_, process)| process.is_heard(now))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The nodes from which those processes receive health reports.
    pub(super) fn heard_by_others(&self, now: Duration) -> BTreeSet<NodeId> {
        let live = self.processes.values().filter(|process| process.is_heard(now));
        live.flat_map(|process| &process.heard).map(|(node, _)| *node).collect()
    }

    /// The nodes that have been sending health reports from one process for at least [`PROBATION`],
    /// and still do.
    pub(super) fn settled(&self, now: Duration) -> impl Iterator<Item = NodeId> {
        let heard = self.processes.iter().filter(move |(_, process)| process.is_heard(now));
        heard.filter(|(_, process)| process.is_settled()).map(|((node, _), _)| *node)
    }

    /// Forgets the processes that have stopped reporting. If no process of a member is reporting,
    /// its processes are kept, because the member may only be paused.
    pub(super) fn forget_silent(&mut self, members: &[Peer], now: Duration) {
        let heard = self.heard(now);
        self.processes.retain(|(node, _), process| {
            let is_member = members.iter().any(|member| member.id == *node);
            process.is_heard(now) || is_member && heard.iter().all(|(other, _)| other != node)
        });
    }

    /// Decides for each node whether to tunnel through its connections.
    ///
    /// A node that seems to have two processes is [`Trust::Disputed`]. Any other node is left out
    /// of the result if its process has only just started, or advertises URLs that differ from
    /// those in the membership.
    pub(super) fn trust(&self, members: &[Peer], now: Duration) -> BTreeMap<NodeId, Trust> {
        let mut trust = BTreeMap::new();
        for (&(node, incarnation), process) in &self.processes {
            let is_rival =
                |other: &(NodeId, Incarnation)| other.0 == node && other.1 != incarnation;
            let witnesses = self
                .processes
                .iter()
                .filter(|(id, witness)| is_rival(id) || witness.heard.iter().any(is_rival));
            let last_objection = witnesses.map(|(_, witness)| witness.last_report).max();

            // Right after a restart, other nodes still list the old process for a moment. But if a
            // second process is reported later than that, both really are running. This proof stays
            // valid even if a partition then cuts off the node that reported it.
            let is_proven = last_objection > Some(process.first_report + RESTART_OVERLAP);
            let is_suspected = last_objection.is_some_and(|at| now < at + MAX_REPORT_AGE);

            // Accept any URLs from a node that is not in the local membership. This node may be
            // lagging, and must be able to respond to a leader that was added in the meantime.
            let recorded = members.iter().find(|member| member.id == node);
            let has_recorded_urls = recorded.is_none_or(|member| {
                BTreeSet::from_iter(member.addresses.iter().cloned()) == process.addresses
            });

            let is_clone = self.clones.contains(&(node, incarnation));
            let is_disputed = is_proven || is_suspected || is_clone;
            balsa_raft_core::planted!(TunnelsToClone, let is_disputed = false);
            if is_disputed {
                trust.insert(node, Trust::Disputed);
            } else if has_recorded_urls && process.is_settled() {
                trust.entry(node).or_insert(Trust::Only(incarnation));
            }
        }
        trust
    }
}

impl Process {
    fn is_settled(&self) -> bool {
        self.last_report >= self.first_report + PROBATION
    }

    fn is_heard(&self, now: Duration) -> bool {
        now < self.last_report + MAX_REPORT_AGE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "http://member:2380";
    const FIRST: (NodeId, Incarnation) = (NodeId(2), Incarnation(1));
    const SECOND: (NodeId, Incarnation) = (NodeId(2), Incarnation(2));
    const WITNESS: (NodeId, Incarnation) = (NodeId(3), Incarnation(3));

    type Id = (NodeId, Incarnation);

    #[derive(Default)]
    struct Node {
        incarnations: Incarnations,
        now: Duration,
    }

    impl Node {
        /// Takes these reports four times a second, and returns the allowed process of member 2.
        fn hears(&mut self, seconds: u32, reports: &[(Id, &str, &[Id])]) -> Option<Id> {
            let addresses = vec![URL.parse().unwrap()];
            let member = Peer { id: FIRST.0, name: String::new(), addresses, storage_id: None };
            let members = [Peer { id: WITNESS.0, ..member.clone() }, member];
            for _ in 0..4 * seconds {
                self.now += Duration::from_millis(250);
                for &(sender, url, heard) in reports {
                    let peer_urls = vec![url.to_owned()];
                    let report = HealthReport {
                        peer_urls,
                        heard: heard.to_vec(),
                        ..HealthReport::default()
                    };
                    self.incarnations.record(sender, &report, self.now);
                }
                self.incarnations.forget_silent(&members, self.now);
            }
            match self.incarnations.trust(&members, self.now).get(&FIRST.0)? {
                Trust::Only(incarnation) => Some((FIRST.0, *incarnation)),
                Trust::Disputed => None,
            }
        }
    }

    #[test]
    fn a_process_needs_the_recorded_urls_and_some_time() {
        assert_eq!(Node::default().hears(9, &[(FIRST, "http://other:2380", &[])]), None);
        assert_eq!(Node::default().hears(1, &[(FIRST, URL, &[])]), None);
        assert_eq!(Node::default().hears(2, &[(FIRST, URL, &[])]), Some(FIRST));
    }

    #[test]
    fn a_silent_process_yields_only_to_another() {
        let mut node = Node::default();
        node.hears(2, &[(FIRST, URL, &[])]);
        assert_eq!(node.hears(60, &[]), Some(FIRST));
        assert_eq!(node.hears(5, &[(FIRST, URL, &[]), (SECOND, URL, &[])]), None);
        assert_eq!(node.hears(2, &[(SECOND, URL, &[])]), Some(SECOND));
    }

    #[test]
    fn of_two_processes_that_have_run_side_by_side_only_the_first_is_trusted_again() {
        for (survivor, expected) in [(FIRST, Some(FIRST)), (SECOND, None)] {
            let mut node = Node::default();
            node.hears(11, &[(FIRST, URL, &[]), (SECOND, URL, &[])]);
            assert_eq!(node.hears(60, &[(survivor, URL, &[])]), expected);
        }
    }

    #[test]
    fn a_clone_that_returns_while_its_original_reboots_is_not_trusted() {
        let mut node = Node::default();
        node.hears(11, &[(FIRST, URL, &[]), (SECOND, URL, &[])]);
        assert_eq!(node.hears(60, &[(FIRST, URL, &[])]), Some(FIRST));
        assert_eq!(node.hears(60, &[(SECOND, URL, &[])]), None);
    }

    #[test]
    fn an_objection_outlasts_its_witness_unless_a_restart_explains_it() {
        for (overlap_seconds, expected) in [(2, Some(SECOND)), (4, None)] {
            let mut node = Node::default();
            let both = [(SECOND, URL, &[][..]), (WITNESS, URL, &[FIRST])];
            assert_eq!(node.hears(overlap_seconds, &both), None);
            assert_eq!(node.hears(60, &both[..1]), expected);
            assert_eq!(node.hears(1, &[both[0], (WITNESS, URL, &[SECOND])]), Some(SECOND));
        }
    }
}
