//! The audit log: one JSON line per permission check, without values or passwords.
//! `docs/security.md` describes the fields.
//!
//! A background thread writes the lines, so a slow disk or a full pipe does not delay requests. If
//! the thread falls too far behind, lines are dropped. The loss is counted and noted in the file.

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
use balsa_kv_service::server::Auditor;
use balsa_kv_statemachine::auth::RequiredPermission;
use balsa_panics::lock;
use serde_json::{Value, json};

use crate::metrics::Metrics;

/// How often buffered lines are written.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for flushing the last lines when the [`AuditLog`] is dropped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of the lines that wait to be written. Further lines are dropped.
const MAX_WAITING_BYTES: usize = 32 << 20;
/// The maximum number of keys logged for a rejected request.
const MAX_REJECTED_KEYS: usize = 16;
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

    /// Returns the [`Auditor`] that writes one call's permission checks to this log.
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
    /// The previous line of this call, without the common fields. A permission check that would
    /// produce the same line again is not logged.
    last: Mutex<String>,
    /// Whether [`Auditor::allow`] has marked the call as allowed.
    is_allowed: AtomicBool,
}

impl Auditor for CallAuditor {
    fn record(&self, needs: &[RequiredPermission], detail: &str, rejection: Option<&Error>) {
        let mut fields = format!(r#""allowed":{}"#, rejection.is_none());

        let shown = if rejection.is_some() { MAX_REJECTED_KEYS } else { usize::MAX };
        let keys = needs.iter().filter_map(describe).take(shown);
        let keys = keys.map(|keys| keys.to_string()).reduce(|all, next| all + "," + &next);

        for (name, json) in [
            ("keys", keys.map(|keys| format!("[{keys}]"))),
            ("detail", (!detail.is_empty()).then(|| json!(detail).to_string())),
            ("error", rejection.map(|error| json!(error.message()).to_string())),
        ] {
            fields.extend(json.map(|json| format!(r#","{name}":{json}"#)));
        }
        self.write(fields);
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
    /// Writes a line if the call has not logged any, so that every call appears in the audit log.
    fn drop(&mut self) {
        if lock(&self.last).is_empty() {
            let fields = if *self.is_allowed.get_mut() {
                r#""allowed":true"#
            } else {
                r#""allowed":false,"error":"the call ended before it was checked""#
            };
            self.write(fields.to_owned());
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

fn describe(need: &RequiredPermission) -> Option<Value> {
    Some(match need {
        RequiredPermission::Root => return None,
        RequiredPermission::Keys(access, range) => {
            let mut keys = json!({ "access": access.name(), "key": shorten(&range.key) });
            if !range.is_single() {
                keys["range_end"] = shorten(&range.range_end).into();
            }
            keys
        }
        RequiredPermission::LeaseKeys(access, id) => {
            json!({ "access": access.name(), "lease": format!("{id:x}") })
        }
        RequiredPermission::AllLeaseKeys => json!({ "access": "read", "lease": "all" }),
    })
}

fn shorten(name: &[u8]) -> String {
    quote::escaped_up_to(name, MAX_NAME_BYTES)
}

fn now() -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_micros(SystemTime::now().max(SystemTime::UNIX_EPOCH))
}
