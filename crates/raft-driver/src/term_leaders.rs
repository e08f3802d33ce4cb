//! Keeps voters that have run apart from following each other (docs/adr/0010-identity.md).
//!
//! Raft takes two entries with the same index and term for the same entry, because a term has only
//! one leader. That no longer holds once a majority has been rolled back:
//!
//! ```text
//!   term          1 2 3
//!   n1 and n2     a b d     were rolled back to term 2, and have elected a leader again
//!   n3            a b c     was off meanwhile
//! ```
//!
//! The letters are the random ids of the leaders' processes. Each member remembers them for its
//! recent terms. A leader sends its ids to a peer until that peer has responded, and a candidate
//! sends them with its requests.
//!
//! Only two known and different ids for one term count, and only if this member has entries of that
//! term. An uncommitted tail is no evidence, and neither is a term that one side has forgotten.

use std::collections::BTreeMap;

use balsa_raft_core::{Body, Incarnation, Message, NodeId, Term, planted};
use balsa_raft_net::TermLeader;

/// The process that has led each recent term, as far as this member knows.
#[derive(Debug)]
pub(crate) struct TermLeaders {
    known: BTreeMap<Term, Incarnation>,
    /// For each peer, the last term in which it has responded to this leader on its current
    /// connection. It has then compared the leader's ids with its own.
    informed: BTreeMap<NodeId, Term>,
}

impl TermLeaders {
    pub(crate) fn new(saved: &[TermLeader]) -> TermLeaders {
        let mut leaders = TermLeaders { known: BTreeMap::new(), informed: BTreeMap::new() };
        leaders.learn(saved.iter().copied());
        leaders
    }

    pub(crate) fn list(&self) -> Vec<TermLeader> {
        self.known.iter().map(|(&term, &process)| TermLeader { term, process }).collect()
    }

    /// Returns a term that proves that this member has run apart from a peer, which knows of the
    /// leaders in `theirs`. `has_entries` tells whether this member has entries of a term.
    pub(crate) fn find_conflict(
        &self,
        mut theirs: impl Iterator<Item = TermLeader>,
        has_entries: impl Fn(Term) -> bool,
    ) -> Option<Term> {
        planted!(IgnoresTermLeaders, return None);
        let differs = |theirs: &TermLeader| {
            self.known.get(&theirs.term).is_some_and(|own| *own != theirs.process)
                && has_entries(theirs.term)
        };
        theirs.find(differs).map(|leader| leader.term)
    }

    /// Adopts what the current leader knows. Returns whether that has changed anything.
    pub(crate) fn learn(&mut self, leaders: impl Iterator<Item = TermLeader>) -> bool {
        let mut has_changed = false;
        for TermLeader { term, process } in leaders {
            let mut is_new = self.known.insert(term, process) != Some(process);
            if self.known.len() > TermLeader::MAX_KNOWN {
                is_new &= self.known.pop_first() != Some((term, process));
            }
            has_changed |= is_new;
        }
        has_changed
    }

    /// Records a message from a peer.
    pub(crate) fn on_message(&mut self, message: &Message) {
        if matches!(message.body, Body::HeartbeatAck { .. }) {
            self.informed.insert(message.from, message.term);
        }
    }

    /// Records a new connection, behind which may be a process with other data.
    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        self.informed.remove(&peer);
    }

    /// The ids to send with a message.
    pub(crate) fn to_attach(&self, message: &Message) -> Vec<TermLeader> {
        match message.body {
            Body::PreVote { .. } | Body::Vote { .. } => self.list(),
            Body::Append { .. } | Body::Heartbeat { .. }
                if self.informed.get(&message.to) != Some(&message.term) =>
            {
                self.list()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, process: u64) -> TermLeader {
        TermLeader { term: Term(term), process: Incarnation(process) }
    }

    #[test]
    fn only_another_leader_of_a_term_with_entries_is_a_conflict() {
        let own = TermLeaders::new(&[leader(2, 0xb), leader(3, 0xc), leader(5, 0xe)]);
        let conflict = |theirs: &[TermLeader]| {
            own.find_conflict(theirs.iter().copied(), |term| term != Term(5))
        };

        assert_eq!(conflict(&[leader(2, 0xb), leader(3, 0xd)]), Some(Term(3)));
        assert_eq!(conflict(&[leader(2, 0xb), leader(4, 0xd)]), None, "an uncommitted tail");
        assert_eq!(conflict(&[leader(1, 0xa)]), None, "a forgotten term");
        assert_eq!(conflict(&[leader(5, 0xf)]), None, "a term without entries");
        assert_eq!(conflict(&[]), None, "a peer that knows no leaders");
    }

    #[test]
    fn only_recent_terms_are_kept_and_older_ones_are_no_news() {
        let terms = 10..10 + TermLeader::MAX_KNOWN as u64;
        let mut own = TermLeaders::new(&Vec::from_iter(terms.clone().map(|term| leader(term, 1))));

        assert!(!own.learn([leader(9, 1), leader(10, 1)].into_iter()));
        assert!(own.learn([leader(terms.end, 1)].into_iter()));
        assert_eq!(own.list().len(), TermLeader::MAX_KNOWN);
        assert_eq!(own.list()[0], leader(11, 1));
    }
}
