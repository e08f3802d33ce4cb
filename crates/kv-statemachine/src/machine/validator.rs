//! Checks forwarded commands and received snapshots, before they can stop a node.

use std::io;
use std::sync::Weak;

use balsa_raft_core::SnapshotMeta;
use balsa_raft_storage::{SnapshotSource, StateStore, StateView, StorageError, Validator};
use bytes::Bytes;

use crate::codec;
use crate::mvcc::rows::META;
use crate::state::auth::AuthState;
use crate::state::meta;

pub(super) struct KvValidator {
    /// Weak, because the store must be closed when the node ends.
    pub store: Weak<dyn StateStore>,
}

impl Validator for KvValidator {
    fn knows_format(&self, format: u8) -> bool {
        format == codec::FORMAT
    }

    fn can_decode(&self, _: u8, payload: &Bytes) -> bool {
        matches!(codec::decode_payload(payload), Ok(Ok(_)))
    }

    /// Reads everything except the keys and the leases, which could take minutes.
    fn check_snapshot(&self, snapshot: &mut dyn SnapshotSource) -> Result<(), StorageError> {
        let claimed = snapshot.meta().clone();
        let invalid = |why: String| {
            let place = format!("the received snapshot at {}", claimed.position);
            StorageError::io("open", place, io::Error::new(io::ErrorKind::InvalidData, why))
        };

        let store =
            self.store.upgrade().ok_or_else(|| invalid("the node has stopped".to_owned()))?;
        let view = store.preview(snapshot, META).map_err(|error| invalid(error.to_string()))?;
        meta::check_format(view.as_ref())?;

        let covered = read_meta(view.as_ref()).map_err(|error| invalid(error.to_string()))?;
        if covered != claimed {
            return Err(invalid(format!(
                "its state is at {}, or has other members",
                covered.position
            )));
        }
        Ok(())
    }
}

/// Reads the rows that an installation reads first. Returns what the state covers.
fn read_meta(view: &dyn StateView) -> Result<SnapshotMeta, StorageError> {
    meta::alarms(view)?;
    meta::leases(view)?;
    meta::standby(view)?;
    AuthState::load(view)?;
    Ok(meta::read_applied(view)?.0)
}
