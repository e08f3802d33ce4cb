//! Request and read errors.

use balsa_kv_types::Error;
use balsa_raft_storage::StorageError;

use crate::types::auth::AuthError;
use crate::types::standby::StandbyError;

pub use balsa_kv_types::KvError;

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The request is rejected.
    #[error(transparent)]
    Request(#[from] KvError),
    /// The transaction writes, so it has to go through the log.
    #[error("the transaction writes: propose it as a command instead of reading it")]
    NotReadOnly,
    /// The disk failed or its data is corrupt.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The error that a client gets for a failure of the state's storage.
pub fn storage_error(error: StorageError) -> Error {
    if crate::KvReader::was_closed(&error) { Error::Stopped } else { Error::storage(error) }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        match error {
            ReadError::Request(error) => Error::Request(error),
            ReadError::Storage(error) => storage_error(error),
            error => Error::internal(error),
        }
    }
}

/// Why an internal operation failed: the request was rejected, or the disk failed.
#[derive(Debug)]
pub(crate) enum ExecError {
    Request(KvError),
    Storage(StorageError),
}

impl From<KvError> for ExecError {
    fn from(error: KvError) -> ExecError {
        ExecError::Request(error)
    }
}

impl From<AuthError> for ExecError {
    fn from(error: AuthError) -> ExecError {
        ExecError::Request(error.into())
    }
}

impl From<StandbyError> for ExecError {
    fn from(error: StandbyError) -> ExecError {
        ExecError::Request(error.into())
    }
}

impl From<StorageError> for ExecError {
    fn from(error: StorageError) -> ExecError {
        ExecError::Storage(error)
    }
}

impl From<ExecError> for ReadError {
    fn from(failed: ExecError) -> ReadError {
        match failed {
            ExecError::Request(error) => ReadError::Request(error),
            ExecError::Storage(error) => ReadError::Storage(error),
        }
    }
}
