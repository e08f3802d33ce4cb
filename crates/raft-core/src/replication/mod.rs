//! The leader's side of log replication (Raft paper, section 5.3). `receive.rs` is the follower's
//! side.
//!
//! The leader tracks each peer's [`Progress`] and updates it from the peer's responses. Appends are
//! pipelined. Old entries are not in memory, so the core asks the caller to read them from disk
//! ([`Effect::Fetch`]) before sending them. A peer that needs purged entries gets a snapshot.
//! Heartbeats keep followers from campaigning, carry the commit index, and confirm reads.
//!
//! Read replicas are treated differently, to keep their cost for the leader low:
//!
//! - A replica gets an entry only after the entry is committed. It therefore does not compete with
//!   the voters for bandwidth before the commit, and needs no second message with the commit index.
//! - A replica acknowledges many appends at once.
//! - Replicas that are catching up take turns; see `turns.rs`.

mod progress;
mod receive;
mod retention;
mod turns;

use crate::effect::{Effect, Effects, IgnoreReason};
use crate::entry::Entry;
use crate::event::Delivery;
use crate::history::PeerHistory;
use crate::invariant::invariant;
use crate::message::{Body, Round, StateStatus};
use crate::raft::Raft;
use crate::repair::PeerRepair;
use crate::role::Role;
use crate::types::{Index, LogId, NodeId, TransferId};

pub(crate) use progress::{PendingFetch, Progress, SendMode};

impl Raft {
    /// Sends each peer what it needs, within the limits. Appends do not wait for the leader's disk,
    /// so the leader and its followers write in parallel (thesis, section 10.2.1).
    pub(crate) fn replicate_to_all(&mut self, fx: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let peers = leader.peers.iter();
        let mut order: Vec<_> =
            peers.map(|(id, peer)| (peer.is_read_replica, peer.last_turn, *id)).collect();
        order.sort_unstable();
        order.into_iter().for_each(|(.., id)| self.replicate_to(id, fx));
    }

    fn replicate_to(&mut self, id: NodeId, fx: &mut Effects) {
        loop {
            let Role::Leader(leader) = &self.role else { return };
            let Some(peer) = leader.peers.get(&id) else { return };
            match self.next_action(peer) {
                SendAction::Nothing => return,
                action if peer.is_read_replica && !self.has_turn(leader, peer, &action) => return,
                SendAction::Entries(last) => {
                    let first = peer.next;
                    let entries = self.log.cache().range(first, last);
                    let entries = self.cut_to_message(entries);
                    self.send_append(id, entries, fx);
                }
                SendAction::Fetch(last) => {
                    self.fetch_for_peer(id, last, fx);
                    return;
                }
                SendAction::Snapshot => {
                    self.send_snapshot(id, fx);
                    return;
                }
                SendAction::Empty => {
                    self.send_append(id, Vec::new(), fx);
                    return;
                }
            }
        }
    }

    fn next_action(&self, peer: &Progress) -> SendAction {
        if peer.history != PeerHistory::Same {
            return SendAction::Nothing;
        }

        let last = if peer.is_read_replica { self.commit } else { self.log.last_index() };
        let probing = match &peer.mode {
            SendMode::Probe { waiting: true } | SendMode::Snapshot { .. } => {
                return SendAction::Nothing;
            }
            SendMode::Probe { waiting: false } => true,
            SendMode::Replicate(_) if peer.next > last => {
                let needs_commit = peer.sent_commit < self.commit;
                return if needs_commit { SendAction::Empty } else { SendAction::Nothing };
            }
            // The entries that the peer needs are purged, so no response to an in-flight append can
            // help.
            SendMode::Replicate(_) if peer.next < self.log.summary().first_index() => true,
            SendMode::Replicate(inflight) if inflight.is_full(&self.config.limits) => {
                return SendAction::Nothing;
            }
            SendMode::Replicate(_) => false,
        };

        if peer.next < self.log.summary().first_index() {
            planted!(NoSnapshotForUnknown if peer.matched == Index::ZERO, return SendAction::Nothing);
            if peer.can_install() { SendAction::Snapshot } else { SendAction::Nothing }
        } else if peer.fetch.is_some() {
            SendAction::Nothing
        } else if probing && peer.next > last {
            SendAction::Empty
        } else {
            self.source_of(peer.next, last)
        }
    }

    /// Decides whether the entries from `next` to `last` can be sent from the cache, or must be
    /// fetched from disk.
    fn source_of(&self, next: Index, last: Index) -> SendAction {
        planted!(_ if self.fetches_durable(next), return SendAction::Fetch(self.durable_up_to(last)));
        let first_cached = self.log.cache().first();
        if next < first_cached {
            SendAction::Fetch(last.min(first_cached.prev()))
        } else {
            SendAction::Entries(last)
        }
    }

    /// Takes as many entries as fit in one append message, but always at least one.
    fn cut_to_message<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> Vec<Entry> {
        let limits = &self.config.limits;
        let mut bytes = 0;
        let mut message = Vec::new();
        for entry in entries.take(limits.message_entries as usize) {
            bytes += entry.size();
            if bytes > limits.message_bytes && !message.is_empty() {
                break;
            }
            message.push(entry.clone());
        }
        message
    }

    /// Sends an append that begins at the peer's `next`. It may have no entries.
    fn send_append(&mut self, id: NodeId, entries: Vec<Entry>, fx: &mut Effects) {
        let commit = self.commit;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&id) else { return };
        let before = peer.next.prev();
        let term = self.log.summary().term_at(before).expect("the entry before is in the log");

        if let Some(last) = entries.last() {
            assert_eq!(entries[0].index, peer.next, "appends continue where the last one ended");
            match &mut peer.mode {
                SendMode::Replicate(inflight) => {
                    inflight.push(last.index, entries.iter().map(Entry::size).sum());
                    peer.next = last.index.next();
                    peer.standing.sent = peer.standing.sent.max(last.index);
                }
                SendMode::Probe { .. } | SendMode::Snapshot { .. } => {}
            }
        }

        if let SendMode::Probe { waiting } = &mut peer.mode {
            *waiting = true;
        }

        peer.sent_commit = commit;
        let prev = LogId { term, index: before };
        self.send(id, Body::Append { prev, entries, commit }, fx);
    }

    /// Asks the caller to send a snapshot to a peer. The new transfer supersedes any earlier
    /// transfer to that peer.
    fn send_snapshot(&mut self, id: NodeId, fx: &mut Effects) {
        self.counter += 1;
        let transfer = TransferId { incarnation: self.config.incarnation, counter: self.counter };
        let index = self.snapshots.newest;
        invariant!(index >= self.log.summary().base().index, "purged entries are in a snapshot");

        let term = self.hard_state.term;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&id) else { return };
        let is_retry = peer.is_catching_up;
        peer.mode = SendMode::Snapshot { id: transfer, index, delivered_at: None, is_retry };
        peer.fetch = None;
        peer.repair = PeerRepair::default();
        peer.is_catching_up = true;
        peer.take_turn(transfer.counter);
        fx.push(Effect::SendSnapshot { to: id, term, id: transfer });
    }

    /// Asks the caller to read entries from disk, starting at the peer's `next`. Reading old
    /// entries on demand means that the leader need not keep them in memory for a slow follower.
    fn fetch_for_peer(&mut self, id: NodeId, last: Index, fx: &mut Effects) {
        self.counter += 1;
        let fetch = self.counter;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&id) else { return };
        peer.fetch = Some(PendingFetch { id: fetch, first: peer.next });
        peer.take_turn(fetch);

        let limits = &self.config.limits;
        let last = last.min(Index(peer.next.0.saturating_add(limits.message_entries - 1)));
        fx.push(Effect::Fetch {
            id: fetch,
            epoch: self.log.epoch(),
            first: peer.next,
            last,
            max_bytes: limits.message_bytes,
            for_state: false,
        });
    }

    /// Handles entries that were fetched from disk for a peer. The log may have changed during the
    /// fetch, so the entries are sent only if they are still in the log with the same terms
    /// (docs/rules.md, rule 7).
    pub(crate) fn on_fetched(
        &mut self,
        id: u64,
        epoch: u64,
        entries: Option<Vec<Entry>>,
        fx: &mut Effects,
    ) {
        if self.apply.end_fetch(id) {
            self.on_fetched_for_state(entries, fx);
            return;
        }

        let is_outdated = epoch != self.log.epoch();
        planted!(FetchUnchecked, let (id, is_outdated) = (self.misdirect(id, &entries), false));

        let Some((node, peer)) = self.peer_of_fetch(id) else {
            fx.push(Effect::Ignored { from: None, reason: IgnoreReason::Stale });
            return;
        };
        let first = peer.fetch.take().map(|fetch| fetch.first);

        let may_send = match &peer.mode {
            SendMode::Probe { waiting } => !waiting,
            SendMode::Replicate(_) => true,
            SendMode::Snapshot { .. } => false,
        };
        if !may_send || first != Some(peer.next) || is_outdated {
            fx.push(Effect::Ignored { from: None, reason: IgnoreReason::Stale });
            return;
        }

        match entries.filter(|entries| self.are_in_log(first, entries)) {
            Some(entries) => self.send_append(node, entries, fx),
            // The entries were purged in the meantime, or are unreadable. The leader retries after
            // the next heartbeat response.
            None => {
                if let Some((_, peer)) = self.peer(node) {
                    peer.probe(peer.next, true);
                }
                fx.push(Effect::Ignored { from: None, reason: IgnoreReason::Stale });
            }
        }
    }

    /// Whether the fetched `entries` are consecutive, begin at the index `first`, and are all still
    /// in this node's log.
    pub(crate) fn are_in_log(&self, first: Option<Index>, entries: &[Entry]) -> bool {
        let begins = entries.first().map(|entry| entry.index);
        planted!(FetchUnchecked, return begins == first);
        begins == first
            && entries.windows(2).all(|pair| pair[1].index == pair[0].index.next())
            && entries.iter().all(|entry| self.log.summary().holds(entry.position()))
            && first > Some(self.log.summary().base().index)
    }

    fn peer_of_fetch(&mut self, id: u64) -> Option<(NodeId, &mut Progress)> {
        let Role::Leader(leader) = &mut self.role else { return None };
        let mut peers = leader.peers.iter_mut();
        peers
            .find(|(_, peer)| peer.fetch.is_some_and(|fetch| fetch.id == id))
            .map(|(node, peer)| (*node, peer))
    }

    /// A peer's progress, if this node is the leader and knows the peer.
    pub(crate) fn peer(&mut self, id: NodeId) -> Option<(NodeId, &mut Progress)> {
        match &mut self.role {
            Role::Leader(leader) => leader.peers.get_mut(&id).map(|peer| (id, peer)),
            _ => None,
        }
    }

    /// Handles a follower's acknowledgement that all entries up to `matched` are durable.
    pub(crate) fn on_append_accepted(&mut self, from: NodeId, matched: Index, fx: &mut Effects) {
        let last = self.log.last_index();
        planted!(AcknowledgesAllSent, let matched = matched.max(self.last_sent_to(from)));
        match self.peer(from) {
            Some((_, peer)) if matched <= last => peer.acknowledge(matched),
            Some(_) => self.ignore(from, IgnoreReason::Malformed, fx),
            None => self.ignore(from, IgnoreReason::WrongRole, fx),
        }
    }

    /// Handles a follower's rejection of an append. The follower lacks the entry that precedes the
    /// appended entries.
    ///
    /// Messages may be duplicated and reordered, so the leader ignores a rejection of anything but
    /// its current request (docs/rules.md, rule 10). Acting on a stale rejection would resend
    /// entries that the follower already has.
    pub(crate) fn on_append_rejected(
        &mut self,
        from: NodeId,
        prev: Index,
        hint: LogId,
        fx: &mut Effects,
    ) {
        // No entry after `last_candidate` can match the peer's log (Raft paper, end of section
        // 5.3). If that entry is purged, `next` is before the first entry of this log, and the peer
        // gets a snapshot.
        let last_candidate = self.log.summary().last_at_most(hint.index, hint.term);
        let next = last_candidate.map_or(self.log.summary().base().index, |at| at.index.next());

        let Some((_, peer)) = self.peer(from) else {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        };

        let is_current = match &peer.mode {
            SendMode::Replicate(_) => prev > peer.matched,
            SendMode::Probe { .. } => prev == peer.next.prev(),
            SendMode::Snapshot { .. } => false,
        };
        if is_current && hint.index < prev {
            peer.probe(next, false);
        } else {
            self.ignore(from, IgnoreReason::Stale, fx);
        }
    }

    /// Handles a follower's acknowledgement of a snapshot. The follower has either accepted the
    /// snapshot, or found that it did not need it.
    pub(crate) fn on_snapshot_ack(
        &mut self,
        from: NodeId,
        id: TransferId,
        matched: Index,
        fx: &mut Effects,
    ) {
        let last = self.log.last_index();
        let Some((_, peer)) = self.peer(from) else {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        };

        // The reported health may be outdated, since the peer may be replacing its state now.
        peer.state_status.take_if(|state_status| *state_status != StateStatus::StateHangs);
        let is_current = matches!(peer.mode, SendMode::Snapshot { id: sent, .. } if sent == id);
        planted!(SnapshotAckByTermAlone, let (is_current, matched) = peer.accept_any_ack(matched));

        if matched > last {
            self.ignore(from, IgnoreReason::Malformed, fx);
        } else if is_current {
            peer.matched = peer.matched.max(matched);
            peer.replicate();
        } else {
            // The response belongs to an earlier transfer or to a repair, but still proves that the
            // entries up to `matched` are durable.
            peer.acknowledge(matched);
            self.ignore(from, IgnoreReason::Stale, fx);
        }
    }

    /// Handles the end of a snapshot transfer. This does not mean that the snapshot is installed:
    /// the follower acknowledges that in a separate message.
    pub(crate) fn on_snapshot_sent(
        &mut self,
        to: NodeId,
        id: TransferId,
        delivery: Delivery,
        fx: &mut Effects,
    ) {
        if self.end_repair_transfer(to, id) {
            return self.snapshots.on_sent(delivery);
        }

        let now = self.now;
        match self.peer(to) {
            Some((_, peer)) => match &mut peer.mode {
                SendMode::Snapshot { id: current, delivered_at, .. } if *current == id => {
                    match delivery {
                        Delivery::Complete => {
                            delivered_at.get_or_insert(now);
                        }
                        Delivery::Failed | Delivery::Unreadable => {
                            peer.probe(peer.matched.next(), true);
                        }
                    }
                    self.snapshots.on_sent(delivery);
                }
                _ => self.ignore(to, IgnoreReason::Stale, fx),
            },
            None => self.ignore(to, IgnoreReason::Stale, fx),
        }
    }

    /// Handles a broken stream to a peer. Unacknowledged appends may be lost, so replication
    /// resumes after the match index once the peer responds (docs/rules.md, rule 10).
    pub(crate) fn on_peer_unreachable(&mut self, peer: NodeId) {
        if let Some((_, progress)) = self.peer(peer)
            && let SendMode::Replicate(_) | SendMode::Probe { .. } = progress.mode
        {
            progress.probe(progress.matched.next(), true);
        }
    }

    /// Sends a heartbeat of the newest round to all peers.
    pub(crate) fn broadcast_heartbeat(&mut self, fx: &mut Effects) {
        let commit = self.commit;
        let members = self.catching_up().filter(|(id, _)| !self.membership().is_read_replica(*id));
        self.snapshots.keep_log_from = members.map(|(_, needed)| needed).min();

        let Role::Leader(leader) = &mut self.role else { return };
        for peer in leader.peers.values_mut() {
            if let Some(removal) = &mut peer.removal
                && removal.informed_in_round.is_none()
                && commit.min(peer.matched) >= removal.index
            {
                // This round informs the removed peer, so its response completes the removal.
                removal.informed_in_round = Some(leader.reads.begin_round());
            }
        }

        let peers: Vec<NodeId> = leader.peers.keys().copied().collect();
        peers.into_iter().for_each(|id| self.send_heartbeat(id, fx));
        self.purge_kept_entries(fx);
    }

    /// Sends a heartbeat of the newest round to one peer.
    pub(crate) fn send_heartbeat(&mut self, id: NodeId, fx: &mut Effects) {
        let keep_log_from = self.snapshots.keep_log_from;
        let Role::Leader(leader) = &self.role else { return };
        let Some(peer) = leader.peers.get(&id) else { return };
        if peer.history == PeerHistory::Diverged {
            return;
        }

        // Cap the commit index at the match index. The follower's log may have a longer tail from
        // an earlier term (docs/rules.md, rule 1).
        let round = leader.reads.round();
        let commit = self.commit.min(peer.matched);
        self.send(id, Body::Heartbeat { round, commit, keep_log_from }, fx);
    }

    /// Handles a heartbeat response. If the follower lacks entries that were sent, a message may
    /// have been lost, and the leader sends an empty append to find out.
    pub(crate) fn on_heartbeat_ack(
        &mut self,
        from: NodeId,
        round: Round,
        verified: Index,
        fx: &mut Effects,
    ) {
        let now = self.now;
        let heartbeat_interval = self.config.heartbeat_interval;
        let window_bytes = self.config.limits.inflight_bytes;
        let timeout = self.config.election_timeout;
        let base = self.log.summary().base().index;
        let last = self.log.last_index();
        let Some((id, peer)) = self.peer(from) else {
            self.ignore(from, IgnoreReason::WrongRole, fx);
            return;
        };

        peer.confirmed = peer.confirmed.max(round);

        // A removed follower knows that its removal is committed only if its log is verified up to
        // that entry. After a restart the log is verified again.
        let informed_in_round = peer
            .removal
            .filter(|removal| verified >= removal.index)
            .and_then(|removal| removal.informed_in_round);

        let mut checks_for_loss = false;
        match &mut peer.mode {
            // The heartbeat response shows that the logs match. Start pipelining now, without
            // waiting for the peer to sync and acknowledge the probe.
            SendMode::Probe { .. } if (peer.next..=last).contains(&verified) => {
                peer.replicate();
                peer.next = verified.next();
            }
            // The entries that the peer needs are purged. Stop waiting for a response to the probe,
            // so that a snapshot is sent.
            SendMode::Probe { waiting } if peer.next <= base => *waiting = false,
            // The probe may be lost, or still in transit on a slow link. Repeat it as an empty
            // append, so that its entries are not sent twice.
            SendMode::Probe { waiting } => checks_for_loss = *waiting,
            SendMode::Replicate(inflight) => {
                inflight.received = verified;
                let sent = peer.next.prev();
                // A read replica delays its acknowledgements.
                let can_wait =
                    peer.is_read_replica && verified >= sent && inflight.bytes < window_bytes;
                let check_interval = if can_wait { timeout } else { heartbeat_interval };
                checks_for_loss = sent >= base
                    && (peer.matched < sent || verified < sent)
                    && peer.checked_at.after(check_interval) <= now;
            }
            SendMode::Snapshot { index, delivered_at, .. } => {
                // The peer received the whole snapshot, but no `SnapshotAck` arrived.
                if delivered_at.is_some_and(|at| at.after(timeout) <= now) {
                    if verified >= *index && *index >= base {
                        // The peer accepted the snapshot, and is either still installing it or its
                        // response was lost. It will respond to an empty append once it is done. Do
                        // not send a snapshot again: the leader would send its newest one, and
                        // could then purge entries that the peer needs after the first snapshot.
                        *delivered_at = Some(now);
                        peer.next = index.next();
                        checks_for_loss = true;
                    } else {
                        peer.probe(peer.matched.next(), false);
                    }
                }
            }
        }
        if checks_for_loss {
            peer.checked_at = now;
        }

        if informed_in_round.is_some_and(|informed_in_round| round >= informed_in_round) {
            if let Role::Leader(leader) = &mut self.role {
                leader.peers.remove(&id);
            }
        } else if checks_for_loss {
            self.send_append(id, Vec::new(), fx);
        }
    }
}

/// What a peer needs next.
pub(crate) enum SendAction {
    /// Nothing for now: the in-flight window is full, a response is pending, or the peer is up to
    /// date.
    Nothing,
    /// Entries from memory, up to and including this one.
    Entries(Index),
    /// Entries from disk, up to and including this one.
    Fetch(Index),
    /// A snapshot, since the log no longer has the entries.
    Snapshot,
    /// An empty append, to find the match index or to send the commit index.
    Empty,
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Config;
    use crate::entry::EntryKind;
    use crate::log::{LogSummary, PersistentState, SnapshotMeta};
    use crate::membership::Membership;
    use crate::types::{HardState, Incarnation, Term};

    fn entry((index, term): (u64, u64)) -> Entry {
        let term = Term(term);
        let index = Index(index);
        let kind = EntryKind::COMMAND;
        Entry { term, index, kind, format: 0, payload: Bytes::new(), request: None }
    }

    /// A node whose log begins after entry 2 of term 1. It holds the entries 3 and 4 of term 2, and
    /// entry 5 of term 3.
    fn raft() -> Raft {
        let membership = Membership::from_voters([NodeId(1)]);
        let mut log = LogSummary::new(SnapshotMeta { position: LogId::new(1, 2), membership });
        for entry in [(3, 2), (4, 2), (5, 3)].map(entry) {
            log.append(&entry).expect("append entry");
        }
        let hard_state = HardState { term: Term(3), vote: None };
        let applied = Index(2);
        let committed = Index(2);
        let snapshot = Index(2);
        let saved = PersistentState { hard_state, log, applied, committed, snapshot };
        Raft::restore(Config::new(NodeId(1), Incarnation(1)), saved, crate::Time(0))
            .expect("restore core")
    }

    #[test]
    fn fetched_entries_must_match_the_log() {
        let raft = raft();
        let are_in_log = |first, entries: &[(u64, u64)]| {
            let entries: Vec<Entry> = entries.iter().copied().map(entry).collect();
            raft.are_in_log(Some(Index(first)), &entries)
        };
        assert!(are_in_log(3, &[(3, 2), (4, 2), (5, 3)]));
        assert!(!are_in_log(3, &[(4, 2)]), "it begins elsewhere");
        assert!(!are_in_log(3, &[(3, 2), (5, 3)]), "one is missing");
        assert!(!are_in_log(3, &[(3, 1)]), "the log holds an entry of another term there");
        assert!(!are_in_log(2, &[(2, 1)]), "the log begins after it");
    }
}
