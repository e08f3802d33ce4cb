//! Why a call failed, and whether it may be repeated.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use balsa_sockets::tls::TlsError;
use tonic::{Code, Status};

/// The errors for an expired or missing token.
const LOGIN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

/// The kind of a request, which decides whether it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Changes nothing, so it can always be retried.
    Read,
    /// Changes state, and must not execute twice.
    Write,
    /// Changes state, but is safe to repeat.
    Idempotent,
    /// Slow, safe to repeat, and continues on the server after the client disconnects.
    Maintenance,
}

/// Which requests may be retried on another server after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// No request is retried, because another server would give the same response.
    Never,
    /// Only reads and other idempotent requests are retried, because the request may have been
    /// executed.
    Reads,
    /// Any request is retried, because it was certainly not executed.
    All,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The list of endpoints is empty.
    #[error("no endpoints are given")]
    NoEndpoints,
    /// An endpoint is malformed.
    #[error("invalid endpoint {endpoint}: {reason}")]
    InvalidEndpoint {
        /// The endpoint as it was written.
        endpoint: String,
        /// What is wrong with it.
        reason: String,
    },
    /// TLS cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A member advertises a URL without TLS, although all configured endpoints use TLS.
    #[error("credentials are not sent to a URL without TLS")]
    InsecureEndpoint,
    /// The password's file cannot be read.
    #[error("cannot read the password file {}: {error}", path.display())]
    PasswordFile {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The token cannot be sent in a header.
    #[error("the token is malformed")]
    MalformedToken,
    /// A single attempt to connect failed, for this reason.
    #[error("{0}")]
    Dial(String),
    /// No server responded before the deadline. This lists each endpoint with its last error.
    #[error("no connection to {0}")]
    Unreachable(String),
    /// The login failed. The request itself was not sent.
    #[error(transparent)]
    Login(Box<CallError>),
    /// This server did not respond to the login before the deadline.
    #[error("{0} did not respond to the login in time")]
    LoginTimedOut(String),
    /// The request was not sent, or the server did not process it.
    #[error("the connection broke before the request was sent: {0}")]
    NotSent(String),
    /// The connection broke before the response, so the request may have been executed.
    #[error("the connection broke before the response arrived: {0}")]
    Broken(String),
    /// The request got no response in time, and may have been executed.
    #[error("{endpoint} accepted the request but did not respond in time")]
    TimedOut {
        /// The server.
        endpoint: String,
        /// The kind of the request.
        kind: RequestKind,
    },
    /// The server ended a stream of this kind without an error.
    #[error("the server closed the {0} stream")]
    StreamClosed(&'static str),
    /// The server responded with an error.
    #[error("{}", describe(.0))]
    Status(Box<Status>),
}

/// The error of one attempt of [`Servers::request`](super::Servers::request).
pub trait AttemptError: From<CallError> {
    /// Which requests may be retried after this error.
    fn retry_policy(&self) -> RetryPolicy;

    /// Whether the token has expired or is missing.
    fn is_login_error(&self) -> bool;

    /// The error of the whole request, if the last attempt failed with this error at `endpoint`,
    /// and `later` prevented another attempt.
    fn followed_by(self, endpoint: &str, later: CallError) -> Self;
}

impl CallError {
    /// Which requests may be retried after this error. As in etcd's own client, the status
    /// `Unavailable` is retried, because another server may be available.
    pub fn retry_policy(&self) -> RetryPolicy {
        match self {
            CallError::Status(status) if status.code() == Code::Unavailable => RetryPolicy::Reads,
            CallError::Login(error) if error.retry_policy() != RetryPolicy::Never => {
                RetryPolicy::All
            }
            CallError::Dial(_)
            | CallError::Unreachable(_)
            | CallError::LoginTimedOut(_)
            | CallError::NotSent(_) => RetryPolicy::All,
            CallError::Broken(_) | CallError::TimedOut { .. } | CallError::StreamClosed(_) => {
                RetryPolicy::Reads
            }
            _ => RetryPolicy::Never,
        }
    }

    /// Whether the token has expired or is missing.
    pub fn is_login_error(&self) -> bool {
        matches!(self, CallError::Status(status) if is_login_error(status.message()))
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        // Only a status that the transport has created has a source. That source shows whether the
        // request was sent.
        let Some(first) = status.source() else { return CallError::Status(Box::new(status)) };
        let mut sources = std::iter::successors(Some(first), |error| (*error).source());
        if sources.any(is_not_executed) {
            CallError::NotSent(root_cause(first))
        } else {
            CallError::Broken(root_cause(first))
        }
    }
}

/// Whether an error message means that the token has expired or is missing.
pub fn is_login_error(message: &str) -> bool {
    LOGIN_ERRORS.iter().any(|known| message.ends_with(known))
}

/// The root cause of an error, which is its most specific description.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// Formats a status as etcd's client does: etcd's own errors have no status code.
fn describe(status: &Status) -> String {
    let message = status.message();
    if message.starts_with("etcdserver: ") {
        return message.to_owned();
    }
    format!("rpc error: code = {:?} desc = {message}", status.code())
}

/// Whether this error means that the request certainly had no effect.
fn is_not_executed(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<hyper::Error>() {
        // The request was still queued when the connection broke.
        return error.is_canceled();
    }

    // A server does not process a stream that it resets with REFUSED_STREAM, or that comes after
    // the last stream of its GOAWAY (RFC 9113, section 8.7). h2 fails only those streams with the
    // GOAWAY.
    error.downcast_ref::<h2::Error>().is_some_and(|error| {
        let is_refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
        let is_too_late = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        error.is_remote() && (is_refused || is_too_late)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_told_from_a_broken_connection() {
        let error = CallError::from(Status::unavailable("etcdserver: no leader"));
        assert!(matches!(error, CallError::Status(_)), "{error:?}");

        let status = Status::from_error(Box::new(io::Error::from(io::ErrorKind::BrokenPipe)));
        let error = CallError::from(status);
        assert!(matches!(&error, CallError::Broken(why) if why == "broken pipe"), "{error:?}");
        assert_eq!(error.retry_policy(), RetryPolicy::Reads);
    }
}
