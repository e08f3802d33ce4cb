//! Runs the scripts in `tests/scripts`. They look like sessions with `etcdctl`.
//!
//! ```text
//!   put KEY VALUE [prev] [ignore_value] [ignore_lease] [lease=N]
//!   del RANGE [prev]
//!   get RANGE [rev=N] [limit=N] [keys] [count] [order=asc|desc] [by=key|version|create|mod|value]
//!             [min_mod=N] [max_mod=N] [min_create=N] [max_create=N]
//!   txn "CONDITION, CONDITION ? STEP ; STEP : STEP"     a step may be a ( transaction )
//!   compact N
//!   hash [N]
//!   raise|clear nospace|corrupt MEMBER [operator]
//!                            operator: by an administrator, not by the member itself
//!   alarms                   all that are raised
//!   remove_member MEMBER
//!   grant LEASE TTL          revoke LEASE
//!   renew LEASE [granted=N]  through the log, as for a long TTL; N: the entry that granted it
//!   expire LEASE [renewed=N] [term=N]
//!                            the entry from which the TTL was measured, and the term in which a
//!                            leader measured it
//!   tick N                   the replicated clock, which measures long TTLs, makes its tick N
//!   leases                   all leases with their keys
//!   restart                  end normally (with a flush), then open the state from the disk
//!   pace N                   after a compaction, each command examines N old changes and
//!                            removes the obsolete ones
//!   rows                     how many rows each keyspace has (see `mvcc`), after all compacted
//!                            history is removed
//!
//!   RANGE        k    one key      a..c  from a up to c      a..  from a on      a*  prefix
//!   CONDITION    version(RANGE)=N  create(..)>N  mod(..)<N  value(..)!TEXT  lease(..)=N
//! ```

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use balsa_kv_statemachine::{
    Alarm, AlarmAction, AlarmKind, AlarmRequest, AlarmSource, CompactRequest, Compare,
    CompareOperand, CompareResult, DeleteRangeRequest, DeleteRangeResponse, GrantLeaseRequest,
    GrantLeaseResponse, KeyRange, KeyValue, Lease, LeaseId, LeaseTimeEvent, LeaseTimeRequest,
    Operation, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, Response,
    ResponseOp, Revision, SortOrder, SortTarget, TxnRequest, TxnResponse,
};
use balsa_raft_core::{Index, NodeId, Term};
use bytes::Bytes;
use test_each_file::test_each_path;

use crate::support::Node;

/// The maximum number of operations in a transaction.
const MAX_TXN_OPS: u64 = 128;

test_each_path! { in "./crates/kv-statemachine/tests/scripts" as each => run }

fn run(path: &Path) {
    goldenscript::run(&mut Session { node: Node::new() }, path).expect("run golden script");
}

struct Session {
    node: Node,
}

impl goldenscript::Runner for Session {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut words: Vec<String> = Vec::new();
        for argument in command.consume_args() {
            words.push(match argument {
                goldenscript::Argument::Positional(word) => word.clone(),
                goldenscript::Argument::KeyValue(key, value) => format!("{key}={value}"),
                other => return Err(format!("unknown argument {other}").into()),
            });
        }
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let mut out = String::new();
        match (command.name.as_str(), words.as_slice()) {
            ("get", words) => {
                show_range(&mut out, &self.node.view().range(&parse_range(words)?)?);
            }
            ("put", words) => self.write(&mut out, Operation::Put(parse_put(words)?))?,
            ("del", words) => self.write(&mut out, Operation::DeleteRange(parse_delete(words)?))?,
            ("txn", [text]) => {
                let txn = parse_txn(text)?;
                if txn.is_read_only() {
                    show_txn(&mut out, &self.node.view().txn(&txn)?, "");
                } else {
                    balsa_kv_statemachine::check_txn(&txn, MAX_TXN_OPS)?;
                    self.write(&mut out, Operation::Txn(txn))?;
                }
            }
            ("compact", [revision]) => {
                let request = CompactRequest { revision: Revision(revision.parse()?) };
                self.write(&mut out, Operation::Compact(request))?;
            }
            ("hash", words) => {
                let revision = words.first().map_or(Ok(0), |word| word.parse())?;
                let hash = self.node.view().hash_kv(revision)?;
                writeln!(
                    out,
                    "hash={} revision={} compacted={}",
                    hash.hash, hash.hash_revision, hash.compact_revision
                )?;
            }
            ("alarms", []) => {
                for (alarm, source) in self.node.view().alarms().iter() {
                    writeln!(out, "{} of {} by {source:?}", alarm.kind, alarm.member)?;
                }
            }
            ("raise" | "clear", words) => {
                let request = parse_alarm(command.name == "clear", words)?;
                self.write(&mut out, Operation::Alarm(request))?;
            }
            ("remove_member", [member]) => self.node.remove_member(NodeId(member.parse()?)),
            ("grant", [lease, ttl]) => {
                let request =
                    GrantLeaseRequest { lease: LeaseId(number(lease)?), ttl_seconds: number(ttl)? };
                self.write(&mut out, Operation::GrantLease(request))?;
            }
            ("revoke", [lease]) => {
                self.write(&mut out, Operation::RevokeLease { lease: LeaseId(number(lease)?) })?;
            }
            ("renew" | "expire" | "tick", words) => {
                let operation = self.parse_lease_operation(&command.name, words)?;
                self.write(&mut out, operation)?;
            }
            ("leases", []) => {
                let view = self.node.view();
                for lease in view.leases() {
                    let Lease { id, ttl_seconds, granted_at, renewed_at, .. } = lease?;
                    let keys = view.lease_keys(id).collect::<Result<Vec<_>, _>>()?;
                    let keys: Vec<_> =
                        keys.iter().map(|key| key.escape_ascii().to_string()).collect();
                    let keys = keys.join(" ");
                    writeln!(
                        out,
                        "{id}: ttl={ttl_seconds} granted={granted_at} renewed={renewed_at} [{keys}]"
                    )?;
                }
            }
            ("restart", []) => self.node.restart_in_place()?,
            ("pace", [changes]) => self.node.machine.set_removal_pace(changes.parse()?),
            ("rows", []) => {
                self.node.finish_compaction();
                let rows = self.node.rows();
                for name in ["latest", "changes", "marks", "leases"] {
                    let count = rows.iter().filter(|row| row.0 == name).count();
                    writeln!(out, "{name} {count}")?;
                }
            }
            (name, _) => return Err(format!("unknown command or bad arguments: {name}").into()),
        }
        Ok(out)
    }
}

impl Session {
    /// Parses `renew`, `expire` and `tick`. If no entry is given, it is the one that granted or
    /// renewed the existing lease.
    fn parse_lease_operation(
        &self,
        name: &str,
        words: &[&str],
    ) -> Result<Operation, Box<dyn Error>> {
        let [word, options @ ..] = words else { return Err("a number is missing".into()) };
        let lease_or_tick = number(word)?;
        let mut term = Term(1);
        let mut index = None;
        for option in options {
            match option.split_once('=') {
                Some(("term", value)) => term = Term(value.parse()?),
                Some(("granted" | "renewed", value)) => index = Some(Index(value.parse()?)),
                _ => return Err(format!("unknown option {option}").into()),
            }
        }
        let found = self.node.view().lease(LeaseId(lease_or_tick))?;
        let event = match name {
            "renew" => {
                let granted_at = index.or(found.map(|lease| lease.granted_at)).unwrap_or_default();
                return Ok(Operation::RenewLease { lease: LeaseId(lease_or_tick), granted_at });
            }
            "expire" => {
                let renewed_at = index.or(found.map(|lease| lease.renewed_at)).unwrap_or_default();
                LeaseTimeEvent::Expired { lease: LeaseId(lease_or_tick), renewed_at }
            }
            _ => LeaseTimeEvent::Ticked { ticks: lease_or_tick.unsigned_abs() },
        };
        Ok(Operation::LeaseTime(LeaseTimeRequest { term, event }))
    }

    fn write(&mut self, out: &mut String, operation: Operation) -> Result<(), Box<dyn Error>> {
        match self.node.run(operation).outcome? {
            Response::Put(response) => show_put(out, &response),
            Response::DeleteRange(response) => show_delete(out, &response),
            Response::Txn(response) => show_txn(out, &response, ""),
            Response::Compact(response) => writeln!(out, "ok revision={}", response.revision)?,
            Response::MemberAttributes => out.push_str("ok\n"),
            Response::Alarm(None) => out.push_str("no such alarm\n"),
            Response::Deferred(_) => unreachable!("the replica completes its responses"),
            Response::Alarm(Some(alarm)) => writeln!(out, "{} of {}", alarm.kind, alarm.member)?,
            Response::GrantLease(response) => {
                let GrantLeaseResponse { revision, lease, ttl_seconds } = response;
                writeln!(out, "lease {lease} for {ttl_seconds} s, revision={revision}")?;
            }
            Response::RevokeLease { revision } => writeln!(out, "ok revision={revision}")?,
            Response::Auth | Response::Login(_) => unreachable!("scripts have no users"),
            Response::Standby(_) => unreachable!("scripts have no standbys"),
            Response::RenewLease => out.push_str("ok\n"),
            Response::LeaseTime { has_effect: true } => {
                writeln!(out, "done, revision={}", self.node.view().revision())?;
            }
            Response::LeaseTime { has_effect: false } => out.push_str("no effect\n"),
        }
        Ok(())
    }
}

fn show_put(out: &mut String, response: &PutResponse) {
    let _ = writeln!(out, "ok revision={}", response.revision);
    show_kvs(out, "was ", response.prev_kv.as_slice());
}

fn show_delete(out: &mut String, response: &DeleteRangeResponse) {
    let _ = writeln!(out, "deleted {} revision={}", response.deleted, response.revision);
    show_kvs(out, "was ", &response.prev_kvs);
}

fn show_range(out: &mut String, response: &RangeResponse) {
    show_kvs(out, "", &response.kvs);
    let more = if response.more { " more" } else { "" };
    let _ = writeln!(out, "count={} revision={}{more}", response.count, response.revision);
}

fn show_kvs(out: &mut String, before: &str, kvs: &[KeyValue]) {
    for kv in kvs {
        let _ = writeln!(out, "{before}{kv}");
    }
}

fn show_txn(out: &mut String, response: &TxnResponse, indent: &str) {
    let result = if response.succeeded { "success" } else { "failure" };
    let _ = writeln!(out, "{indent}{result} revision={}", response.revision);
    let indent = format!("{indent}  ");
    for response in &response.responses {
        let mut text = String::new();
        match response {
            ResponseOp::Range(response) => show_range(&mut text, response),
            ResponseOp::Put(response) => show_put(&mut text, response),
            ResponseOp::DeleteRange(response) => show_delete(&mut text, response),
            ResponseOp::Txn(response) => {
                show_txn(out, response, &indent);
                continue;
            }
        }
        for line in text.lines() {
            let _ = writeln!(out, "{indent}{line}");
        }
    }
}

type Parsed<T> = Result<T, String>;

fn parse_put(words: &[&str]) -> Parsed<PutRequest> {
    let [key, value, options @ ..] = words else { return Err("put KEY VALUE".to_owned()) };
    let mut request = PutRequest::new(text(key), text(value));
    for option in options {
        match option.split_once('=') {
            None if *option == "prev" => request.prev_kv = true,
            None if *option == "ignore_value" => request.ignore_value = true,
            None if *option == "ignore_lease" => request.ignore_lease = true,
            Some(("lease", lease)) => request.lease = LeaseId(number(lease)?),
            _ => return Err(format!("put has no option {option}")),
        }
    }
    Ok(request)
}

fn parse_delete(words: &[&str]) -> Parsed<DeleteRangeRequest> {
    match words {
        [range] => Ok(DeleteRangeRequest { range: key_range(range), prev_kv: false }),
        [range, "prev"] => Ok(DeleteRangeRequest { range: key_range(range), prev_kv: true }),
        _ => Err("del RANGE [prev]".to_owned()),
    }
}

fn parse_alarm(clear: bool, words: &[&str]) -> Parsed<AlarmRequest> {
    let (kind, member, source) = match words {
        [kind, member] => (kind, member, AlarmSource::Member),
        [kind, member, "operator"] => (kind, member, AlarmSource::Operator),
        _ => return Err("raise nospace|corrupt MEMBER [operator]".to_owned()),
    };
    let kind = match *kind {
        "nospace" => AlarmKind::NO_SPACE,
        "corrupt" => AlarmKind::CORRUPT,
        other => return Err(format!("there is no alarm {other}")),
    };
    let member = member.parse().map_err(|_| format!("invalid member id {member}"))?;
    let action = if clear { AlarmAction::Clear } else { AlarmAction::Raise };
    Ok(AlarmRequest { action, alarm: Alarm { kind, member: NodeId(member) }, source })
}

fn parse_range(words: &[&str]) -> Parsed<RangeRequest> {
    let [range, options @ ..] = words else { return Err("get RANGE".to_owned()) };
    let mut request = RangeRequest::new(key_range(range));
    for option in options {
        match option.split_once('=') {
            None if *option == "keys" => request.keys_only = true,
            None if *option == "count" => request.count_only = true,
            Some(("rev", value)) => request.revision = Revision(number(value)?),
            Some(("limit", value)) => request.limit = number(value)?,
            Some(("min_mod", value)) => request.min_mod_revision = Revision(number(value)?),
            Some(("max_mod", value)) => request.max_mod_revision = Revision(number(value)?),
            Some(("min_create", value)) => request.min_create_revision = Revision(number(value)?),
            Some(("max_create", value)) => request.max_create_revision = Revision(number(value)?),
            Some(("order", "asc")) => request.sort_order = SortOrder::Ascend,
            Some(("order", "desc")) => request.sort_order = SortOrder::Descend,
            Some(("by", "key")) => request.sort_target = SortTarget::Key,
            Some(("by", "version")) => request.sort_target = SortTarget::Version,
            Some(("by", "create")) => request.sort_target = SortTarget::Create,
            Some(("by", "mod")) => request.sort_target = SortTarget::Mod,
            Some(("by", "value")) => request.sort_target = SortTarget::Value,
            _ => return Err(format!("get has no option {option}")),
        }
    }
    Ok(request)
}

fn parse_txn(source: &str) -> Parsed<TxnRequest> {
    let words: Vec<&str> = source.split_whitespace().collect();
    let mut rest = words.as_slice();
    let request = parse_txn_words(&mut rest)?;
    if rest.is_empty() { Ok(request) } else { Err(format!("unexpected words {rest:?}")) }
}

/// Parses conditions, `?`, steps, `:`, steps, up to the end or a closing parenthesis.
fn parse_txn_words(rest: &mut &[&str]) -> Parsed<TxnRequest> {
    let mut compare = Vec::new();
    while let Some(word) = take(rest) {
        if word == "?" {
            let success = parse_steps(rest)?;
            let failure = if rest.first() == Some(&":") {
                take(rest);
                parse_steps(rest)?
            } else {
                Vec::new()
            };
            return Ok(TxnRequest { compare, success, failure });
        }
        compare.push(parse_condition(word.trim_end_matches(','))?);
    }
    Err("a transaction needs a ?".to_owned())
}

fn parse_steps(rest: &mut &[&str]) -> Parsed<Vec<RequestOp>> {
    let mut steps = Vec::new();
    loop {
        match rest.first() {
            None | Some(&":" | &")") => return Ok(steps),
            Some(&";") => {
                take(rest);
            }
            Some(&"(") => {
                take(rest);
                steps.push(RequestOp::Txn(parse_txn_words(rest)?));
                if take(rest) != Some(")") {
                    return Err("a ) is missing".to_owned());
                }
            }
            Some(_) => {
                let length = rest
                    .iter()
                    .position(|word| matches!(*word, ";" | ":" | ")"))
                    .unwrap_or(rest.len());
                let (words, after) = rest.split_at(length);
                *rest = after;
                steps.push(parse_step(words)?);
            }
        }
    }
}

fn parse_step(words: &[&str]) -> Parsed<RequestOp> {
    match words {
        ["put", words @ ..] => Ok(RequestOp::Put(parse_put(words)?)),
        ["del", words @ ..] => Ok(RequestOp::DeleteRange(parse_delete(words)?)),
        ["get", words @ ..] => Ok(RequestOp::Range(parse_range(words)?)),
        _ => Err(format!("unknown step {words:?}")),
    }
}

fn parse_condition(word: &str) -> Parsed<Compare> {
    let unknown = || format!("unknown condition {word}");
    let (target, rest) = word.split_once('(').ok_or_else(unknown)?;
    let (range, rest) = rest.split_once(')').ok_or_else(unknown)?;
    let (sign, operand) = rest.split_at_checked(1).ok_or_else(unknown)?;
    Ok(Compare {
        range: key_range(range),
        result: match sign {
            "=" => CompareResult::Equal,
            ">" => CompareResult::Greater,
            "<" => CompareResult::Less,
            "!" => CompareResult::NotEqual,
            _ => return Err(unknown()),
        },
        operand: match target {
            "version" => CompareOperand::Version(number(operand)?),
            "create" => CompareOperand::CreateRevision(Revision(number(operand)?)),
            "mod" => CompareOperand::ModRevision(Revision(number(operand)?)),
            "value" => CompareOperand::Value(text(operand)),
            "lease" => CompareOperand::Lease(LeaseId(number(operand)?)),
            _ => return Err(unknown()),
        },
    })
}

fn key_range(word: &str) -> KeyRange {
    if let Some(prefix) = word.strip_suffix('*') {
        return KeyRange::prefix(text(prefix));
    }
    match word.split_once("..") {
        None => KeyRange::single(text(word)),
        Some((key, "")) => KeyRange::from_key(text(key)),
        Some((key, end)) => KeyRange::between(text(key), text(end)),
    }
}

fn take<'a>(rest: &mut &[&'a str]) -> Option<&'a str> {
    let (first, after) = rest.split_first()?;
    *rest = after;
    Some(*first)
}

fn number(word: &str) -> Parsed<i64> {
    word.parse().map_err(|error| format!("{word}: {error}"))
}

/// `""` stands for the empty string.
fn text(word: &str) -> Bytes {
    Bytes::copy_from_slice(if word == "\"\"" { b"" } else { word.as_bytes() })
}
