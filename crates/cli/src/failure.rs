//! The failure of a command: an exit code, a message and a hint.
//!
//! The exit codes are etcdctl's, so that scripts written for it keep working.

use std::error::Error;
use std::fmt::Display;

use tonic::{Code, ConnectError, Status};

/// The error of a server that did not process the request.
const NO_LEADER: &str = "etcdserver: no leader";
/// The error of a put while a member is short of space.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// The error of a request that is too large.
const TOO_LARGE: &str = "etcdserver: request is too large";

/// The exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The reader of the output has closed it. The exit code is 0.
    OutputClosed,
    /// An error of the server or the network, or a malformed flag.
    Error,
    /// The connection cannot be made with these settings.
    BadConnection,
    /// The script of a transaction or the input of a watch is malformed.
    InvalidInput,
    /// A flag has an unsupported value.
    BadFeature,
    /// The server ended a watch.
    Interrupted,
    /// Arguments are missing, too many, or contradict each other.
    BadArguments,
    /// The command that ran while a lock was held failed with this code.
    Command(u8),
}

impl Exit {
    /// The code for the operating system.
    pub fn code(self) -> u8 {
        match self {
            Exit::OutputClosed => 0,
            Exit::Error => 1,
            Exit::BadConnection => 2,
            Exit::InvalidInput => 3,
            Exit::BadFeature => 4,
            Exit::Interrupted => 5,
            Exit::BadArguments => 128,
            Exit::Command(code) => code,
        }
    }
}

/// Which requests may be retried on another server after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// None: the response would be the same.
    Never,
    /// Only reads, and others that may be executed twice: the request may have been executed.
    Reads,
    /// All: the request was certainly not executed.
    All,
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// Whether the request may be retried on another server.
    pub retry: Retry,
    /// The message to print after `Error: `. `None` if the command has already printed its errors.
    pub message: Option<String>,
    /// What the user can do, printed on its own line.
    pub hint: Option<String>,
}

impl Failure {
    /// A failure with a message.
    pub fn new(exit: Exit, message: impl Display) -> Failure {
        Failure { exit, retry: Retry::Never, message: Some(message.to_string()), hint: None }
    }

    /// A failure that the command has already printed.
    pub fn reported() -> Failure {
        Failure { exit: Exit::Error, retry: Retry::Never, message: None, hint: None }
    }

    /// The same failure, with a hint.
    pub fn with_hint(self, hint: impl Display) -> Failure {
        Failure { hint: Some(hint.to_string()), ..self }
    }

    /// The same failure, with a message about what has failed.
    pub fn within(self, what: &str) -> Failure {
        Failure { message: Some(format!("{what} ({})", self.message())), ..self }
    }

    /// The command timeout has expired.
    pub fn deadline() -> Failure {
        let failure = Failure::new(Exit::Error, "context deadline exceeded");
        Failure { retry: Retry::Reads, ..failure }
    }

    /// The request is longer than this client's limit. Both sizes are in bytes.
    pub fn too_long(size: impl Display, limit: usize) -> Failure {
        let message = format!("trying to send message larger than max ({size} vs. {limit})");
        Failure::new(Exit::Error, format!("rpc error: code = ResourceExhausted desc = {message}"))
            .with_hint("--max-request-bytes raises the limit of this client; a server takes 1.5 MiB unless it is told otherwise")
    }

    /// The message, or an empty text.
    pub fn message(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        if let Some(fault) = ConnectionError::of(&status) {
            return Failure::from(fault);
        }
        // As in etcdctl, another server may be available.
        let retry = match status.code() {
            Code::Unavailable => Retry::Reads,
            _ => Retry::Never,
        };
        let mut failure = Failure::from_response(&status);
        if status.message() == "etcdserver: user name is empty" {
            failure = failure.with_hint(
                "if authentication is enabled, give --user; a certificate is a user only if the \
                 server has --client-cert-auth",
            );
        }
        Failure { retry, ..failure }
    }
}

impl Failure {
    /// The failure for a server's response. etcd's own errors are printed without the status code.
    fn from_response(status: &Status) -> Failure {
        if status.message().starts_with("etcdserver: ") {
            let failure = Failure::new(Exit::Error, status.message());
            return match status.message() {
                NO_LEADER => failure.with_hint(
                    "nothing was done: are enough members up? `kvctl endpoint status` on all of them shows it",
                ),
                NO_SPACE => failure.with_hint(
                    "`kvctl alarm list` shows whose disk is nearly full, or whose state has reached its quota; that member's log says which: delete keys and compact",
                ),
                TOO_LARGE => failure.with_hint(
                    "write less at a time. If it was a deletion: compact, or delete in parts and compact after each",
                ),
                _ => failure,
            };
        }
        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => Failure::deadline(),
            Code::Unimplemented => Failure::with_code(status).with_hint(
                "the server does not know this request: is it the port for clients, and its version as new as this one's?",
            ),
            _ => Failure::with_code(status),
        }
    }

    fn with_code(status: &Status) -> Failure {
        let (code, message) = (status.code(), status.message());
        Failure::new(Exit::Error, format!("rpc error: code = {code:?} desc = {message}"))
    }
}

impl From<ConnectionError> for Failure {
    fn from(fault: ConnectionError) -> Failure {
        let (retry, what) = match fault {
            ConnectionError::NotDone(why) => {
                (Retry::All, format!("the connection broke before the request was sent: {why}"))
            }
            ConnectionError::Unknown(why) => {
                (Retry::Reads, format!("the connection broke before the answer came: {why}"))
            }
        };
        let failure =
            Failure::new(Exit::Error, format!("rpc error: code = Unavailable desc = {what}"));
        Failure { retry, ..failure }
    }
}

/// Why a request got no response from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionError {
    /// The request was not sent, or the server did not process it.
    NotDone(String),
    /// The connection broke before the response, so the request may have been executed.
    Unknown(String),
}

impl ConnectionError {
    /// The error of the connection. `None` if a server has responded.
    ///
    /// A status from a server has no source. A status that the transport created has one, which
    /// shows whether the request was sent.
    pub fn of(status: &Status) -> Option<ConnectionError> {
        let first = status.source()?;
        let mut source = Some(first);
        while let Some(error) = source {
            if is_not_done(error) {
                return Some(ConnectionError::NotDone(innermost(first)));
            }
            source = error.source();
        }
        Some(ConnectionError::Unknown(innermost(first)))
    }
}

/// Whether this error means that the request certainly had no effect.
fn is_not_done(error: &(dyn Error + 'static)) -> bool {
    if error.is::<ConnectError>() {
        return true;
    }
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        // The request was still in the queue when the connection broke.
        return error.is_canceled();
    }
    // A stream that the server rejected was not processed (RFC 9113, section 8.7).
    error.downcast_ref::<h2::Error>().is_some_and(|error| {
        error.is_remote() && error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM)
    })
}

/// The innermost source of an error, which is the most specific one.
pub fn innermost(error: &(dyn Error + 'static)) -> String {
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
    fn etcds_errors_are_not_changed() {
        let failure =
            Failure::from(Status::new(Code::NotFound, "etcdserver: requested lease not found"));
        assert_eq!(failure.message(), "etcdserver: requested lease not found");
        assert_eq!(failure.exit, Exit::Error);
    }

    #[test]
    fn a_missing_leader_has_a_hint() {
        let failure = Failure::from(Status::unavailable(NO_LEADER));
        assert_eq!((failure.message(), failure.retry), (NO_LEADER, Retry::Reads));
        assert!(failure.hint.is_some_and(|hint| hint.starts_with("nothing was done")));
        let failure = Failure::from(Status::unavailable("etcdserver: request timed out"));
        assert_eq!((failure.hint, failure.retry), (None, Retry::Reads));
    }

    #[test]
    fn other_errors_keep_their_code() {
        let failure = Failure::from(Status::new(Code::Unimplemented, "unknown service"));
        assert_eq!(failure.message(), "rpc error: code = Unimplemented desc = unknown service");
    }

    #[test]
    fn a_response_is_no_connection_error() {
        assert_eq!(ConnectionError::of(&Status::unavailable("etcdserver: no leader")), None);
    }

    #[test]
    fn requests_that_were_not_sent_are_recognized() {
        let rejected = || io::Error::from(io::ErrorKind::ConnectionRefused);
        let status = Status::from_error(Box::new(ConnectError(Box::new(rejected()))));
        assert!(
            matches!(ConnectionError::of(&status), Some(ConnectionError::NotDone(_))),
            "{status:?}"
        );
        let status = Status::from_error(Box::new(io::Error::from(io::ErrorKind::BrokenPipe)));
        assert_eq!(
            ConnectionError::of(&status),
            Some(ConnectionError::Unknown("broken pipe".to_owned()))
        );
    }
}
