//! Tracks which peer processes are connected, and which have exited.
//!
//! A follower that learns immediately that its leader's process has exited need not wait for an
//! election timeout. A false positive would disrupt a healthy leader, so a process counts as gone
//! only if both hold:
//!
//! 1. every stream from it and to it is closed, and
//! 2. a later dial was refused, or reached a new process of the peer. Each process has a different
//!    incarnation, a random id.
//!
//! The second condition is not met while the network is broken, the process is paused, or the
//! machine has no power. A refused dial does not count for a process that was reached through a
//! tunnel. Dials to such a process fail even while it runs, because of a firewall or an outdated
//! address.
//!
//! Dials and streams run concurrently. A process may start right after a dial was refused, so a
//! dial can only prove the exit of a process that was seen before the dial began. A logical clock
//! orders these events.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use balsa_panics::lock;
use balsa_raft_core::{Incarnation, NodeId};
use tokio_util::sync::CancellationToken;

/// The maximum number of processes that are tracked for one peer. Beyond that, the oldest process
/// without an open stream is forgotten.
///
/// Processes can accumulate if a peer connects to this node but this node never dials it, since
/// only a dial shows that a process has exited.
const MAX_PROCESSES: usize = 16;

/// The processes of all peers that have or had a stream.
#[derive(Default)]
pub(crate) struct PeerProcesses {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A logical clock, which increases with each event.
    now: u64,
    peers: BTreeMap<NodeId, BTreeMap<Incarnation, Process>>,
}

struct Process {
    storage_id: u64,
    /// The value of [`State::now`] when the first stream of this process was opened.
    first_seen: u64,
    /// The number of open streams.
    open: usize,
    /// The value of [`State::now`] when a stream was last closed.
    last_closed: u64,
    /// Whether a dial has reached a newer process of the same peer.
    has_successor: bool,
    /// Whether this process was last reached through a tunnel.
    needs_tunnel: bool,
    /// Cancelling this token closes all streams of the process.
    cut: CancellationToken,
}

/// When an attempt to connect began.
#[derive(Clone, Copy)]
pub(crate) struct DialStart(u64);

/// What [`PeerProcesses::opened`] returns when it registers a new stream.
pub(crate) struct StreamRegistration {
    /// Whether this is the first stream of the process.
    pub first: bool,
    /// Cancelled when the stream must be closed: the process has ended, or is rejected.
    pub cut: CancellationToken,
}

/// What is known about a peer's process after one of its streams has closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CloseOutcome {
    /// Other streams of the same process are open.
    OthersOpen,
    /// The last stream of the process has closed. Dial now to find out whether the process has
    /// exited.
    Last,
    /// The last stream of the process has closed, and the process is known to have exited.
    Gone,
}

impl PeerProcesses {
    /// Records that an attempt to connect begins.
    pub(crate) fn begin_dial(&self) -> DialStart {
        DialStart(self.lock().tick())
    }

    /// Records that a stream from or to the given process of a peer has opened.
    pub(crate) fn opened(
        &self,
        peer: NodeId,
        incarnation: Incarnation,
        storage_id: u64,
    ) -> StreamRegistration {
        let mut state = self.lock();
        let now = state.tick();
        let processes = state.peers.entry(peer).or_default();
        let first = !processes.contains_key(&incarnation);
        if first && processes.len() >= MAX_PROCESSES {
            remove_oldest(processes);
        }

        let process = processes.entry(incarnation).or_insert_with(|| Process {
            storage_id,
            first_seen: now,
            open: 0,
            last_closed: 0,
            has_successor: false,
            needs_tunnel: false,
            cut: CancellationToken::new(),
        });

        process.open += 1;
        StreamRegistration { first, cut: process.cut.clone() }
    }

    /// Records that a stream from or to the given process of a peer has closed. All frames from the
    /// stream must have been delivered before this call.
    pub(crate) fn closed(&self, peer: NodeId, incarnation: Incarnation) -> CloseOutcome {
        let mut state = self.lock();
        let now = state.tick();
        let processes = state.peers.entry(peer).or_default();
        let process = processes.get_mut(&incarnation).expect("a stream that closes was opened");
        process.open -= 1;
        process.last_closed = now;

        if process.open > 0 {
            return CloseOutcome::OthersOpen;
        }
        if !process.has_successor {
            return CloseOutcome::Last;
        }

        processes.remove(&incarnation);
        CloseOutcome::Gone
    }

    /// Handles a dial that began at `start` and was refused. Returns the processes of the peer that
    /// are now known to have exited.
    pub(crate) fn connection_refused(&self, peer: NodeId, start: DialStart) -> Vec<Incarnation> {
        let mut state = self.lock();
        let Some(processes) = state.peers.get_mut(&peer) else { return Vec::new() };
        remove_ended(processes, |process| {
            process.open == 0 && process.last_closed < start.0 && !process.needs_tunnel
        })
    }

    /// Records that a peer's process was reached through a tunnel. A refused dial then does not
    /// prove that the process has exited.
    pub(crate) fn tunnelled(&self, peer: NodeId, incarnation: Incarnation) {
        let mut state = self.lock();
        if let Some(process) = state.peers.entry(peer).or_default().get_mut(&incarnation) {
            process.needs_tunnel = true;
        }
    }

    /// Handles a dial that reached the process `incarnation` of the peer. Any streams of the peer's
    /// older processes are cancelled. Returns the older processes that are now known to have
    /// exited.
    pub(crate) fn reached(
        &self,
        peer: NodeId,
        incarnation: Incarnation,
        start: DialStart,
    ) -> Vec<Incarnation> {
        let mut state = self.lock();
        let Some(processes) = state.peers.get_mut(&peer) else { return Vec::new() };
        for (other, process) in processes.iter_mut() {
            if *other == incarnation {
                process.needs_tunnel = false;
            } else if process.first_seen < start.0 {
                process.has_successor = true;
                process.cut.cancel();
            }
        }
        remove_ended(processes, |process| process.open == 0 && process.has_successor)
    }

    /// Closes the streams of any process of `peer` whose storage id differs from `recorded`, the id
    /// in the membership.
    pub(crate) fn require_storage_id(&self, peer: NodeId, recorded: u64) {
        let state = self.lock();
        for process in state.peers.get(&peer).into_iter().flat_map(BTreeMap::values) {
            if process.storage_id != recorded {
                process.cut.cancel();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }
}

fn remove_ended(
    processes: &mut BTreeMap<Incarnation, Process>,
    has_ended: impl Fn(&Process) -> bool,
) -> Vec<Incarnation> {
    let gone: Vec<_> = processes
        .iter()
        .filter(|(_, process)| has_ended(process))
        .map(|(incarnation, _)| *incarnation)
        .collect();
    for incarnation in &gone {
        processes.remove(incarnation);
    }
    gone
}

fn remove_oldest(processes: &mut BTreeMap<Incarnation, Process>) {
    let closed = processes.iter().filter(|(_, process)| process.open == 0);
    let oldest =
        closed.min_by_key(|(_, process)| process.last_closed).map(|(incarnation, _)| *incarnation);
    if let Some(oldest) = oldest {
        processes.remove(&oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const OLD: Incarnation = Incarnation(10);
    const NEW: Incarnation = Incarnation(11);

    #[test]
    fn a_process_has_ended_after_its_last_stream_and_a_refused_dial() {
        let processes = PeerProcesses::default();
        processes.opened(PEER, OLD, 1);
        processes.opened(PEER, OLD, 1);
        assert_eq!(processes.closed(PEER, OLD), CloseOutcome::OthersOpen);
        assert_eq!(
            processes.connection_refused(PEER, processes.begin_dial()),
            [],
            "one stream is open"
        );
        assert_eq!(processes.closed(PEER, OLD), CloseOutcome::Last);
        assert_eq!(processes.connection_refused(PEER, processes.begin_dial()), [OLD]);
        assert_eq!(
            processes.connection_refused(PEER, processes.begin_dial()),
            [],
            "it is reported only once"
        );
    }

    #[test]
    fn a_refused_dial_that_began_before_the_stream_closed_does_not_count() {
        let processes = PeerProcesses::default();
        let early = processes.begin_dial();
        processes.opened(PEER, OLD, 1);
        processes.closed(PEER, OLD);
        assert_eq!(processes.connection_refused(PEER, early), []);
    }

    #[test]
    fn reaching_another_incarnation_ends_the_earlier_one() {
        let processes = PeerProcesses::default();
        processes.opened(PEER, OLD, 1);
        processes.closed(PEER, OLD);
        let start = processes.begin_dial();
        processes.opened(PEER, NEW, 1);
        assert_eq!(processes.reached(PEER, NEW, start), [OLD]);
    }

    #[test]
    fn open_streams_of_an_earlier_incarnation_are_closed_first() {
        let processes = PeerProcesses::default();
        let cut = processes.opened(PEER, OLD, 1).cut;
        let start = processes.begin_dial();
        processes.opened(PEER, NEW, 1);
        assert_eq!(processes.reached(PEER, NEW, start), []);
        assert!(cut.is_cancelled());
        assert_eq!(processes.closed(PEER, OLD), CloseOutcome::Gone);
    }

    /// A dial reached the old process, which was slow to respond. The new process connected in the
    /// meantime.
    #[test]
    fn a_late_response_of_an_earlier_incarnation_does_not_end_the_later_one() {
        let processes = PeerProcesses::default();
        let early = processes.begin_dial();
        let cut = processes.opened(PEER, NEW, 1).cut;
        assert_eq!(processes.reached(PEER, OLD, early), []);
        assert!(!cut.is_cancelled());
        assert_eq!(processes.closed(PEER, NEW), CloseOutcome::Last);
    }

    #[test]
    fn the_number_of_processes_of_a_peer_is_limited() {
        let processes = PeerProcesses::default();
        for process in 0..100 {
            processes.opened(PEER, Incarnation(process), 1);
            processes.closed(PEER, Incarnation(process));
        }
        let gone = processes.connection_refused(PEER, processes.begin_dial());
        assert_eq!(gone.len(), MAX_PROCESSES);
        assert!(gone.contains(&Incarnation(99)));
    }

    #[test]
    fn streams_of_another_data_directory_are_cut() {
        let processes = PeerProcesses::default();
        let right = processes.opened(PEER, OLD, 1).cut;
        let wrong = processes.opened(PEER, NEW, 2).cut;
        processes.require_storage_id(PEER, 1);
        assert!(!right.is_cancelled());
        assert!(wrong.is_cancelled());
    }
}
