//! The message of each error in etcd's API, and the error of each message. Status codes are too
//! coarse to tell errors apart, so clients match on the messages.

use balsa_raft_core::ChangeRejection;

use crate::auth::AuthError;
use crate::error::Error;
use crate::ids::Revision;
use crate::rejection::{KvError, StandbyError};

// The errors without fields. Where several errors share a message, only the most general is listed.

const ERRORS: &[Error] = &[
    Error::TooLarge,
    Error::EventsTooLarge,
    Error::TooManyRequests,
    Error::NoLeader,
    Error::LeaderChanged,
    Error::TimedOut,
    Error::LockLost,
    Error::NotElected,
    Error::Stopped,
    Error::NotLeader,
    Error::BadTransferee,
    Error::TransferTimedOut,
    Error::NoSpaceToReclaim,
];

const MEMBER_ERRORS: &[ChangeRejection] = &[
    ChangeRejection::BadUrls,
    ChangeRejection::PeerUrlExists,
    ChangeRejection::MemberExists,
    ChangeRejection::MemberNotFound,
    ChangeRejection::NotLearner,
    ChangeRejection::LearnerNotReady,
    ChangeRejection::TooManyLearners,
    ChangeRejection::NotEnoughStarted,
    ChangeRejection::LastVoter,
    ChangeRejection::Unhealthy,
];

const KV_ERRORS: &[KvError] = &[
    KvError::EmptyKey,
    KvError::KeyNotFound,
    KvError::ValueProvided,
    KvError::LeaseProvided,
    KvError::DeletionTooLarge,
    KvError::TooManyOps,
    KvError::DuplicateKey,
    KvError::InvalidSortOption,
    KvError::Compacted,
    KvError::FutureRevision,
    KvError::EmptyWatchRange,
    KvError::DuplicateWatchId,
    KvError::TooManyWatchers,
    KvError::LeaseNotFound,
    KvError::LeaseExists,
    KvError::LeaseTtlTooLarge,
    KvError::LeaseTooLarge,
    KvError::NoSpace,
    KvError::Corrupt,
    KvError::BadCommand,
];

const AUTH_ERRORS: &[AuthError] = &[
    AuthError::EmptyUser,
    AuthError::PermissionDenied,
    AuthError::OldRevision,
    AuthError::InvalidToken,
    AuthError::LoginFailed,
    AuthError::NoPassword,
    AuthError::NotEnabled,
    AuthError::PasswordTooLong,
    AuthError::NoRootUser,
    AuthError::NoRootRole,
    AuthError::InvalidChange,
    AuthError::UserExists,
    AuthError::UserNotFound,
    AuthError::EmptyRole,
    AuthError::RoleExists,
    AuthError::RoleNotFound,
    AuthError::RoleNotGranted,
    AuthError::PermissionNotGiven,
    AuthError::PermissionNotGranted,
];

const STANDBY_ERRORS: &[StandbyError] = &[
    StandbyError::ReadOnly,
    StandbyError::NotStandby,
    StandbyError::Diverged,
    StandbyError::OtherGeneration,
    StandbyError::OtherRevision,
    StandbyError::NotPrepared,
];

impl Error {
    /// The message that a client of etcd's API receives for this error.
    ///
    /// etcd adds the prefix `etcdserver:` to the errors of its server, but not to errors from its
    /// libraries. Balsa does the same. Most of the errors that exist only in Balsa have no prefix.
    pub fn message(&self) -> String {
        // Report full memory with etcd's message for an exceeded quota, which clients recognize.
        if *self == Error::MemoryFull {
            return Error::from(KvError::NoSpace).message();
        }

        let has_no_prefix = matches!(
            self,
            Error::Request(
                KvError::EmptyWatchRange
                    | KvError::DuplicateWatchId
                    | KvError::BadCommand
                    | KvError::Auth(AuthError::NoPassword | AuthError::PasswordTooLong)
            ) | Error::ResponseTooLarge { .. }
                | Error::ReadTooLarge { .. }
                | Error::EventsTooLarge
                | Error::LockLost
                | Error::NotElected
                | Error::NoSpaceToReclaim
                | Error::NeedsUpgrade { .. }
                | Error::Storage(_)
                | Error::Internal(_)
                | Error::Unreachable(_)
                | Error::ConnectionLost(_)
                | Error::Remote(_)
                | Error::HistoryChanged
        );
        if has_no_prefix { self.to_string() } else { format!("etcdserver: {self}") }
    }

    /// The error that Balsa or etcd means by this message; `None` if the message is unknown.
    pub fn from_message(message: &str) -> Option<Error> {
        let text = message.strip_prefix("etcdserver: ").unwrap_or(message);

        // A message has at most one field, which is its first number.
        let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
        let number: u64 = numbers.find_map(|digits| digits.parse().ok()).unwrap_or(0);
        let with_fields = [
            Error::ResponseTooLarge { revision: Revision(number.cast_signed()) },
            Error::ReadTooLarge { limit: number },
            Error::NeedsUpgrade { format_version: number as u32 },
        ];

        let mut known = (ERRORS.iter().cloned())
            .chain(KV_ERRORS.iter().copied().map(Error::Request))
            .chain(AUTH_ERRORS.iter().copied().map(Error::from))
            .chain(MEMBER_ERRORS.iter().copied().map(Error::Members))
            .chain(STANDBY_ERRORS.iter().map(|error| KvError::from(*error).into()))
            .chain(with_fields);

        // etcd appends a guess at the cause to some of its timeouts.
        let is_timeout = text.starts_with(&Error::TimedOut.to_string());
        known.find(|error| error.to_string() == text).or(is_timeout.then_some(Error::TimedOut))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fixed_message_is_recognized() {
        let sources =
            [include_str!("error.rs"), include_str!("rejection.rs"), include_str!("auth.rs")];
        let lines = sources.into_iter().flat_map(str::lines);
        let messages: Vec<_> = lines
            .filter_map(|line| line.trim().strip_prefix("#[error(\"")?.strip_suffix("\")]"))
            .filter(|message| !message.contains('{'))
            .collect();

        assert!(messages.len() > 50, "{messages:?}");
        for message in messages {
            let error = Error::from_message(message).expect(message);
            assert_eq!(error.to_string(), message);
            assert_eq!(Error::from_message(&error.message()), Some(error));
        }
    }

    #[test]
    fn fields_are_recovered() {
        for error in [
            Error::ResponseTooLarge { revision: Revision(41) },
            Error::ReadTooLarge { limit: 1 << 40 },
            Error::NeedsUpgrade { format_version: 2 },
            Error::EventsTooLarge,
        ] {
            assert_eq!(Error::from_message(&error.message()), Some(error));
        }
    }

    #[test]
    fn a_timeout_is_recognized_whatever_its_cause() {
        let message = "etcdserver: request timed out, possibly due to previous leader failure";
        assert_eq!(Error::from_message(message), Some(Error::TimedOut));
        assert_eq!(Error::from_message("etcdserver: something new"), None);
    }
}
