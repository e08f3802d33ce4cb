//! Validates forwarded commands and received snapshots, so that invalid input is rejected before it
//! can stop a node.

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
    /// The node's store. The reference is weak, so that the validator does not keep the store open
    /// after the node stops.
    pub store: Weak<dyn StateStore>,
}

impl Validator for KvValidator {
    fn knows_format(&self, format: u8) -> bool {
        format == codec::FORMAT
    }

    fn can_decode(&self, _: u8, payload: &Bytes) -> bool {
        matches!(codec::decode_payload(payload), Ok(Ok(_)))
    }

    /// Checks the snapshot's metadata. The keys and leases are not checked, because reading them
    /// could take minutes.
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
                "the position ({}) or the membership in its state does not match its metadata",
                covered.position
            )));
        }
        Ok(())
    }
}

/// Decodes the metadata rows that are needed to install a snapshot. Returns the snapshot's applied
/// position and membership.
fn read_meta(view: &dyn StateView) -> Result<SnapshotMeta, StorageError> {
    meta::alarms(view)?;
    meta::leases(view)?;
    meta::standby(view)?;
    AuthState::load(view)?;
    Ok(meta::read_applied(view)?.0)
}
