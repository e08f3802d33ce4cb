//! Adopts etcd's data directory at startup, so that `balsa` can be started in etcd's place.
//!
//! An adoption is a [restore](super::restore) that keeps the members and their ids from etcd's
//! directory. It does not change the contents of [etcd's files](crate::etcd_files). The steps are:
//!
//! 1. Record that a conversion is in progress. While this record exists, no node starts on the
//!    directory, and the next start repeats the adoption.
//! 2. Write Balsa's snapshot.
//! 3. Rename etcd's `snap` directory to `snap.adopted`. Create the *guard* in its place: a regular
//!    file that keeps etcd from starting.
//! 4. Create the log, and record the member.
//!
//! etcd's database is outdated as soon as Balsa accepts a write. Step 3 moves it before that can
//! happen, so that neither etcd nor a second adoption uses it by mistake.
//!
//! # When it is safe
//!
//! Each member decides alone, and no write that etcd has acknowledged may be lost. So etcd must be
//! stopped, its database must include all of its log, and one of the following must hold:
//!
//! - **The cluster has only this member.** Then no other member can have later writes.
//! - **The member has never seen a leader,** as after `etcdutl snapshot restore`. This is safe
//!   because Balsa serves only once a majority of the members has been adopted. Suppose that etcd
//!   had acknowledged a write after the restore. Then a majority of the members would have seen a
//!   leader and could not be adopted, so Balsa would never start to serve.
//!
//! In any other case the adoption is rejected, because the member may lack writes that the other
//! members have, or they may still be running.

use std::fs;
use std::path::Path;

use balsa_kv_statemachine::backup::{BackupAuth, EtcdMember};
use balsa_raft_core::NodeId;
use balsa_raft_net::PeerAddress;
use balsa_raft_runtime::directory::{DataDir, Owner, PendingOperation, Restore};
use balsa_raft_runtime::membership::{InitialMember, bootstrap_with_ids};
use serde_json::Value;

use super::restore::{ClusterRole, RestoreError, RestoreReport, open_unused, read_complete_member};
use crate::builder::NodeBuilder;
use crate::etcd_files::{ADOPTED_DATABASE, ETCD_DATABASE, ETCD_WAL, create_guard, exists};

const AMBIGUOUS_PASSWORD: &str = "etcd has authentication disabled, and has ignored the root \
    password that is set, for example in ETCD_ROOT_PASSWORD. Nothing was changed. To go on serving \
    clients without a login, set no root password. To require a login, start etcd again and run \
    `etcdctl auth enable` first";

impl NodeBuilder {
    /// Converts etcd's data in the data directory, if it comes from `etcdutl snapshot restore` or
    /// from a stopped single-member cluster.
    ///
    /// etcd's files are kept, but etcd cannot start on them afterwards. `wal_dir` is etcd's
    /// `--wal-dir`. Call this before each start. The call blocks.
    ///
    /// Returns `None` if there is nothing to convert.
    ///
    /// # Errors
    ///
    /// [`RestoreError::Source`] if writes could be lost, if etcd is still running, or if it has
    /// authentication disabled although a root password is set.
    /// [`RestoreError::Node`] if the data directory cannot be written.
    pub fn adopt_etcd_data(
        &self,
        wal_dir: Option<&Path>,
    ) -> Result<Option<RestoreReport>, RestoreError> {
        let data_dir = &self.settings.data_dir;
        let Some(root) = data_dir.path() else { return Ok(None) };
        let Some(name) = database_to_adopt(data_dir)? else { return Ok(None) };

        let path = root.join(name);
        let rejected = |why| RestoreError::Source { path: path.clone(), why };
        let database = open_unused(&path).map_err(rejected)?;

        let convert = (self.names.convert_etcd_data)(&data_dir.display().to_string());
        let wal_dir = wal_dir.map_or_else(|| root.join(ETCD_WAL), Path::to_owned);
        let member = read_complete_member(&database, &wal_dir, self.names).map_err(rejected)?;

        let owner = owner(&member).map_err(|why| {
            rejected(format!(
                "it cannot be adopted, because {why}. Balsa and etcd cannot be members of one \
                 cluster. Stop all members, and restore each from the same snapshot or with \
                 {convert} \
                 (https://github.com/balsa-kv/balsa/blob/main/docs/migration.md)"
            ))
        })?;

        if self.kv.root_password.is_some() {
            let auth = BackupAuth::read(&database).map_err(|error| rejected(error.to_string()))?;
            if !auth.is_enabled {
                return Err(rejected(AMBIGUOUS_PASSWORD.to_owned()));
            }
        }

        let restore = Restore::convert(&self.settings)?;
        tracing::info!(from = %path.display(), "adopting etcd's data");
        let importer = self.importer(ClusterRole::Primary { revision_bump: 0 })?;
        let imported = self.import(&restore, owner, &path, &database, &importer)?;

        let adopted = root.join(ADOPTED_DATABASE);

        let [from, to] =
            [&path, &adopted].map(|file| file.parent().expect("the path has a parent"));
        if from != to {
            fs::rename(from, to).map_err(|error| {
                rejected(format!(
                    "cannot rename its directory to {}: {error}. Convert it with {convert}",
                    to.display()
                ))
            })?;
        }
        // This also syncs the rename.
        create_guard(data_dir)?;

        let restored = imported.finish(restore)?;

        tracing::warn!(
            revision = restored.revision.0,
            keys = restored.keys,
            leases = restored.leases,
            users = restored.users,
            keys_of_missing_leases = restored.keys_of_missing_leases,
            "adopted etcd's data. etcd's files {}/* and {}/*.wal are kept, but get no further \
             writes: delete them once you are sure that you will not go back to etcd",
            to.display(),
            wal_dir.display()
        );
        Ok(Some(restored))
    }
}

/// Returns the path of the etcd database to adopt, relative to the data directory. Returns `None`
/// if there is nothing to adopt.
fn database_to_adopt(data_dir: &DataDir) -> Result<Option<&'static str>, RestoreError> {
    let is_interrupted = data_dir.pending_operation()? == Some(PendingOperation::Conversion);
    let is_in_place = exists(data_dir, ETCD_DATABASE)?;
    let is_renamed = exists(data_dir, ADOPTED_DATABASE)?;

    if is_renamed && is_in_place && is_interrupted {
        // An adoption crashed after the rename but before it created the guard, and etcd was
        // started afterwards.
        let why = "etcd created this database while the adoption of snap.adopted/db was \
                   unfinished. If etcd has served clients since then, move snap.adopted away; \
                   otherwise move snap away";
        let path = data_dir.files().describe(ETCD_DATABASE).into();
        Err(RestoreError::Source { path, why: why.to_owned() })
    } else if is_renamed {
        Ok(is_interrupted.then_some(ADOPTED_DATABASE))
    } else if is_in_place && (is_interrupted || data_dir.identify()?.is_none()) {
        Ok(Some(ETCD_DATABASE))
    } else {
        Ok(None)
    }
}

/// Builds the member id, the cluster id and the membership that the adopted node starts with. The
/// error says why this etcd member cannot be adopted.
fn owner(member: &EtcdMember) -> Result<Owner, String> {
    let members: Option<Vec<_>> = member.members.iter().map(|json| parse_member(json)).collect();
    let members = members.ok_or("its list of members is invalid")?;
    let count = members.len() as u64;

    if !members.iter().any(|(id, _)| id.0 == member.id) {
        return Err(format!("member {:x} is not among the members that it lists", member.id));
    }
    match member.term {
        // etcd's restore writes one log entry for each member, and marks the entries as applied in
        // its last step.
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
