//! Reads how a backup is protected, without importing it.

use std::io::{Read, Seek};

use bytes::Bytes;

use super::bolt::BoltReader;
use super::import::{bad_row, check_layout};
use super::{AUTH, AUTH_ENABLED, AUTH_REVISION, BackupError, USERS};
use crate::auth::{AuthStatus, ROOT, User};
use crate::codec::backup as codec;

/// The authentication that a store has after it is restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupAuth {
    /// Whether authentication is enabled.
    pub is_enabled: bool,
    /// The user `root`, if there is one.
    pub root: Option<User>,
}

impl BackupAuth {
    /// Reads a backup's database.
    ///
    /// # Errors
    ///
    /// [`BackupError::Invalid`] if the file is corrupt or is not a backup, or an I/O error.
    pub fn read(database: impl Read + Seek) -> Result<BackupAuth, BackupError> {
        let mut file = BoltReader::open(database)?;
        check_layout(&mut file)?;
        let status = read_status(&mut file)?;

        let read_root = |row: Bytes| codec::read_user(&row, status.revision).map(|(_, user)| user);
        let root = file.get(USERS, ROOT)?.map(read_root);
        let root = root.map(|root| root.ok_or_else(|| bad_row(USERS, ROOT.as_bytes())));
        Ok(BackupAuth { is_enabled: status.is_enabled, root: root.transpose()? })
    }
}

pub(super) fn read_status(
    file: &mut BoltReader<impl Read + Seek>,
) -> Result<AuthStatus, BackupError> {
    let enabled = file.get(AUTH, AUTH_ENABLED)?;
    let revision = file.get(AUTH, AUTH_REVISION)?;
    let status = codec::read_auth_status(enabled, revision);
    status.ok_or_else(|| bad_row(AUTH, AUTH_REVISION.as_bytes()))
}
