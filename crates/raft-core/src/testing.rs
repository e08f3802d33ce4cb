//! The Raft paper's safety properties, for whole-cluster tests.
//!
//! Each property is a type that records observations. A test reports what it sees, and gets an
//! error if that contradicts an earlier report:
//!
//! | Property | Type |
//! |---|---|
//! | Election Safety (figure 3) | [`LeaderHistory`] |
//! | one vote a term (section 5.2) | [`VoteHistory`] |
//! | Log Matching (figure 3) | [`EntryHistory`] |
//! | State Machine Safety, Leader Completeness (figure 3) | [`CommittedLog`] |
//!
//! The golden scripts (`tests/scripts`), the simulator and its model checker (`balsa_sim::explore`)
//! use these types. All three add their own checks of disks, memberships and reads.

use std::collections::BTreeMap;

use crate::entry::Entry;
use crate::message::{Body, Message};
pub use crate::random::Random;
use crate::types::{HardState, Index, LogId, NodeId, Term};

/// Election Safety: at most one node leads a term.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaderHistory(BTreeMap<Term, NodeId>);

impl LeaderHistory {
    /// The leader of a term, if one was reported.
    pub fn get(&self, term: Term) -> Option<NodeId> {
        self.0.get(&term).copied()
    }

    /// Reports that a node leads a term.
    ///
    /// # Errors
    ///
    /// If another node was already reported as the leader of that term.
    pub fn report(&mut self, term: Term, node: NodeId) -> Result<(), String> {
        match *self.0.entry(term).or_insert(node) {
            first if first == node => Ok(()),
            first => Err(format!("{first} and {node} both lead term {term}")),
        }
    }
}

/// A node votes for at most one candidate in a term, even if it restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct VoteHistory(BTreeMap<(NodeId, Term), NodeId>);

impl VoteHistory {
    /// Records a node's term and vote, as found on its disk or as implied by a message that it sent
    /// ([`hard_state_in`]).
    pub fn report(&mut self, node: NodeId, hard_state: HardState) -> Result<(), String> {
        let HardState { term, vote: Some(vote) } = hard_state else { return Ok(()) };
        match *self.0.entry((node, term)).or_insert(vote) {
            first if first == vote => Ok(()),
            first => Err(format!("{node} votes for {first} and for {vote} in term {term}")),
        }
    }
}

/// The term and vote that a node must have on its disk before it may send this message. A vote
/// request implies that the sender has voted for itself. Returns `None` unless the message requests
/// or grants a vote.
pub fn hard_state_in(message: &Message) -> Option<HardState> {
    let vote = match message.body {
        Body::Vote { .. } => message.from,
        Body::VoteReply { granted: true } => message.to,
        _ => return None,
    };
    Some(HardState { term: message.term, vote: Some(vote) })
}

/// Log Matching: two logs that hold an entry with the same index and term are the same up to it.
///
/// The type checks two conditions that together imply the property. All logs must have the same
/// entry at a given index and term, and they must agree on the term of the preceding entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EntryHistory(BTreeMap<LogId, (Term, Entry)>);

impl EntryHistory {
    /// Reports an entry of a log, with the term of the entry before it.
    ///
    /// # Errors
    ///
    /// If another log has a different entry at that position, or a different term for the preceding
    /// entry.
    pub fn report(&mut self, before: Term, entry: &Entry) -> Result<(), String> {
        match self.0.get(&entry.position()) {
            None => {
                self.0.insert(entry.position(), (before, entry.clone()));
                Ok(())
            }
            Some((first, same)) if *first == before && same == entry => Ok(()),
            Some((first, other)) => Err(format!(
                "one log holds [{other}] after an entry of term {first}, another one holds \
                 [{entry}] after an entry of term {before}"
            )),
        }
    }
}

/// The committed log from entry 1 on, with the term in which each entry was first reported as
/// committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CommittedLog(Vec<(Entry, Term)>);

impl CommittedLog {
    /// The last committed index.
    pub fn last(&self) -> Index {
        Index(self.0.len() as u64)
    }

    /// The entry that is committed at an index.
    pub fn at(&self, index: Index) -> Option<&Entry> {
        let place = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.0.get(place).map(|(entry, _)| entry)
    }

    /// Records that `node` committed or applied `entry` while it was in `term`, and checks State
    /// Machine Safety. Returns `true` if this is the first report of the entry.
    ///
    /// # Errors
    ///
    /// If another entry was committed at its index, or the entry before it was not reported.
    pub fn report(&mut self, node: NodeId, entry: &Entry, term: Term) -> Result<bool, String> {
        match self.at(entry.index) {
            Some(first) if first == entry => Ok(false),
            Some(first) => Err(format!(
                "{node} has committed [{entry}], but [{first}] was committed at that index"
            )),
            None if entry.index == self.last().next() => {
                self.0.push((entry.clone(), term));
                Ok(true)
            }
            None => Err(format!(
                "{node} has committed [{entry}], but the last committed index was {}",
                self.last()
            )),
        }
    }

    /// Checks Leader Completeness: the leader of `term` must have every entry that was committed in
    /// an earlier term. Only the last such entry is looked up, since Log Matching implies the rest.
    pub fn check_leader(
        &self,
        leader: NodeId,
        term: Term,
        log_holds: impl Fn(&Entry) -> bool,
    ) -> Result<(), String> {
        match self.0.iter().rfind(|(_, committed_in)| *committed_in < term) {
            Some((entry, committed_in)) if !log_holds(entry) => Err(format!(
                "{leader} leads term {term} without [{entry}], committed in term {committed_in}"
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::entry::EntryKind;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);

    fn entry(term: u64, index: u64, payload: &'static str) -> Entry {
        Entry {
            term: Term(term),
            index: Index(index),
            kind: EntryKind::COMMAND,
            format: 0,
            payload: Bytes::from_static(payload.as_bytes()),
            request: None,
        }
    }

    #[test]
    fn a_second_leader_of_a_term_is_an_error() {
        let mut leaders = LeaderHistory::default();
        assert_eq!(leaders.report(Term(2), N1), Ok(()));
        assert_eq!(leaders.report(Term(3), N2), Ok(()));
        assert_eq!(leaders.report(Term(2), N1), Ok(()));
        assert_eq!((leaders.get(Term(2)), leaders.get(Term(4))), (Some(N1), None));
        leaders.report(Term(2), N2).expect_err("n1 leads term 2");
    }

    #[test]
    fn a_second_vote_in_a_term_is_an_error() {
        let message = |to, term, body| Message { from: N1, to, term: Term(term), body };
        let granted = |to, term| message(to, term, Body::VoteReply { granted: true });
        let mut votes = VoteHistory::default();
        let mut report =
            |message| hard_state_in(&message).map(|hard_state| votes.report(N1, hard_state));
        assert_eq!(report(granted(N2, 5)), Some(Ok(())));
        assert_eq!(report(granted(N2, 5)), Some(Ok(())));
        let campaigns = |term| message(N2, term, Body::Vote { last: LogId::ZERO, transfer: false });
        assert_eq!(report(campaigns(6)), Some(Ok(())));
        assert!(matches!(report(campaigns(5)), Some(Err(_))), "it voted for n2");
        assert_eq!(report(message(N2, 5, Body::VoteReply { granted: false })), None);
        assert_eq!(votes.report(N1, HardState { term: Term(5), vote: None }), Ok(()));
    }

    #[test]
    fn a_position_with_two_contents_or_two_predecessors_is_an_error() {
        let mut entries = EntryHistory::default();
        assert_eq!(entries.report(Term(1), &entry(2, 2, "b")), Ok(()));
        assert_eq!(entries.report(Term(1), &entry(2, 2, "b")), Ok(()));
        assert_eq!(entries.report(Term(1), &entry(3, 2, "c")), Ok(()));
        entries.report(Term(1), &entry(2, 2, "x")).expect_err("it is another entry");
        entries.report(Term(2), &entry(2, 2, "b")).expect_err("another one is before it");
    }

    #[test]
    fn a_second_entry_committed_at_an_index_is_an_error() {
        let mut committed = CommittedLog::default();
        assert_eq!(committed.report(N1, &entry(1, 1, "a"), Term(1)), Ok(true));
        assert_eq!(committed.report(N2, &entry(1, 1, "a"), Term(3)), Ok(false));
        committed.report(N2, &entry(1, 1, "x"), Term(1)).expect_err("it is another entry");
        committed.report(N2, &entry(2, 1, "a"), Term(2)).expect_err("it is of another term");
        committed.report(N2, &entry(1, 3, "c"), Term(1)).expect_err("there is a gap");
        assert_eq!((committed.last(), committed.at(Index(0))), (Index(1), None));
    }

    #[test]
    fn a_leader_without_a_committed_entry_is_an_error() {
        let mut committed = CommittedLog::default();
        for (index, term) in [(1, 1), (2, 3)] {
            committed.report(N1, &entry(1, index, "a"), Term(term)).expect("report next entry");
        }
        let up_to = |last| move |entry: &Entry| entry.index <= Index(last);
        committed.check_leader(N2, Term(2), up_to(0)).expect_err("entry 1 is missing");
        assert_eq!(committed.check_leader(N2, Term(3), up_to(1)), Ok(()));
        committed.check_leader(N2, Term(4), up_to(1)).expect_err("entry 2 is missing");
    }
}
