//! The audit log: one JSON line for each request that is allowed or denied, without values or
//! passwords. The line of a write also says what the write has done. `docs/security.md` describes
//! the fields.
//!
//! A background thread writes the lines, so a slow disk or a full pipe does not delay requests. If
//! the thread falls too far behind, lines are dropped. The loss is counted and noted in the file.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use balsa_http_server::quote;
use balsa_kv_service::Error;
use balsa_kv_service::server::{Auditor, WriteOutcome, WriteRecord, WriteStep, is_denial};
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_kv_statemachine::{KeyRange, LeaseId};
use balsa_panics::lock;
use serde_json::{Value, json};

use crate::metrics::Metrics;

/// How often buffered lines are written.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for flushing the last lines when the [`AuditLog`] is dropped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of the lines that wait to be written. Further lines are dropped.
const MAX_WAITING_BYTES: usize = 32 << 20;
/// The maximum number of keys logged for a denied request.
const MAX_DENIED_KEYS: usize = 16;
/// The maximum sizes of the fields `keys` and `operations`.
const MAX_KEYS_BYTES: usize = 64 << 10;
const MAX_OPERATIONS_BYTES: usize = 256 << 10;
/// The length in bytes at which a detail or an error is truncated.
const MAX_TEXT_BYTES: usize = 4096;
/// The length in bytes at which a key or a user name is truncated. It is larger than in other logs,
/// because an audit must distinguish keys that share a long prefix.
const MAX_NAME_BYTES: usize = 1024;

/// An open audit log. Dropping it flushes the buffered lines.
pub(crate) struct AuditLog {
    waiting: Arc<Mutex<LineBuffer>>,
    metrics: Arc<Metrics>,
    /// Tells the writer thread to stop. The stop message contains a second sender. The thread drops
    /// that sender after writing its last lines, so the caller can wait for the flush.
    stop: mpsc::Sender<mpsc::Sender<()>>,
}

#[derive(Default)]
struct LineBuffer {
    lines: String,
    lost: u64,
}

impl AuditLog {
    /// Opens the file for appending.
    pub(crate) fn open(path: &Path, metrics: &Arc<Metrics>) -> io::Result<AuditLog> {
        append(path, "")?;

        let waiting = Arc::default();
        let writer = AuditWriter {
            path: path.to_owned(),
            waiting: Arc::clone(&waiting),
            metrics: Arc::clone(metrics),
            unnoted: 0,
        };

        let (stop, stopped) = mpsc::channel();
        thread::Builder::new()
            .name("balsa-audit".to_owned())
            .spawn(move || writer.run(&stopped))?;
        Ok(AuditLog { waiting, metrics: Arc::clone(metrics), stop })
    }

    /// Returns the [`Auditor`] that writes one call's requests to this log.
    pub(crate) fn begin(
        self: &Arc<Self>,
        method: &str,
        user: &str,
        from: Option<SocketAddr>,
    ) -> Arc<dyn Auditor> {
        let method = Value::from(quote::escaped(method));
        let user = Value::from(shorten(user.as_bytes()));
        let head = format!(
            r#""user":{user},"from":"{}","method":{method}"#,
            balsa_http_server::describe(from)
        );
        Arc::new(CallAuditor {
            log: Arc::clone(self),
            head,
            last: Mutex::default(),
            is_allowed: false.into(),
        })
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        let (running, ended) = mpsc::channel();
        // An error means that the thread panicked, which has already been reported.
        if self.stop.send(running).is_ok()
            && ended.recv_timeout(FLUSH_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        {
            tracing::error!("the audit log is blocked; its last lines are lost");
        }
    }
}

/// Writes the audit log lines of one gRPC call.
struct CallAuditor {
    log: Arc<AuditLog>,
    /// The fields common to all lines of the call.
    head: String,
    /// The previous line of this call, without the common fields. A request that would
    /// produce the same line again is not logged.
    last: Mutex<String>,
    /// Whether [`Auditor::allow`] has marked the call as allowed.
    is_allowed: AtomicBool,
}

impl Auditor for CallAuditor {
    fn record(&self, needs: &[RequiredPermission], detail: &str, error: Option<&Error>) {
        if error.is_none_or(is_denial) {
            self.write(check_fields(needs, detail, error));
        }
    }

    fn record_write(&self, write: &WriteRecord) {
        self.write(write_fields(write));
    }

    fn allow(&self) {
        self.is_allowed.store(true, Ordering::Relaxed);
    }
}

impl CallAuditor {
    fn write(&self, fields: String) {
        let mut last = lock(&self.last);
        if *last == fields {
            return;
        }

        let line = format!("{{\"ts\":\"{}\",{},{fields}}}\n", now(), self.head);
        *last = fields;

        let mut waiting = lock(&self.log.waiting);
        if waiting.lines.len() < MAX_WAITING_BYTES {
            waiting.lines.push_str(&line);
        } else {
            waiting.lost += 1;
            // Count the lost line here, because the writer thread may be blocked.
            self.log.metrics.count_lost_audit_lines(1);
        }
    }
}

impl Drop for CallAuditor {
    /// Writes a line for an allowed call that has not logged any. A call that has ended before its
    /// check, for example for lack of a leader, was neither allowed nor denied, and has no line.
    fn drop(&mut self) {
        if *self.is_allowed.get_mut() && lock(&self.last).is_empty() {
            self.write(check_fields(&[], "", None));
        }
    }
}

struct AuditWriter {
    path: PathBuf,
    waiting: Arc<Mutex<LineBuffer>>,
    metrics: Arc<Metrics>,
    /// The number of lines that were dropped and have not been reported in the audit log yet.
    unnoted: u64,
}

impl AuditWriter {
    fn run(mut self, stop: &mpsc::Receiver<mpsc::Sender<()>>) {
        loop {
            let request = stop.recv_timeout(WRITE_INTERVAL);
            self.write();
            if !matches!(request, Err(RecvTimeoutError::Timeout)) {
                return;
            }
        }
    }

    fn write(&mut self) {
        let LineBuffer { lines, mut lost } = std::mem::take(&mut *lock(&self.waiting));

        // Start with a newline: the failed write may have stopped mid-line.
        let note = || format!("\n{{\"ts\":\"{}\",\"lost\":{}}}\n", now(), self.unnoted);
        if self.unnoted > 0 && append(&self.path, &note()).is_ok() {
            self.unnoted = 0;
        }

        if !lines.is_empty()
            && let Err(error) = append(&self.path, &lines)
        {
            let failed = lines.lines().count() as u64;
            self.metrics.count_lost_audit_lines(failed);
            lost += failed;
            if self.unnoted == 0 {
                tracing::error!(%error, "failed to write the audit log; lines are lost");
            }
        }
        self.unnoted += lost;
    }
}

/// Appends text to the file. The file is reopened for every write, so that it can be rotated by
/// renaming it.
fn append(path: &Path, text: &str) -> io::Result<()> {
    let file = File::options().append(true).create(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// The fields that describe a permission check.
fn check_fields(needs: &[RequiredPermission], detail: &str, denial: Option<&Error>) -> String {
    let mut fields = format!(r#""allowed":{}"#, denial.is_none());

    let shown = if denial.is_some() { MAX_DENIED_KEYS } else { usize::MAX };
    let (keys, _) = list(needs.iter().filter_map(describe_need).take(shown), MAX_KEYS_BYTES);
    add_field(&mut fields, "keys", keys);
    add_field(&mut fields, "detail", (!detail.is_empty()).then(|| text(detail)));
    add_field(&mut fields, "error", denial.map(|error| text(&error.message())));
    fields
}

/// The fields that describe an allowed write.
fn write_fields(write: &WriteRecord) -> String {
    let why = || write.error.as_ref().map_or("the call was cancelled".to_owned(), Error::message);
    let (outcome, reason) = match write.outcome {
        WriteOutcome::Executed => ("executed", None),
        WriteOutcome::Failed => ("failed", Some(why())),
        WriteOutcome::Unknown => ("unknown", Some(why())),
    };

    let (mut operations, is_complete) =
        list(write.steps.iter().map(describe_step), MAX_OPERATIONS_BYTES);
    if !is_complete {
        // Otherwise a client could hide a change behind operations that have no effect.
        let has_effect = |step: &&WriteStep| {
            !matches!(step, WriteStep::Range(_) | WriteStep::Delete(_, Some(0)))
        };
        let changes = write.steps.iter().filter(has_effect);
        (operations, _) = list(changes.map(describe_step), MAX_OPERATIONS_BYTES);
    }

    let mut fields = check_fields(&write.needs, &write.detail, None);
    add_field(&mut fields, "outcome", Some(text(outcome)));
    add_field(&mut fields, "reason", reason.as_deref().map(text));
    add_field(&mut fields, "revision", write.revision.map(|revision| revision.0));
    add_field(&mut fields, "operations", operations);
    add_field(&mut fields, "truncated", (write.is_truncated || !is_complete).then_some(true));
    fields
}

fn add_field(fields: &mut String, name: &str, json: Option<impl Display>) {
    fields.extend(json.map(|json| format!(r#","{name}":{json}"#)));
}

/// Formats as many items as fit into `max_bytes` as a JSON array, or returns `None` if there are
/// none. Also returns whether all items have fit.
fn list(items: impl Iterator<Item = Value>, max_bytes: usize) -> (Option<String>, bool) {
    let mut joined = String::new();
    let mut is_complete = true;
    for item in items.map(|item| item.to_string()) {
        if joined.len() + item.len() + "[,]".len() > max_bytes {
            is_complete = false;
            break;
        }
        if !joined.is_empty() {
            joined.push(',');
        }
        joined.push_str(&item);
    }
    ((!joined.is_empty()).then(|| format!("[{joined}]")), is_complete)
}

fn describe_need(need: &RequiredPermission) -> Option<Value> {
    Some(match need {
        RequiredPermission::Root => return None,
        RequiredPermission::Keys(access, range) => {
            with_range(json!({ "access": access.name() }), range)
        }
        RequiredPermission::LeaseKeys(access, id) => {
            json!({ "access": access.name(), "lease": format!("{id:x}") })
        }
        RequiredPermission::AllLeaseKeys => json!({ "access": "read", "lease": "all" }),
    })
}

fn describe_step(step: &WriteStep) -> Value {
    match step {
        WriteStep::Range(range) => with_range(json!({ "type": "range" }), range),
        WriteStep::Put(key, LeaseId::NONE) => json!({ "type": "put", "key": shorten(key) }),
        WriteStep::Put(key, lease) => {
            json!({ "type": "put", "key": shorten(key), "lease": format!("{lease:x}") })
        }
        WriteStep::Delete(range, None) => with_range(json!({ "type": "delete" }), range),
        WriteStep::Delete(range, Some(deleted)) => {
            with_range(json!({ "type": "delete", "deleted": deleted }), range)
        }
        WriteStep::RevokeLease(lease) => json!({ "type": "revoke", "lease": format!("{lease:x}") }),
    }
}

fn with_range(mut object: Value, range: &KeyRange) -> Value {
    object["key"] = shorten(&range.key).into();
    if !range.is_single() {
        object["range_end"] = shorten(&range.range_end).into();
    }
    object
}

fn text(text: &str) -> Value {
    if text.len() <= MAX_TEXT_BYTES {
        return text.into();
    }
    format!("{}…", String::from_utf8_lossy(&text.as_bytes()[..MAX_TEXT_BYTES])).into()
}

fn shorten(name: &[u8]) -> String {
    quote::escaped_up_to(name, MAX_NAME_BYTES)
}

fn now() -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_micros(SystemTime::now().max(SystemTime::UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::auth::Access;

    use super::*;

    fn parse(write: &WriteRecord) -> Value {
        serde_json::from_str(&format!("{{{}}}", write_fields(write))).expect("parse the fields")
    }

    #[test]
    fn a_line_is_bounded_and_padding_hides_no_change() {
        let long = KeyRange { key: vec![0xfe; 5000].into(), range_end: vec![0xff; 5000].into() };
        let mut write = WriteRecord {
            needs: vec![RequiredPermission::Keys(Access::Read, long.clone()); 1000],
            detail: "\0ü".repeat(100_000),
            outcome: WriteOutcome::Executed,
            steps: vec![WriteStep::Range(long.clone()); 500],
            ..WriteRecord::default()
        };
        write.steps.extend(vec![WriteStep::Delete(long.clone(), Some(0)); 500]);
        write.steps.push(WriteStep::Delete(KeyRange::single("victim"), Some(1)));

        let line = parse(&write);
        assert_eq!(
            line["operations"],
            json!([{ "type": "delete", "key": "victim", "deleted": 1 }])
        );
        assert_eq!(line["truncated"], true);

        write.steps = vec![WriteStep::Delete(long, Some(1)); 1000];
        assert_eq!(parse(&write)["truncated"], true);
        assert!(write_fields(&write).len() < 400 << 10, "docs/security.md names this limit");
    }
}
