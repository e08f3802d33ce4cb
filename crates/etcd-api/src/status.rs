//! Converts errors to gRPC statuses. Codes and messages match etcd's: clients match on the message,
//! and retry depending on the code.

// The error enums are non-exhaustive, so each match needs a wildcard arm. This lint reports any
// variant that falls into that arm instead of having its own status code.
#![warn(clippy::wildcard_enum_match_arm)]

use balsa_http_server::CallError;
use balsa_kv_service::Error;
use balsa_kv_statemachine::KvError;
use balsa_kv_statemachine::auth::AuthError;
use balsa_raft_net::ChangeRejection;
use balsa_raft_runtime::NotReady;
use tonic::{Code, Status};

/// The status for a store error.
pub(crate) fn from_error(error: Error) -> Status {
    Status::new(code(&error), error.message())
}

/// The status for an error in the `Lock` and `Election` services.
///
/// The code is nearly always `Unknown`, as in etcd. etcd runs these requests through an internal
/// client, which loses the original code.
pub(crate) fn from_lock_error(error: Error) -> Status {
    if error == Error::Stopped { from_error(error) } else { Status::unknown(error.message()) }
}

/// The status for an invalid request.
pub(crate) fn from_kv_error(error: KvError) -> Status {
    from_error(error.into())
}

/// The status for a request that learners do not serve.
pub(crate) fn learner() -> Status {
    Status::failed_precondition("etcdserver: rpc not supported for learner")
}

/// The status for a request that requires a leader while the cluster has no leader.
pub(crate) fn no_leader() -> Status {
    from_error(Error::NoLeader)
}

/// The status for a call to a node that is not ready. The console matches on the beginning of this
/// message.
pub(crate) fn not_ready(reason: NotReady) -> Status {
    Status::unavailable(format!("the member is not ready: {reason}"))
}

/// The status for requests and streams that end because the node is stopping.
pub(crate) fn stopped() -> Status {
    from_error(Error::Stopped)
}

/// Converts an error of the HTTP server to a gRPC status.
pub(crate) fn from_call_error(error: CallError) -> Status {
    match error {
        CallError::NoMemory => too_many_requests(),
        CallError::NeverFits => too_many_fields(),
        CallError::TooMuchBuffered => too_large_without_user(),
        CallError::SentTooSlowly => sent_too_slowly(),
        CallError::Reset => Status::cancelled(error.to_string()),
        CallError::Body(source) => Status::from_error(Box::new(source)),
        CallError::Panicked(message) => Status::internal(message),
        CallError::Stopped => stopped(),
    }
}

/// The status for a call that is rejected because the memory budget is exhausted.
pub(crate) fn too_many_requests() -> Status {
    from_error(Error::TooManyRequests)
}

/// The status for a request whose deadline has passed.
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The status for a request whose body arrives too slowly.
fn sent_too_slowly() -> Status {
    Status::deadline_exceeded("timed out receiving the request; send it again")
}

/// The status for a request with so many fields that it can never be decoded within the memory
/// limit.
pub(crate) fn too_many_fields() -> Status {
    Status::invalid_argument(format!(
        "{}: it has too many operations for this member's memory limit",
        Error::TooLarge.message()
    ))
}

/// The status for a response message that is larger than 2 GiB.
pub(crate) fn too_large_for_grpc() -> Status {
    Status::resource_exhausted("the response exceeds the size limit of gRPC")
}

/// The status for an anonymous call that exceeds its size limit.
pub(crate) fn too_large_without_user() -> Status {
    Status::unauthenticated("the request is too large for a client without a valid token")
}

/// The status for an etcd method that is not implemented yet.
pub(crate) fn not_served(method: &str) -> Status {
    Status::unimplemented(format!("{method} is not served by this version of balsa"))
}

/// The status code for a store error.
pub(crate) fn code(error: &Error) -> Code {
    match error {
        Error::Request(error) => kv_code(*error),
        Error::MemoryFull => kv_code(KvError::NoSpace),
        Error::TooLarge => Code::InvalidArgument,
        // gRPC uses this code for responses over a client's size limit.
        Error::ResponseTooLarge { .. } | Error::ReadTooLarge { .. } | Error::EventsTooLarge => {
            Code::ResourceExhausted
        }
        // etcd assigns no status code to these errors.
        Error::TooManyRequests | Error::TransferTimedOut | Error::LockLost | Error::NotElected => {
            Code::Unknown
        }
        Error::Members(rejection) => change_code(*rejection),
        Error::NotLeader
        | Error::BadTransferee
        | Error::NoSpaceToReclaim
        | Error::NeedsUpgrade { .. } => Code::FailedPrecondition,
        Error::NoLeader
        | Error::LeaderChanged
        | Error::TimedOut
        | Error::ChangeUnknown
        | Error::Stopped => Code::Unavailable,
        // This code makes etcd's client retry a read on another member, whose disk may be healthy.
        Error::Storage(_) => Code::Unavailable,
        // Of these, a node returns only the first. The others are those of a remote client.
        Error::Internal(_)
        | Error::Unreachable(_)
        | Error::ConnectionLost(_)
        | Error::Remote(_)
        | Error::HistoryChanged => Code::Internal,
        _ => Code::Unknown,
    }
}

fn change_code(rejection: ChangeRejection) -> Code {
    match rejection {
        ChangeRejection::BadUrls => Code::InvalidArgument,
        ChangeRejection::MemberNotFound => Code::NotFound,
        ChangeRejection::PeerUrlExists
        | ChangeRejection::MemberExists
        | ChangeRejection::NotLearner
        | ChangeRejection::LearnerNotReady
        | ChangeRejection::TooManyLearners => Code::FailedPrecondition,
        ChangeRejection::Unhealthy => Code::Unavailable,
        // etcd assigns no status code to these errors.
        ChangeRejection::NotEnoughStarted | ChangeRejection::LastVoter => Code::Unknown,
        _ => Code::Unknown,
    }
}

fn kv_code(error: KvError) -> Code {
    match error {
        KvError::EmptyKey
        | KvError::KeyNotFound
        | KvError::ValueProvided
        | KvError::LeaseProvided
        | KvError::TooLarge
        | KvError::DeletionTooLarge
        | KvError::TooManyOps
        | KvError::DuplicateKey
        | KvError::LeaseTooLarge
        | KvError::InvalidSortOption
        | KvError::EmptyWatchRange
        | KvError::DuplicateWatchId
        | KvError::BadCommand => Code::InvalidArgument,
        KvError::Compacted | KvError::FutureRevision | KvError::LeaseTtlTooLarge => {
            Code::OutOfRange
        }
        KvError::LeaseNotFound | KvError::MemberNotFound => Code::NotFound,
        KvError::LeaseExists | KvError::Standby(_) => Code::FailedPrecondition,
        KvError::NoSpace | KvError::TooManyWatchers => Code::ResourceExhausted,
        KvError::Corrupt => Code::DataLoss,
        KvError::Auth(error) => auth_code(error),
        _ => Code::Unknown,
    }
}

fn auth_code(error: AuthError) -> Code {
    match error {
        AuthError::PermissionDenied => Code::PermissionDenied,
        AuthError::InvalidToken => Code::Unauthenticated,
        AuthError::EmptyUser
        | AuthError::EmptyRole
        | AuthError::OldRevision
        | AuthError::LoginFailed
        | AuthError::InvalidChange
        | AuthError::PermissionNotGiven => Code::InvalidArgument,
        AuthError::NotEnabled
        | AuthError::NoRootUser
        | AuthError::NoRootRole
        | AuthError::UserExists
        | AuthError::UserNotFound
        | AuthError::RoleExists
        | AuthError::RoleNotFound
        | AuthError::RoleNotGranted
        | AuthError::PermissionNotGranted => Code::FailedPrecondition,
        // etcd assigns no status code to these errors.
        AuthError::NoPassword | AuthError::PasswordTooLong => Code::Unknown,
        _ => Code::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_messages_are_those_of_etcd() {
        let expected = [
            (Error::Request(KvError::EmptyKey), Code::InvalidArgument, "key is not provided"),
            (
                Error::Request(KvError::TooManyOps),
                Code::InvalidArgument,
                "too many operations in txn request",
            ),
            (
                Error::Request(KvError::Compacted),
                Code::OutOfRange,
                "mvcc: required revision has been compacted",
            ),
            (Error::Request(KvError::LeaseNotFound), Code::NotFound, "requested lease not found"),
            (
                Error::Request(KvError::LeaseExists),
                Code::FailedPrecondition,
                "lease already exists",
            ),
            (Error::Request(KvError::LeaseTtlTooLarge), Code::OutOfRange, "too large lease TTL"),
            (
                Error::Request(KvError::NoSpace),
                Code::ResourceExhausted,
                "mvcc: database space exceeded",
            ),
            (Error::Request(KvError::Corrupt), Code::DataLoss, "corrupt cluster"),
            (Error::TooLarge, Code::InvalidArgument, "request is too large"),
            (Error::TooManyRequests, Code::Unknown, "too many requests"),
            (Error::NoLeader, Code::Unavailable, "no leader"),
            (Error::TimedOut, Code::Unavailable, "request timed out"),
            (Error::Stopped, Code::Unavailable, "server stopped"),
            (Error::ChangeUnknown, Code::Unavailable, "request timed out"),
            (Error::NotLeader, Code::FailedPrecondition, "not leader"),
            (Error::BadTransferee, Code::FailedPrecondition, "bad leader transferee"),
            (
                Error::TransferTimedOut,
                Code::Unknown,
                "request timed out, leader transfer took too long",
            ),
            (
                Error::Members(ChangeRejection::BadUrls),
                Code::InvalidArgument,
                "given member URLs are invalid",
            ),
            (
                Error::Members(ChangeRejection::PeerUrlExists),
                Code::FailedPrecondition,
                "Peer URLs already exists",
            ),
            (
                Error::Members(ChangeRejection::MemberExists),
                Code::FailedPrecondition,
                "member ID already exist",
            ),
            (Error::Members(ChangeRejection::MemberNotFound), Code::NotFound, "member not found"),
            (
                Error::Members(ChangeRejection::NotLearner),
                Code::FailedPrecondition,
                "can only promote a learner member",
            ),
            (
                Error::Members(ChangeRejection::LearnerNotReady),
                Code::FailedPrecondition,
                "can only promote a learner member which is in sync with leader",
            ),
            (
                Error::Members(ChangeRejection::TooManyLearners),
                Code::FailedPrecondition,
                "too many learner members in cluster",
            ),
            (
                Error::Members(ChangeRejection::NotEnoughStarted),
                Code::Unknown,
                "re-configuration failed due to not enough started members",
            ),
            (
                Error::Members(ChangeRejection::LastVoter),
                Code::Unknown,
                "the only member with a vote cannot be removed",
            ),
            (Error::Members(ChangeRejection::Unhealthy), Code::Unavailable, "unhealthy cluster"),
        ];
        for (error, code, message) in expected {
            assert_eq!(error.to_string(), message, "only the wire format has the prefix");
            let status = from_error(error);
            assert_eq!(
                (status.code(), status.message()),
                (code, &*format!("etcdserver: {message}"))
            );
        }
    }

    #[test]
    fn a_full_memory_is_a_full_quota_for_clients_of_etcd() {
        let status = from_error(Error::MemoryFull);
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
    }

    #[test]
    fn errors_of_the_libraries_of_etcd_have_no_prefix() {
        for (error, expected) in [
            (KvError::EmptyWatchRange.into(), "mvcc: watcher range is empty"),
            (
                KvError::DuplicateWatchId.into(),
                "mvcc: duplicate watch ID provided on the WatchStream",
            ),
            (
                AuthError::NoPassword.into(),
                "auth: authentication failed, password was given for no password user",
            ),
            (AuthError::PasswordTooLong.into(), "bcrypt: password length exceeds 72 bytes"),
            (Error::LockLost, "mutex: session is expired"),
            (Error::NotElected, "election: not leader"),
        ] {
            assert_eq!(error.message(), expected);
        }
    }

    #[test]
    fn disk_errors_are_passed_on() {
        let cause = balsa_kv_service::SharedError::new(std::io::Error::other("the disk is gone"));
        let status = from_error(Error::Storage(cause));
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "the disk is gone"));
    }
}
