//! Follows traced requests through the workers of all members, and reports each step as a [`Span`].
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
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use balsa_panics::lock;
use balsa_raft_core::{Body, Event, Index, LogId, RequestId, Ticket, WriteOp, WriteSeq};
use balsa_raft_driver::queues::{ApplyItem, Output, WaitTarget};
use balsa_raft_driver::request::{CallId, Completion, RequestError};
use balsa_raft_net::{Frame, FrameBody, TraceContext, TracedWrite};

use crate::environment::Environment;

/// How many traced log entries the tracer remembers, and how many traced forwarded writes. Beyond
/// this limit the oldest are forgotten, and their traces will lack some spans.
const MAX_REMEMBERED: usize = 16_384;

tokio::task_local! {
    /// The trace of the current task's requests.
    static CURRENT: Option<Arc<Trace>>;
}

/// One step of a traced request on this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The step: `forward`, `proposal`, `sync`, `commit`, `apply`, `read index`, `change` or
    /// `failed`.
    pub name: &'static str,
    /// The parent span, which covers the client's whole call. It may have been recorded on another
    /// member.
    pub parent: TraceContext,
    /// When the step began, by this member's clock.
    pub start: SystemTime,
    /// When the step ended.
    pub end: SystemTime,
    /// The request's log entry, if it has one.
    pub entry: Option<LogId>,
    /// Why the request failed. This is set only if the span's name is `failed`.
    pub error: Option<RequestError>,
}

/// The trace of a client's call, which makes one or more requests to the replica.
#[derive(Debug)]
pub struct Trace {
    context: TraceContext,
    /// When the first request was made, and when the last one completed.
    times: Mutex<(Option<SystemTime>, Option<SystemTime>)>,
}

impl Trace {
    /// Creates a trace whose spans have `context` as their parent.
    pub fn new(context: TraceContext) -> Arc<Trace> {
        Arc::new(Trace { context, times: Mutex::default() })
    }

    /// Calls `run`, and attributes to this trace all requests that `run` makes to a replica. To
    /// trace a future, poll it inside `run`.
    pub fn enter<T>(self: &Arc<Trace>, run: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Some(Arc::clone(self)), run)
    }

    /// Wraps a future so that it inherits the current trace, if there is one. Use this before you
    /// spawn the future as a separate task.
    pub fn continue_in<F: Future>(future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Trace::current(), future)
    }

    /// When the first request was made.
    pub fn first_request(&self) -> Option<SystemTime> {
        lock(&self.times).0
    }

    /// When the last request completed.
    pub fn last_response(&self) -> Option<SystemTime> {
        lock(&self.times).1
    }

    /// The trace in which the current task runs.
    pub fn current() -> Option<Arc<Trace>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }
}

/// The traced requests and entries of a replica.
#[derive(Debug, Default)]
pub(super) struct Tracer {
    /// The in-flight requests of this member's clients.
    calls: BTreeMap<CallId, (Arc<Trace>, SystemTime)>,
    /// Forwarded writes that are not yet log entries, on the follower and on the leader.
    forwarded: BTreeMap<RequestId, OpenSpan>,
    /// The `commit` span of each traced entry. A span stays here after it has ended, because the
    /// entry may be sent to a slow follower later, and must then still carry its trace id.
    entries: BTreeMap<LogId, OpenSpan>,
    /// The open `sync` spans in order, each with the sequence number of its log write.
    unsynced: VecDeque<(WriteSeq, OpenSpan)>,
    /// The `apply` spans, in order.
    unapplied: VecDeque<(Index, OpenSpan)>,
}

/// A span that has not ended.
#[derive(Clone, Copy, Debug)]
struct OpenSpan {
    name: &'static str,
    parent: TraceContext,
    start: SystemTime,
    entry: Option<LogId>,
}

impl OpenSpan {
    fn new(name: &'static str, parent: TraceContext, start: SystemTime) -> OpenSpan {
        OpenSpan { name, parent, start, entry: None }
    }

    fn of_entry(self, entry: LogId) -> OpenSpan {
        OpenSpan { entry: Some(entry), ..self }
    }

    /// Begins the span for the next step of the same request.
    fn next(self, name: &'static str, start: SystemTime) -> OpenSpan {
        OpenSpan { name, start, ..self }
    }

    fn end(self, end: SystemTime) -> Span {
        let OpenSpan { name, parent, start, entry } = self;
        Span { name, parent, start, end, entry, error: None }
    }
}

impl Tracer {
    /// Begins to follow a new request, if the task that makes the request is traced.
    pub(crate) fn submitted(tracer: &Mutex<Tracer>, call: CallId, environment: &Environment) {
        let Some(trace) = Trace::current() else { return };
        let now = environment.system_time();
        lock(&trace.times).0.get_or_insert(now);
        lock(tracer).calls.insert(call, (trace, now));
    }

    /// Begins a span for each traced write in a frame from a peer: `proposal` for a forwarded
    /// write, and `commit` for a replicated entry.
    pub(crate) fn received(&mut self, frame: &Frame, now: SystemTime) {
        for TracedWrite { index, context } in &frame.traces {
            match &frame.body {
                FrameBody::Forward { request, .. } => {
                    let span = OpenSpan::new("proposal", *context, now);
                    remember(&mut self.forwarded, *request, span);
                }
                FrameBody::Raft(message) => {
                    let Body::Append { entries, .. } = &message.body else { continue };
                    let Ok(at) = entries.binary_search_by_key(index, |entry| entry.index) else {
                        continue;
                    };
                    let entry = entries[at].position();
                    let span = OpenSpan::new("commit", *context, now).of_entry(entry);
                    remember(&mut self.entries, entry, span);
                }
                _ => {}
            }
        }
    }

    /// Inspects the output of a worker's run that lasted from `start_time` until `now`, and adds
    /// trace ids to its outgoing frames. Returns the spans that have ended.
    pub(crate) fn ran<R>(
        &mut self,
        start_time: SystemTime,
        now: SystemTime,
        out: &mut Output<R>,
    ) -> Vec<Span> {
        let mut spans = Vec::new();
        let forwarding = self.proposed(now, &out.apply, &mut spans);
        self.appended(now, out, &mut spans);
        for (_, frame) in &mut out.outgoing.frames {
            self.add_traces(frame, &forwarding);
        }
        self.committed(now, &out.apply, &mut spans);
        self.completed(start_time, now, &out.completions, &mut spans);
        for response in &out.outgoing.responses {
            let Some((trace, start)) = self.calls.remove(&response.call) else { continue };
            lock(&trace.times).1 = Some(now);
            let name = match response.result {
                Ok(Completion::Written { .. } | Completion::Committed(_)) => continue,
                Ok(Completion::Readable(_) | Completion::Log(_)) => "read index",
                Ok(Completion::Changed(_) | Completion::Transferred(_)) => "change",
                Err(_) => "failed",
            };
            let error = response.result.as_ref().err().copied();
            spans.push(Span { error, ..OpenSpan::new(name, trace.context, start).end(now) });
        }
        spans
    }

    /// Ends the `proposal` span of each local request that has become a log entry. Returns a new
    /// `forward` span for each request that is being forwarded to the leader instead.
    fn proposed(
        &mut self,
        now: SystemTime,
        items: &[ApplyItem],
        spans: &mut Vec<Span>,
    ) -> BTreeMap<Ticket, OpenSpan> {
        let mut forwarding = BTreeMap::new();
        for item in items {
            let (waiter, entry) = match item {
                ApplyItem::Await(waiter, WaitTarget::LogId(position)) => (waiter, Some(*position)),
                ApplyItem::Await(waiter, WaitTarget::Forwarded(_)) => (waiter, None),
                _ => continue,
            };
            let Some((trace, start)) = self.calls.get(&waiter.call) else { continue };
            let open = |name| OpenSpan::new(name, trace.context, *start);
            match entry {
                Some(entry) => self.became_entry(open("proposal").of_entry(entry), now, spans),
                None => {
                    forwarding.insert(waiter.ticket, open("forward"));
                }
            }
        }
        forwarding
    }

    /// Ends the span `proposal` or `forward`, and begins `commit`.
    fn became_entry(&mut self, span: OpenSpan, now: SystemTime, spans: &mut Vec<Span>) {
        let entry = span.entry.expect("the span has its entry");
        spans.push(span.end(now));
        remember(&mut self.entries, entry, span.next("commit", now));
    }

    /// Begins a `sync` span for each traced entry that is being written to the log.
    fn appended<R>(&mut self, now: SystemTime, out: &Output<R>, spans: &mut Vec<Span>) {
        for write in &out.writes {
            let WriteOp::Append(entries) = &write.op else { continue };
            for entry in entries {
                if let Some(span) = entry.request.and_then(|id| self.forwarded.remove(&id)) {
                    self.became_entry(span.of_entry(entry.position()), now, spans);
                }
                if let Some(commit) = self.entries.get_mut(&entry.position()) {
                    commit.start = now;
                    self.unsynced.push_back((write.seq, commit.next("sync", now)));
                }
            }
        }
    }

    fn add_traces(&mut self, frame: &mut Frame, forwarding: &BTreeMap<Ticket, OpenSpan>) {
        match &frame.body {
            FrameBody::Forward { request, .. } => {
                let Some(span) = forwarding.get(&Ticket(request.counter)) else { return };
                frame.traces.push(TracedWrite { index: Index::ZERO, context: span.parent });
                remember(&mut self.forwarded, *request, *span);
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

    /// Ends the `commit` span and begins the `apply` span of each traced entry that is ready to be
    /// applied.
    fn committed(&mut self, now: SystemTime, items: &[ApplyItem], spans: &mut Vec<Span>) {
        for item in items {
            let (ApplyItem::Entries(entries) | ApplyItem::EntriesAhead(entries)) = item else {
                continue;
            };
            for entry in entries {
                let Some(commit) = self.entries.get(&entry.position()) else { continue };
                spans.push(commit.end(now));
                self.unapplied.push_back((entry.index, commit.next("apply", now)));
            }
        }
    }

    /// Ends the `sync` and `apply` spans of the entries that this run has made durable or applied.
    fn completed(
        &mut self,
        start: SystemTime,
        now: SystemTime,
        events: &[Event],
        spans: &mut Vec<Span>,
    ) {
        for event in events {
            match event {
                Event::Persisted(last) => {
                    let count = self.unsynced.partition_point(|(write, _)| write <= last);
                    let synced = self.unsynced.drain(..count);
                    spans.extend(synced.map(|(_, span)| span.next("sync", start).end(now)));
                }
                Event::Applied(last) => {
                    let count = self.unapplied.partition_point(|(index, _)| index <= last);
                    spans.extend(self.unapplied.drain(..count).map(|(_, span)| span.end(now)));
                }
                _ => {}
            }
        }
    }
}

/// Inserts a span, unless the key already has one. When the map is full, the older half of its
/// spans is evicted.
fn remember<K: Ord>(spans: &mut BTreeMap<K, OpenSpan>, key: K, span: OpenSpan) {
    spans.entry(key).or_insert(span);
    if spans.len() > MAX_REMEMBERED {
        let mut starts: Vec<SystemTime> = spans.values().map(|span| span.start).collect();
        let median = *starts.select_nth_unstable(MAX_REMEMBERED / 2).1;
        spans.retain(|_, span| span.start > median);
    }
}
