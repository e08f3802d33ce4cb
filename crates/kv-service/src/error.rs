//! Converts the errors of Raft to the errors of a client.

pub(crate) use balsa_kv_types::Error;
use balsa_raft_driver::request::{IndeterminateReason, RejectReason, RequestError};
use balsa_raft_runtime::CallError;

/// Converts an error of a Raft call. "No leader" becomes [`Error::TimedOut`], because the request
/// has already been retried until its timeout.
pub(crate) fn from_raft(error: CallError) -> Error {
    let error = match error {
        error if error.lacks_leader() => return Error::TimedOut,
        CallError::TooMany(_) => return Error::TooManyRequests,
        CallError::Request(error) => error,
    };

    match error {
        RequestError::Rejected(RejectReason::Core(_)) => Error::TooManyRequests,
        RequestError::Rejected(RejectReason::TooLarge) => Error::TooLarge,
        RequestError::Rejected(
            RejectReason::NoLeader | RejectReason::Replaced | RejectReason::TimedOut,
        )
        | RequestError::Unknown(
            IndeterminateReason::TimedOut | IndeterminateReason::SnapshotInstalled,
        ) => Error::TimedOut,
        RequestError::Rejected(RejectReason::Stopping)
        | RequestError::Unknown(IndeterminateReason::Stopping) => Error::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_replica_may_have_applied_has_an_unknown_outcome() {
        use IndeterminateReason::{SnapshotInstalled, Stopping, TimedOut};

        let convert = |error| from_raft(CallError::Request(error));
        for reason in [TimedOut, SnapshotInstalled, Stopping] {
            assert!(convert(RequestError::Unknown(reason)).is_outcome_unknown());
        }
        assert!(!convert(RequestError::Rejected(RejectReason::TooLarge)).is_outcome_unknown());
    }
}
