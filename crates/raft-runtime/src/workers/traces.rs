//! Follows traced requests through the workers of all members, and makes each step a [`Span`].
//!
//! ```text
//!   follower with the client   ├forward───────┤├sync──┤           ├apply┤
//!                                              ├commit────────────┤
//!   leader                        ├proposal┤├sync──┤         ├apply┤
//!                                           ├commit──────────┤
//!   other follower                             ├sync──┤           ├apply┤
//!                                              ├commit────────────┤
//! ```
//!
//! | span | from | until |
//! |---|---|---|
//! | `forward` | a follower has the request | the leader has sent it back as an entry |
//! | `proposal` | the leader has the request | it has appended the entry |
//! | `sync` | the log worker begins the group with the entry | the group is durable |
//! | `commit` | the member has appended the entry | the entry is on its disk and known to be committed |
//! | `apply` | the `commit` span ends | the batch with the entry is applied |
//! | `read index` | the member has a linearizable read | its state may be read |
//! | `failed`, `change` | the member has the request | the request has failed, or the membership change or leader transfer is complete |
//!
//! The workers know nothing about traces. The [`Tracer`] inspects their output after each run, and
//! adds trace ids to outgoing frames. No trace data is written to the log.

use std::collections::{BTreeMap, VecDeque};

use balsa_raft_core::{Body, Event, Index, LogId, RequestId, Ticket, WriteOp, WriteSeq};
use balsa_raft_driver::queues::{ApplyItem, Output, WaitTarget};
use balsa_raft_driver::request::{CallId, Completion};
use balsa_raft_net::{Frame, FrameBody, TraceContext, TracedWrite};

use crate::telemetry::{Span, Trace};

/// How many traced log entries the tracer remembers, and how many traced forwarded writes. Beyond
/// this limit the oldest are forgotten, and their traces will lack some spans.
const MAX_REMEMBERED: usize = 16_384;

/// The traced requests and entries of a replica.
#[derive(Debug, Default)]
pub(super) struct Tracer {
    member: String,
    /// The in-flight requests of this member's clients.
    calls: BTreeMap<CallId, Call>,
    /// Forwarded writes that are not yet log entries, on the follower and on the leader.
    forwarded: Remembered<RequestId>,
    /// The `commit` step of each traced entry. A step stays here after it has ended, because the
    /// entry may be sent to a slow follower later, and must then still carry its trace id.
    entries: Remembered<LogId>,
    /// The `sync` steps in order, each with the sequence number of its log write.
    unsynced: VecDeque<(WriteSeq, LogId, Step)>,
    /// The `apply` steps, in order.
    unapplied: VecDeque<(LogId, Step)>,
    /// The spans that the current run has finished.
    finished: Vec<tracing::Span>,
}

/// A traced request. Both of its spans begin when the member has the request.
#[derive(Debug)]
struct Call {
    trace: Trace,
    /// Becomes `proposal` or `forward`, if the request is a write.
    until_entry: Option<Span>,
    /// Becomes `read index`, `change` or `failed`, unless the request is a write that succeeds.
    until_response: Span,
}

#[derive(Debug)]
struct Step {
    name: &'static str,
    parent: TraceContext,
    /// `None` before the step has begun, and after it has ended.
    span: Option<Span>,
}

impl Step {
    /// Ends the step. Returns its span, unless the step was not in progress.
    fn finish(&mut self, entry: LogId, member: &str) -> Option<tracing::Span> {
        Some(self.span.take()?.with_entry(entry).finish(self.name, self.parent, member))
    }
}

impl Tracer {
    pub(crate) fn new(member: &str) -> Tracer {
        Tracer { member: member.to_owned(), ..Tracer::default() }
    }

    /// Begins to follow a new request.
    pub(crate) fn submitted(&mut self, id: CallId, trace: Trace) {
        let call = Call { trace, until_entry: Some(Span::begin()), until_response: Span::begin() };
        if let Some(phases) = &call.trace.phases {
            phases.on_request();
        }
        self.calls.insert(id, call);
    }

    /// Begins to follow each traced write in a frame from a peer.
    pub(crate) fn received(&mut self, frame: &Frame) {
        for &TracedWrite { index, context: parent } in &frame.traces {
            match &frame.body {
                FrameBody::Forward { request, .. } => {
                    let step = Step { name: "proposal", parent, span: Some(Span::begin()) };
                    self.forwarded.insert(*request, step);
                }
                FrameBody::Raft(message) => {
                    let Body::Append { entries, .. } = &message.body else { continue };
                    if let Ok(at) = entries.binary_search_by_key(&index, |entry| entry.index) {
                        let step = Step { name: "commit", parent, span: None };
                        self.entries.insert(entries[at].position(), step);
                    }
                }
                _ => {}
            }
        }
    }

    /// Begins the `sync` spans, just before a run of the log worker. If that run does not make an
    /// entry durable, the entry's span begins again with the next run.
    pub(crate) fn begin_sync(&mut self) {
        for (_, _, step) in &mut self.unsynced {
            step.span = Some(Span::begin());
        }
    }

    /// Inspects the output of a worker's run, and adds trace ids to its outgoing frames.
    ///
    /// Returns the spans of the steps that the run has completed. They end when they are dropped,
    /// which is after the next steps have begun, so a trace has no gaps.
    pub(crate) fn ran<R>(&mut self, out: &mut Output<R>) -> Vec<tracing::Span> {
        let mut forwarding = self.proposed(&out.apply);
        self.appended(out);
        for (_, frame) in &mut out.outgoing.frames {
            self.add_traces(frame, &mut forwarding);
        }
        self.committed(&out.apply);
        self.completed(&out.completions);
        self.responded(out);
        std::mem::take(&mut self.finished)
    }

    /// Ends the `proposal` step of each local request that has become a log entry. Returns a
    /// `forward` step for each request that is being forwarded to the leader instead.
    fn proposed(&mut self, items: &[ApplyItem]) -> BTreeMap<Ticket, Step> {
        let mut forwarding = BTreeMap::new();
        for item in items {
            let (waiter, entry) = match item {
                ApplyItem::Await(waiter, WaitTarget::LogId(position)) => (waiter, Some(*position)),
                ApplyItem::Await(waiter, WaitTarget::Forwarded(_)) => (waiter, None),
                _ => continue,
            };
            let Some(call) = self.calls.get_mut(&waiter.call) else { continue };
            let parent = call.trace.context;
            // A request that is sent again has used its first span already.
            let span = call.until_entry.take().or_else(|| Some(Span::begin()));
            match entry {
                Some(entry) => self.became_entry(Step { name: "proposal", parent, span }, entry),
                None => {
                    forwarding.insert(waiter.ticket, Step { name: "forward", parent, span });
                }
            }
        }
        forwarding
    }

    /// Ends the step `proposal` or `forward`, and follows the entry from now on.
    fn became_entry(&mut self, mut step: Step, entry: LogId) {
        self.finished.extend(step.finish(entry, &self.member));
        self.entries.insert(entry, Step { name: "commit", ..step });
    }

    /// Begins the `commit` step of each traced entry that is being written to the log.
    fn appended<R>(&mut self, out: &Output<R>) {
        for write in &out.writes {
            let WriteOp::Append(entries) = &write.op else { continue };
            for entry in entries {
                let position = entry.position();
                if let Some(step) = entry.request.and_then(|id| self.forwarded.remove(&id)) {
                    self.became_entry(step, position);
                }
                if let Some(commit) = self.entries.get(&position) {
                    commit.span = Some(Span::begin());
                    let sync = Step { name: "sync", parent: commit.parent, span: None };
                    self.unsynced.push_back((write.seq, position, sync));
                }
            }
        }
    }

    fn add_traces(&mut self, frame: &mut Frame, forwarding: &mut BTreeMap<Ticket, Step>) {
        match &frame.body {
            FrameBody::Forward { request, .. } => {
                let Some(step) = forwarding.remove(&Ticket(request.counter)) else { return };
                frame.traces.push(TracedWrite { index: Index::ZERO, context: step.parent });
                self.forwarded.insert(*request, step);
            }
            FrameBody::Raft(message) => {
                let Body::Append { entries, .. } = &message.body else { return };
                frame.traces.extend(entries.iter().filter_map(|entry| {
                    let context = self.entries.get(&entry.position())?.parent;
                    Some(TracedWrite { index: entry.index, context })
                }));
            }
            _ => {}
        }
    }

    /// Ends the `commit` step and begins the `apply` step of each traced entry that is ready to be
    /// applied.
    fn committed(&mut self, items: &[ApplyItem]) {
        for item in items {
            let (ApplyItem::Entries(entries) | ApplyItem::EntriesAhead(entries)) = item else {
                continue;
            };
            for position in entries.iter().map(|entry| entry.position()) {
                let Some(commit) = self.entries.get(&position) else { continue };
                self.finished.extend(commit.finish(position, &self.member));
                let span = Some(Span::begin());
                let apply = Step { name: "apply", parent: commit.parent, span };
                self.unapplied.push_back((position, apply));
            }
        }
    }

    /// Ends the `sync` and `apply` steps of the entries that this run has made durable or applied.
    fn completed(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Persisted(last) => {
                    let count = self.unsynced.partition_point(|(write, ..)| write <= last);
                    for (_, entry, mut step) in self.unsynced.drain(..count) {
                        self.finished.extend(step.finish(entry, &self.member));
                    }
                }
                Event::Applied(last) => {
                    let count = self.unapplied.partition_point(|(entry, _)| entry.index <= *last);
                    for (entry, mut step) in self.unapplied.drain(..count) {
                        self.finished.extend(step.finish(entry, &self.member));
                    }
                }
                _ => {}
            }
        }
    }

    /// Stops following the requests that this run has completed.
    fn responded<R>(&mut self, out: &Output<R>) {
        for response in &out.outgoing.responses {
            let Some(call) = self.calls.remove(&response.call) else { continue };
            let Call { trace, until_response: span, .. } = call;
            if let Some(phases) = &trace.phases {
                phases.on_response();
            }

            let (name, span) = match &response.result {
                Ok(Completion::Written { .. } | Completion::Committed(_)) => continue,
                Ok(Completion::Readable(_) | Completion::Log(_)) => ("read index", span),
                Ok(Completion::Changed(_) | Completion::Transferred(_)) => ("change", span),
                Err(error) => ("failed", span.with_error(error)),
            };
            self.finished.push(span.finish(name, trace.context, &self.member));
        }
    }
}

/// Up to [`MAX_REMEMBERED`] steps, each with the number of its insertion.
#[derive(Debug)]
struct Remembered<K> {
    steps: BTreeMap<K, (usize, Step)>,
    inserted: usize,
}

impl<K> Default for Remembered<K> {
    fn default() -> Self {
        Remembered { steps: BTreeMap::new(), inserted: 0 }
    }
}

impl<K: Ord> Remembered<K> {
    /// Inserts a step, unless the key already has one. When the map is full, the steps from before
    /// the last `MAX_REMEMBERED / 2` insertions are evicted.
    fn insert(&mut self, key: K, step: Step) {
        self.inserted += 1;
        self.steps.entry(key).or_insert((self.inserted, step));
        if self.steps.len() > MAX_REMEMBERED {
            self.steps.retain(|_, (number, _)| self.inserted - *number < MAX_REMEMBERED / 2);
        }
    }

    fn get(&mut self, key: &K) -> Option<&mut Step> {
        self.steps.get_mut(key).map(|(_, step)| step)
    }

    fn remove(&mut self, key: &K) -> Option<Step> {
        self.steps.remove(key).map(|(_, step)| step)
    }
}
