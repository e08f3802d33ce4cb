//! Adopts etcd's data directory at startup, so that `balsa` can be started in etcd's place.
//!
//! An adoption is a [restore](crate::restore) that takes the members, with their ids, from etcd's
//! directory. It only reads etcd's files.
//!
//! ```text
//!   data_dir/
//!     member/              etcd's files, unchanged
//!     converting/          exists until the adoption is complete; after a crash it starts over
//!     adopted-from-etcd    a fingerprint of etcd's database
//!     log/, snapshots/     Balsa's files
//! ```
//!
//! # When it is safe
//!
//! Each member decides alone, and no write that etcd has acknowledged may be lost. So etcd must be
//! stopped, its database must include all of its log, and one of the following must hold:
//!
//! - **The member is the only one.** Then no other member has later writes.
//! - **The member has never seen a leader,** as after `etcdutl snapshot restore`. Balsa serves once
//!   a majority has been adopted. A write that etcd acknowledged after the restore would be in the
//!   log of a majority, and one of those members would have been rejected.
//!
//! Any other member may lack writes that the others have, or the others may still be running.
//!
//! # Afterwards
//!
//! If etcd runs again, or a runbook puts another `member` directory in place, there are two
//! histories and only the operator knows which one counts. Each start compares the fingerprint, and
//! fails if it differs.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use kv_statemachine::backup::EtcdMember;
use raft_core::NodeId;
use raft_net::PeerAddress;
use raft_replica::directory::{self, Owner, Restore};
use raft_replica::membership::{InitialMember, bootstrap_with_ids};
use raft_storage::StorageError;
use serde_json::Value;

use crate::builder::NodeBuilder;
use crate::restore::{
    ETCD_DATABASE, ETCD_WAL, RestoreError, Restored, open_unused, read_complete_member,
};

/// The file with the fingerprint.
const ADOPTED: &str = "adopted-from-etcd";
/// The fingerprint covers this many bytes of the database: its two meta pages, at any page size.
const FINGERPRINT_BYTES: u64 = 128 * 1024;

impl NodeBuilder {
    /// Converts etcd's data in the data directory or in [`NodeBuilder::etcd_data_dir`], if it
    /// comes from `etcdutl snapshot restore` or from a stopped cluster of one member. etcd's files
    /// are not changed. `wal_dir` is etcd's `--wal-dir`. Call this before each start; it blocks.
    ///
    /// Returns `None` if there is nothing to convert.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Source`] if writes could be lost, or if etcd's data has changed since it was
    /// converted; see [`RestoreError`].
    pub fn adopt_etcd_data(
        &self,
        wal_dir: Option<&Path>,
    ) -> Result<Option<Restored>, RestoreError> {
        let data_dir = &self.replica.settings().data_dir;
        let Some(etcd_dir) = self.find_etcd_data(ETCD_DATABASE)? else { return Ok(None) };
        let path = etcd_dir.join(ETCD_DATABASE);
        let rejected = |why| RestoreError::Source { path: path.clone(), why };
        let is_interrupted = directory::is_converting(data_dir)?;
        let has_own_data = !is_interrupted && directory::identify(data_dir)?.is_some();
        let adopted = directory::read_note(data_dir, ADOPTED)?.filter(|_| !is_interrupted);
        if has_own_data && adopted.is_none() && etcd_dir != data_dir {
            // The operator has migrated in another way.
            return Ok(None);
        }
        let database = open_unused(&path).map_err(rejected)?;
        let fingerprint = fingerprint(&database)
            .map_err(|error| StorageError::io("read", path.display().to_string(), error))?;
        let (own, etcd) = (data_dir.display(), etcd_dir.join("member"));
        let etcd = etcd.display();
        match (has_own_data, adopted) {
            (false, None) => {}
            (true, Some(adopted)) if adopted == fingerprint => return Ok(None),
            (true, _) => {
                return Err(rejected(format!(
                    "it was written after Balsa took over {own}, so each may have writes that the \
                     other lacks. To go on with Balsa's data, move {etcd} away. To go on with \
                     etcd's, move everything else in {own} away"
                )));
            }
            // The member was wiped, and must not come back with the data of the adoption.
            (false, Some(_)) => {
                return Err(rejected(format!(
                    "it was adopted before, and lacks the writes since then. To start without it, \
                     move {etcd} away. To adopt it again, delete {own}/{ADOPTED}"
                )));
            }
        }

        let wal_dir = wal_dir.map_or_else(|| etcd_dir.join(ETCD_WAL), Path::to_owned);
        let member = read_complete_member(&database, &wal_dir, self.names).map_err(rejected)?;
        let owner = owner(&member).map_err(|why| {
            rejected(format!(
                "it cannot be adopted, because {why}. Balsa and etcd cannot be members of one \
                 cluster. Stop all members, and restore each from the same snapshot or with {} \
                 (docs/migration.md)",
                (self.names.convert_etcd_data)(&etcd_dir.display().to_string())
            ))
        })?;
        let restore = Restore::convert(data_dir)?;
        tracing::info!(from = %etcd, "adopting etcd's data");
        let restored = self.import(&restore, owner, &path, &database, 0)?;
        directory::write_note(data_dir, ADOPTED, &fingerprint)?;
        restore.finish()?;
        tracing::warn!(
            revision = restored.revision,
            keys = restored.keys,
            leases = restored.leases,
            users = restored.users,
            keys_of_missing_leases = restored.keys_of_missing_leases,
            "adopted etcd's data. {etcd} is unchanged and gets no further writes: delete it once \
             you no longer need it to go back"
        );
        Ok(Some(restored))
    }
}

/// The ids and the members of the new cluster, or why this member cannot be adopted.
fn owner(member: &EtcdMember) -> Result<Owner, String> {
    let members: Option<Vec<_>> = member.members.iter().map(|json| parse_member(json)).collect();
    let members = members.ok_or("its list of members is invalid")?;
    let count = members.len() as u64;
    if !members.iter().any(|(id, _)| id.0 == member.id) {
        return Err(format!("member {:x} is not among the members that it lists", member.id));
    }
    match member.term {
        // A restore writes one entry for each member, and records them as applied at its end.
        ..=1 if (member.applied, member.last) == (count, count) => {}
        ..=1 => return Err("its restore or its bootstrap has not finished".to_owned()),
        _ if count == 1 => {}
        _ => return Err(format!("it is one of {count} members, and others may have later writes")),
    }
    let bootstrap = bootstrap_with_ids(members.iter().map(|(id, member)| (*id, member)));
    Ok(Owner { node: NodeId(member.id), cluster: member.cluster, bootstrap })
}

fn parse_member(json: &[u8]) -> Option<(NodeId, InitialMember)> {
    let member: Value = serde_json::from_slice(json).ok()?;
    let text = |value: &Value| {
        value.as_str().filter(|text| !text.contains(char::is_control)).map(str::to_owned)
    };
    let url = |value| text(value).filter(|url| url.parse::<PeerAddress>().is_ok());
    let peer_urls = member["peerURLs"].as_array()?.iter().map(url).collect::<Option<_>>()?;
    // A member that was added and never started has no name.
    let name = text(&member["name"]).unwrap_or_default();
    Some((NodeId(member["id"].as_u64().filter(|id| *id != 0)?), InitialMember { name, peer_urls }))
}

/// Identifies the state of a database without reading all of it. Each commit of etcd changes a meta
/// page. Restoring the same snapshot again changes only the modification time, of which `tar` keeps
/// whole seconds.
fn fingerprint(database: &File) -> io::Result<String> {
    let (metadata, mut start) = (database.metadata()?, Vec::new());
    database.take(FINGERPRINT_BYTES).read_to_end(&mut start)?;
    let hash = digest(&SHA256, &start);
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(format!("{} {} {hash}\n", metadata.len(), metadata.mtime()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 1, whose database lists these members.
    fn adopted(ids: &[u64], term: u64, applied: u64, last: u64) -> Result<usize, String> {
        let json = |id| format!(r#"{{"id":{id},"peerURLs":["http://m{id}:2380"]}}"#).into();
        let members = ids.iter().map(json).collect();
        let owner = owner(&EtcdMember { id: 1, cluster: 7, members, applied, last, term })?;
        Ok(owner.bootstrap.membership.voters.len())
    }

    #[test]
    fn only_a_single_or_freshly_restored_member_is_adopted() {
        assert_eq!(adopted(&[1], 5, 90, 90), Ok(1));
        assert_eq!(adopted(&[1], 1, 1, 1), Ok(1));
        assert_eq!(adopted(&[1, 2, 3], 1, 3, 3), Ok(3));
        for (ids, term, applied, last, why) in [
            (&[1, 2, 3][..], 2, 3, 3, "one of 3 members"),
            (&[1, 2], 5, 90, 90, "one of 2 members"),
            // It was removed from a cluster of two.
            (&[2], 5, 90, 90, "not among the members"),
            (&[], 0, 0, 0, "not among the members"),
            // The database still has the index or the members of the snapshot's cluster.
            (&[1, 2, 3], 1, 90, 3, "has not finished"),
            (&[1], 1, 3, 3, "has not finished"),
            (&[1], 0, 90, 0, "has not finished"),
            (&[0, 1], 1, 2, 2, "invalid"),
        ] {
            let result = adopted(ids, term, applied, last);
            assert!(result.as_ref().is_err_and(|error| error.contains(why)), "{ids:?}: {result:?}");
        }
    }
}
