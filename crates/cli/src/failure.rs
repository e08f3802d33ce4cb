//! The failure of a command: an exit code, a message and a hint.
//!
//! The exit codes are etcdctl's, so that scripts written for it keep working.

use std::error::Error;
use std::fmt::Display;

use tonic::{Code, ConnectError, Status};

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

/// Which requests may be retried on another server after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// No request is retried, because another server would give the same response.
    Never,
    /// Only reads and other idempotent requests are retried, because the request may have been
    /// executed.
    Reads,
    /// Any request is retried, because it was certainly not executed.
    All,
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

    /// The message, or an empty string.
    pub(crate) fn message(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        if let Some(error) = ConnectionError::from_status(&status) {
            return Failure::from(error);
        }

        // As in etcdctl, `Unavailable` is retried, because another server may be available.
        let retry = match status.code() {
            Code::Unavailable => RetryPolicy::Reads,
            _ => RetryPolicy::Never,
        };

        let mut failure = Failure::from_response(&status);
        if status.message() == "etcdserver: user name is empty" {
            failure = failure.with_hint(
                "if authentication is enabled, pass --user; a certificate identifies a user only if the \
                 server has --client-cert-auth",
            );
        }

        Failure { retry, ..failure }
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
            error => Failure::new(ExitKind::Error, error),
        }
    }
}

impl From<ConnectionError> for Failure {
    fn from(error: ConnectionError) -> Failure {
        let (retry, what) = match error {
            ConnectionError::NotExecuted(why) => (
                RetryPolicy::All,
                format!("the connection broke before the request was sent: {why}"),
            ),
            ConnectionError::Unknown(why) => (
                RetryPolicy::Reads,
                format!("the connection broke before the response arrived: {why}"),
            ),
        };
        let failure =
            Failure::new(ExitKind::Error, format!("rpc error: code = Unavailable desc = {what}"));
        Failure { retry, ..failure }
    }
}

/// Why a request got no response from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionError {
    /// The request was not sent, or the server did not process it.
    NotExecuted(String),
    /// The connection broke before the response, so the request may have been executed.
    Unknown(String),
}

impl ConnectionError {
    /// Classifies a transport error. Returns `None` if the status came from a server.
    ///
    /// Only a status that the transport has created has an error [`source`](Error::source). That
    /// source shows whether the request was sent.
    pub(crate) fn from_status(status: &Status) -> Option<ConnectionError> {
        let first = status.source()?;
        let mut source = Some(first);
        while let Some(error) = source {
            if is_not_executed(error) {
                return Some(ConnectionError::NotExecuted(root_cause(first)));
            }
            source = error.source();
        }
        Some(ConnectionError::Unknown(root_cause(first)))
    }
}

/// Whether this error means that the request certainly had no effect.
fn is_not_executed(error: &(dyn Error + 'static)) -> bool {
    if error.is::<ConnectError>() {
        return true;
    }
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        // The request was still queued when the connection broke.
        return error.is_canceled();
    }

    // The server did not process a stream that it reset with REFUSED_STREAM (RFC 9113, section
    // 8.7).
    error.downcast_ref::<h2::Error>().is_some_and(|error| {
        error.is_remote() && error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM)
    })
}

/// The root cause of an error, which is its most specific description.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use std::io;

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

    #[test]
    fn a_response_is_not_a_connection_error() {
        assert_eq!(
            ConnectionError::from_status(&Status::unavailable("etcdserver: no leader")),
            None
        );
    }

    #[test]
    fn requests_that_were_not_sent_are_recognized() {
        let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let status = Status::from_error(Box::new(ConnectError(Box::new(refused()))));
        assert!(
            matches!(ConnectionError::from_status(&status), Some(ConnectionError::NotExecuted(_))),
            "{status:?}"
        );
        let status = Status::from_error(Box::new(io::Error::from(io::ErrorKind::BrokenPipe)));
        assert_eq!(
            ConnectionError::from_status(&status),
            Some(ConnectionError::Unknown("broken pipe".to_owned()))
        );
    }
}
