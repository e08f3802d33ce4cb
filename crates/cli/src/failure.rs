//! The failure of a command: an exit code, a message and a hint.
//!
//! The exit codes are etcdctl's, so that scripts written for it keep working.

use std::fmt::Display;

pub(crate) use balsa_client::grpc::RetryPolicy;
use balsa_client::grpc::{AttemptError, CallError, RequestKind, is_login_error};
use tonic::{Code, Status};

use crate::terminal;

/// Returned by a server that did not process the request.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";
/// Returned for a put while a member is low on space.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// Returned for a request over the server's size limit.
pub(crate) const TOO_LARGE: &str = "etcdserver: request is too large";
/// Returned by a learner, and by a standby.
const NOT_SERVED: &str = "etcdserver: rpc not supported for learner";
/// Returned for a write while the alarm CORRUPT is raised.
const CORRUPT: &str = "etcdserver: corrupt cluster";

/// The hint for a write that got no response. It deliberately does not advise reading the key to
/// find out the outcome, because the write could still commit after that read.
const UNKNOWN_OUTCOME: &str = "the write may have been applied, or may still be applied later: \
     retry only a write that is safe to repeat, such as a `kvctl txn` that compares the key's \
     revision";

/// The exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExitKind {
    /// Standard output was a pipe, and its reader has closed it. The exit code is 0.
    OutputClosed,
    /// A server or network error, or a malformed flag.
    Error,
    /// No connection is possible with these settings.
    BadConnection,
    /// A transaction script or interactive watch input is malformed.
    InvalidInput,
    /// A flag has an unsupported value.
    BadFeature,
    /// The server canceled a watch.
    Interrupted,
    /// Arguments are missing, extra or conflicting.
    BadArguments,
    /// The command run under a lock exited with this code.
    Command(u8),
}

impl ExitKind {
    /// The process exit code.
    pub(crate) fn code(self) -> u8 {
        match self {
            ExitKind::OutputClosed => 0,
            ExitKind::Error => 1,
            ExitKind::BadConnection => 2,
            ExitKind::InvalidInput => 3,
            ExitKind::BadFeature => 4,
            ExitKind::Interrupted => 5,
            ExitKind::BadArguments => 128,
            ExitKind::Command(code) => code,
        }
    }
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The exit code.
    pub exit: ExitKind,
    /// Whether the request may be retried on another server.
    pub retry: RetryPolicy,
    /// The message to print after `Error: `. `None` if the command has already printed its errors.
    pub message: Option<String>,
    /// What the user can do about it, printed on a separate line.
    pub hint: Option<String>,
}

impl Failure {
    /// A failure with a message.
    pub(crate) fn new(exit: ExitKind, message: impl Display) -> Failure {
        Failure { exit, retry: RetryPolicy::Never, message: Some(message.to_string()), hint: None }
    }

    /// A failure that the command has already printed.
    pub(crate) fn reported() -> Failure {
        Failure { exit: ExitKind::Error, retry: RetryPolicy::Never, message: None, hint: None }
    }

    /// Attaches a hint.
    pub(crate) fn with_hint(self, hint: impl Display) -> Failure {
        Failure { hint: Some(hint.to_string()), ..self }
    }

    /// Adds context to the message, which becomes `what (old message)`. `what` describes the
    /// operation that failed.
    pub(crate) fn within(self, what: &str) -> Failure {
        Failure { message: Some(format!("{what} ({})", self.message())), ..self }
    }

    /// The command timeout has expired.
    pub(crate) fn deadline() -> Failure {
        let failure = Failure::new(ExitKind::Error, "context deadline exceeded");
        Failure { retry: RetryPolicy::Reads, ..failure }
    }

    /// The request exceeds this client's size limit. Both sizes are in bytes.
    pub(crate) fn too_large(size: impl Display, limit: usize) -> Failure {
        let message = format!("trying to send message larger than max ({size} vs. {limit})");
        Failure::new(
            ExitKind::Error,
            format!("rpc error: code = ResourceExhausted desc = {message}"),
        )
        .with_hint(
            "--max-request-bytes raises this client's limit; servers accept 1.5 MiB by default",
        )
    }

    /// If a failed write may have been executed nevertheless, adds a hint that warns the user of
    /// this. An existing hint is kept instead.
    pub(crate) fn with_outcome_hint(self, kind: RequestKind) -> Failure {
        if self.hint.is_none() && self.retry == RetryPolicy::Reads && kind == RequestKind::Write {
            return self.with_hint(UNKNOWN_OUTCOME);
        }
        self
    }

    /// Tells the user that a long-running command waits because of this failure.
    pub(crate) fn print_as_outage(&self) {
        // For a timeout, only the hint gives the cause.
        let is_timeout = self.message == Failure::deadline().message;
        let reason = self.hint.as_deref().filter(|_| is_timeout).unwrap_or(self.message());
        terminal::print_note(format_args!("waiting for a server: {reason}"));
    }

    /// The message, or an empty string.
    pub(crate) fn message(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }
}

impl AttemptError for Failure {
    fn retry_policy(&self) -> RetryPolicy {
        self.retry
    }

    fn is_login_error(&self) -> bool {
        is_login_error(self.message())
    }

    fn followed_by(self, endpoint: &str, later: CallError) -> Failure {
        let hint = format!("the last attempt failed: {endpoint}: {}", self.message());
        Failure::from(later).with_hint(hint)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        CallError::from(status).into()
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Failure {
        Failure::from(&error)
    }
}

impl From<&CallError> for Failure {
    fn from(error: &CallError) -> Failure {
        let failure = match error {
            CallError::Status(status) => Failure::from_response(status),
            CallError::Login(cause) => Failure { exit: ExitKind::BadConnection, ..Failure::from(&**cause) },
            CallError::NotSent(_) | CallError::Broken(_) => {
                Failure::new(ExitKind::Error, format!("rpc error: code = Unavailable desc = {error}"))
            }
            CallError::TimedOut { endpoint, kind } => timed_out(endpoint, *kind),
            CallError::LoginTimedOut(_) => Failure::deadline().with_hint(format_args!(
                "{error}. A login needs a leader; the server's /readyz and log show whether there is one"
            )),
            CallError::Unreachable(causes) if causes.contains("TLS") => Failure::deadline().with_hint(format_args!(
                "{error}; see --cacert, --cert and --key (--dest-… for a mirror's destination)"
            )),
            CallError::Unreachable(_) => Failure::deadline()
                .with_hint(format_args!("{error}; check that a server is running, or set --endpoints")),
            CallError::NoEndpoints => Failure::new(ExitKind::BadConnection, "etcdclient: no available endpoints")
                .with_hint("list the servers with --endpoints"),
            CallError::InvalidEndpoint { .. } => Failure::new(ExitKind::BadArguments, error)
                .with_hint("endpoints look like 127.0.0.1:2379, https://host:2379 or unix:///path"),
            CallError::InsecureEndpoint => Failure::new(ExitKind::BadConnection, error),
            CallError::PasswordFile { path, error } => {
                Failure::new(ExitKind::BadArguments, format!("--password-file {}: {error}", path.display()))
            }
            CallError::Tls(_) | CallError::MalformedToken => Failure::new(ExitKind::BadArguments, error),
            _ => Failure::new(ExitKind::Error, error),
        };
        Failure { retry: error.retry_policy(), ..failure }
    }
}

impl From<balsa_client::Error> for Failure {
    fn from(error: balsa_client::Error) -> Failure {
        use balsa_client::Error;
        use balsa_client::auth::AuthError;

        match &error {
            Error::Unreachable(cause) | Error::ConnectionLost(cause) | Error::Remote(cause) => cause
                .downcast_ref::<CallError>()
                .map_or_else(|| Failure::new(ExitKind::Error, &error), Failure::from),
            Error::TimedOut | Error::NoLeader => Failure::deadline().with_hint(
                "`kvctl status` shows whether there is a leader; --command-timeout allows more time",
            ),
            Error::LockLost | Error::HistoryChanged => Failure::new(ExitKind::Error, error),
            _ if error.auth() == Some(AuthError::LoginFailed) => {
                Failure::new(ExitKind::BadConnection, error.message())
            }
            _ => Failure::from_response(&Status::unknown(error.message())),
        }
    }
}

impl Failure {
    /// Converts a status sent by a server. etcd's own errors are printed without the status code.
    fn from_response(status: &Status) -> Failure {
        if status.message().starts_with("etcdserver: ") {
            let failure = Failure::new(ExitKind::Error, status.message());
            return match status.message() {
                NO_LEADER => failure.with_hint(
                    "the request was not executed: check that a quorum is up with `kvctl status`",
                ),
                NO_SPACE => failure.with_hint(
                    "`kvctl alarm list` shows the member that is low on disk space or over its \
                     quota, and that member's log shows which of the two it is; to free space, \
                     delete keys and compact",
                ),
                TOO_LARGE => failure.with_hint(
                    "send smaller writes; `kvctl del --compact` deletes in batches, and compacts the history after each",
                ),
                NOT_SERVED => failure.with_hint(
                    "the member is a learner, or its cluster is a standby: see `kvctl member list` and `kvctl standby status`",
                ),
                CORRUPT => failure.with_hint(
                    "`kvctl alarm list` shows the member that is corrupt. If no member has that id, the cluster is fenced",
                ),
                "etcdserver: authentication failed, invalid user ID or password" => failure.with_hint(
                    "space and quotation marks around a password count as part of it, also in a file or a variable",
                ),
                "etcdserver: user name is empty" => failure.with_hint(
                    "if authentication is enabled, pass --user; a certificate identifies a user only if the \
                     server has --client-cert-auth",
                ),
                _ => failure,
            };
        }

        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => Failure::deadline(),
            Code::Unimplemented => Failure::with_code(status).with_hint(
                "the server does not support this request: check that this is its client port, and that it is not older than kvctl",
            ),
            _ => Failure::with_code(status),
        }
    }

    fn with_code(status: &Status) -> Failure {
        let code = status.code();
        let message = status.message();
        Failure::new(ExitKind::Error, format!("rpc error: code = {code:?} desc = {message}"))
    }
}

impl From<balsa_backup::Error> for Failure {
    fn from(error: balsa_backup::Error) -> Failure {
        match error {
            balsa_backup::Error::Call(status) => Failure::from(*status),
            balsa_backup::Error::Client(error) => Failure::from(error),
            error => Failure::new(ExitKind::Error, error),
        }
    }
}

/// The failure for a request that got no response before the deadline.
fn timed_out(server: &str, kind: RequestKind) -> Failure {
    let outcome = match kind {
        RequestKind::Read | RequestKind::Idempotent => String::new(),
        RequestKind::Write => format!("; {UNKNOWN_OUTCOME}"),
        RequestKind::Maintenance => {
            return Failure::deadline().with_hint(format_args!(
                "{server} continues the operation, and still accepts reads and writes; set a \
                 longer --command-timeout to wait for it to finish"
            ));
        }
    };

    Failure::deadline().with_hint(format_args!(
        "{server} accepted the request but did not respond in time{outcome}. `kvctl status` \
         shows whether there is a leader; --command-timeout allows more time"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_errors_are_printed_verbatim() {
        let failure =
            Failure::from(Status::new(Code::NotFound, "etcdserver: requested lease not found"));
        assert_eq!(failure.message(), "etcdserver: requested lease not found");
        assert_eq!(failure.exit, ExitKind::Error);
    }

    #[test]
    fn a_missing_leader_has_a_hint() {
        let failure = Failure::from(Status::unavailable(NO_LEADER));
        assert_eq!((failure.message(), failure.retry), (NO_LEADER, RetryPolicy::Reads));
        assert!(failure.hint.is_some_and(|hint| hint.starts_with("the request was not executed")));
        let failure = Failure::from(Status::unavailable("etcdserver: request timed out"));
        assert_eq!((failure.hint, failure.retry), (None, RetryPolicy::Reads));
    }

    #[test]
    fn other_errors_keep_their_code() {
        let failure = Failure::from(Status::new(Code::Unimplemented, "unknown service"));
        assert_eq!(failure.message(), "rpc error: code = Unimplemented desc = unknown service");
    }
}
