//! Checks forwarded commands and received snapshots, before they can stop a node.

use std::sync::Weak;

use balsa_raft_storage::{SnapshotSource, StateStore, StorageError, Validator};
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
        let missing = || StorageError::Missing { what: "the state of a stopped node".to_owned() };
        let view = self.store.upgrade().ok_or_else(missing)?.preview(snapshot, META)?;
        let view = view.as_ref();

        meta::check_format(view)?;
        meta::alarms(view)?;
        meta::leases(view)?;
        meta::standby(view)?;
        AuthState::load(view)?;

        let (covered, _) = meta::read_applied(view)?;
        if covered != *snapshot.meta() {
            return Err(StorageError::Rejected {
                directory: format!("the snapshot at {}", snapshot.meta().position),
                why: format!("its state is at {}, or has other members", covered.position),
            });
        }
        Ok(())
    }
}
