//! The command `inject`: delivers messages and snapshots that no node sent.

use balsa_raft_core::{Body, Event, Incarnation, Index, Message, RequestId, Round, StateStatus};
use balsa_raft_core::{SnapshotMeta, Term, TransferId};

use super::args::{Args, Parsed};
use crate::cluster::{Cluster, Outcome, State};

/// `FROM TO term=T start=N KIND …`: a message or a snapshot from the sender's Nth incarnation, by
/// default the first.
pub(crate) fn inject(cluster: &mut Cluster, args: &mut Args) -> Outcome {
    let from = args.node()?;
    let to = args.node()?;
    let term = Term(args.required("term")?);
    let start = args.optional("start")?.unwrap_or(1);
    let incarnation = Incarnation(from.0 * 16 + start);
    let kind = args.text()?;
    let event = if kind == "snapshot" {
        let node = cluster.node(to)?;
        let meta =
            SnapshotMeta { position: args.position("at")?, membership: node.memory.membership() };
        let id = TransferId { incarnation, counter: args.optional("counter")?.unwrap_or(1) };
        node.received_snapshots.insert((from, id), (meta.clone(), State::default()));
        Event::SnapshotReceived { from, term, id, meta }
    } else {
        let body = body(&kind, args, incarnation)?;
        Event::Message { incarnation, message: Message { from, to, term, body } }
    };
    cluster.step(to, event)
}

fn body(kind: &str, args: &mut Args, incarnation: Incarnation) -> Parsed<Body> {
    Ok(match kind {
        "append" => Body::Append {
            prev: args.position("prev")?,
            commit: index(args, "commit")?,
            entries: args.entries()?,
        },
        "accepted" => Body::AppendAccepted { matched: index(args, "matched")? },
        "rejected" => {
            Body::AppendRejected { prev: index(args, "prev")?, hint: args.position("hint")? }
        }
        "heartbeat" => Body::Heartbeat {
            round: Round(args.required("round")?),
            commit: index(args, "commit")?,
            keep_log_from: args.optional("needed")?.map(Index),
        },
        "heartbeat-ack" => Body::HeartbeatAck {
            round: Round(args.required("round")?),
            verified: index(args, "verified")?,
            state_status: StateStatus::Healthy,
            write_time: Default::default(),
            applied: Index(args.optional("applied")?.unwrap_or(0)),
            history: None,
            needs_snapshot: None,
        },
        "pre-vote" => {
            Body::PreVote { next: Term(args.required("next")?), last: args.position("last")? }
        }
        "pre-vote-reply" => Body::PreVoteReply {
            next: Term(args.required("next")?),
            granted: args.required("granted")?,
        },
        "vote" => Body::Vote {
            last: args.position("last")?,
            transfer: args.optional("transfer")?.unwrap_or(false),
        },
        "vote-reply" => Body::VoteReply { granted: args.required("granted")? },
        "higher-term" => Body::HigherTerm,
        "timeout-now" => Body::TimeoutNow { recent: Default::default() },
        "read-index" => Body::ReadIndex {
            id: RequestId {
                node: balsa_raft_core::NodeId(args.required("node")?),
                incarnation,
                counter: args.required("counter")?,
            },
        },
        "read-index-reply" => Body::ReadIndexReply {
            id: {
                let node = balsa_raft_core::NodeId(args.required("node")?);
                let incarnation = Incarnation(node.0 * 16 + 1);
                RequestId { node, incarnation, counter: args.required("counter")? }
            },
            index: Some(index(args, "index")?),
        },
        "snapshot-ack" => Body::SnapshotAck {
            id: TransferId { incarnation, counter: args.required("counter")? },
            matched: index(args, "matched")?,
        },
        other => return Err(format!("{other} is not a kind of message")),
    })
}

fn index(args: &mut Args, key: &str) -> Parsed<Index> {
    args.required(key).map(Index)
}
