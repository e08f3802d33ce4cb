//! Shows the nodes' states to a [`Recording`](crate::recording::Recording).

use raft_core::{Index, Time};

use super::World;
use crate::recording::NodeView;

impl World {
    /// Records the nodes that the last event may have changed.
    pub(super) fn record_nodes(&self) {
        let Some(recording) = self.trace.recording() else { return };
        let mut recording = recording.borrow_mut();
        recording.retain_nodes(|id| self.nodes.contains_key(&id));
        for id in recording.take_touched() {
            let Some(node) = self.nodes.get(&id) else { continue };
            let Some(process) = &node.process else {
                recording.set_down(id);
                continue;
            };
            let (status, disk) = (process.status(), self.checks.known().disks.get(&id));
            // Only the last of the unsynced entries is visible from outside the core.
            let term = |index: Index| {
                let synced = disk.filter(|_| index <= status.durable);
                synced.and_then(|disk| disk.log.term_at(index)).unwrap_or(status.last.term)
            };
            let mut view = NodeView::of(&status, |index| (term(index), String::new()));
            let wakeup = Some(process.driver.next_wakeup()).filter(|at| *at != Time::NEVER);
            view.timer_us = wakeup.map(|at| node.clock.true_time(at).0);
            view.fault = (node.paused_until > self.now).then_some("paused");
            recording.set_node(id, view);
        }
    }
}
