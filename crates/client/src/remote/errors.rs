//! Decides which failures a remote client retries, and converts the others to an [`Error`].

use balsa_kv_types::{Error, SharedError};
use tonic::{Code, Status};

use crate::grpc::{AttemptError, CallError, RetryPolicy};

/// The beginnings of the messages with which a member turns away a request that another member, or a
/// later attempt, may serve. The request was not executed.
const TURNED_AWAY: [&str; 5] = [
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: rpc not supported for learner",
    "the member is not ready",
    // etcd's leader is handing over its leadership.
    "raft proposal dropped",
];

/// The error of one attempt of a remote client.
#[derive(Debug)]
pub(super) struct Failure(CallError);

impl From<CallError> for Failure {
    fn from(error: CallError) -> Failure {
        Failure(error)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure(status.into())
    }
}

impl AttemptError for Failure {
    fn retry_policy(&self) -> RetryPolicy {
        retry_policy(&self.0)
    }

    fn is_login_error(&self) -> bool {
        self.0.is_login_error()
    }

    /// The last response says more than the lack of time for another attempt.
    fn followed_by(self, _: &str, _: CallError) -> Failure {
        self
    }
}

impl From<Failure> for Error {
    fn from(Failure(error): Failure) -> Error {
        match error {
            CallError::Status(status) => from_status(status),
            CallError::TimedOut { .. } => Error::TimedOut,
            CallError::Broken(_) | CallError::StreamClosed(_) => {
                Error::ConnectionLost(SharedError::new(error))
            }
            CallError::Login(cause) => match &*cause {
                CallError::Status(status) => Error::from_message(status.message()),
                _ => None,
            }
            // The request itself was not sent, whatever has become of the login.
            .filter(|error| !error.is_outcome_unknown())
            .unwrap_or_else(|| Error::Unreachable(SharedError::new(CallError::Login(cause)))),
            error => Error::Unreachable(SharedError::new(error)),
        }
    }
}

/// The error of a watch that a member has cancelled for this reason.
pub(super) fn from_cancel_reason(reason: &str) -> Error {
    // Some reasons are formatted like a status of Go's gRPC.
    let message = reason.split_once(" desc = ").map_or(reason, |(_, message)| message);
    from_status(Box::new(Status::unknown(message)))
}

fn retry_policy(error: &CallError) -> RetryPolicy {
    match error {
        CallError::Status(status) if is_turned_away(status) => RetryPolicy::All,
        CallError::Status(status) if is_cancelled(status) => RetryPolicy::Reads,
        CallError::Login(cause) if retry_policy(cause) != RetryPolicy::Never => RetryPolicy::All,
        error => error.retry_policy(),
    }
}

fn from_status(status: Box<Status>) -> Error {
    if let Some(error) = Error::from_message(status.message()) {
        return error;
    }

    // gRPC itself rejects a request that is far above the limit.
    if status.code() == Code::ResourceExhausted
        && status.message().contains("received message larger than max")
    {
        Error::TooLarge
    } else if is_turned_away(&status) {
        Error::Unreachable(SharedError::new(CallError::Status(status)))
    } else if is_cancelled(&status) {
        Error::ConnectionLost(SharedError::new(CallError::Status(status)))
    } else {
        Error::Remote(SharedError::new(CallError::Status(status)))
    }
}

fn is_turned_away(status: &Status) -> bool {
    // An endpoint that is not a client port implements none of the calls.
    status.code() == Code::Unimplemented
        || TURNED_AWAY.iter().any(|known| status.message().starts_with(known))
}

/// Whether the member has given up on the call, as etcd does when it stops.
fn is_cancelled(status: &Status) -> bool {
    matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
        || matches!(status.message(), "context canceled" | "context deadline exceeded")
}

#[cfg(test)]
mod tests {
    use balsa_kv_types::AuthError;

    use super::*;

    #[test]
    fn only_a_write_that_certainly_failed_is_retried_or_has_a_known_outcome() {
        let login = |status: Status| CallError::Login(Box::new(status.into()));
        for (error, is_certain) in [
            (Status::unavailable("etcdserver: no leader").into(), true),
            (Status::unknown("raft proposal dropped").into(), true),
            (Status::unimplemented("").into(), true),
            (CallError::NotSent("closed".to_owned()), true),
            (login(Status::unavailable("etcdserver: request timed out")), true),
            (Status::unavailable("etcdserver: request timed out").into(), false),
            (Status::unavailable("etcdserver: leader changed").into(), false),
            (Status::unavailable("etcdserver: server stopped").into(), false),
            (Status::unavailable("a proxy has lost its backend").into(), false),
            (Status::cancelled("context canceled").into(), false),
            (CallError::Broken("reset".to_owned()), false),
        ] {
            let failure = Failure(error);
            let description = format!("{failure:?}");
            assert_eq!(failure.retry_policy() == RetryPolicy::All, is_certain, "{description}");
            assert_eq!(Error::from(failure).is_outcome_unknown(), !is_certain, "{description}");
        }
    }

    #[test]
    fn a_cancel_reason_may_be_formatted_as_a_status() {
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(from_cancel_reason(reason).auth(), Some(AuthError::PermissionDenied));
    }
}
