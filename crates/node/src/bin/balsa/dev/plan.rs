//! Decides how to turn the existing data directories into the cluster that the flags describe. This
//! module does no I/O.
//!
//! The nodes run with `--join`, so a new or wiped node adds itself to the cluster. But nodes cannot
//! remove other members, and removing them through the API would need a login once authentication
//! is enabled. So if the flags ask for fewer nodes or other addresses, the data is restored into a
//! new cluster while no node runs.
//!
//! The restore loses no committed write. If the directories of a quorum are present, the most
//! up-to-date log among them could win an election, and so has every committed entry (Raft paper,
//! section 5.4.1).

use std::collections::BTreeMap;

use balsa_node::cluster::{Epoch, InitialMember};
use balsa_raft_core::{Index, LogId, Membership, NodeId, StopReason, Term};

use crate::flags::DevConfig;

/// The contents of the nodes' data directories, by the names of the nodes.
pub(super) type Directories = BTreeMap<String, Contents>;

/// What a node has left in its data directory.
#[derive(Debug)]
pub(super) enum Contents {
    Member(Box<Member>),
    /// The node was stopped before it had found a cluster.
    NoLog,
    /// The directory cannot be read, because of this error.
    Unreadable(String),
}

/// A stopped member.
#[derive(Debug)]
pub(super) struct Member {
    pub id: NodeId,
    pub cluster: u64,
    pub epoch: Epoch,
    /// The id of the last entry in the member's log.
    pub last: LogId,
    /// The commit index that the member has stored.
    pub committed: Index,
    /// The term and a hash of each entry in the member's log.
    pub entries: BTreeMap<Index, (Term, u64)>,
    /// The latest membership in the member's log.
    pub membership: Membership,
    /// The name and the addresses of each node in `membership`.
    pub members: BTreeMap<NodeId, InitialMember>,
    /// Why the member must not run again, for example because it was removed.
    pub dismissal: Option<StopReason>,
}

/// What happens before the nodes start.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// No node has any data, so the nodes bootstrap an empty cluster.
    Bootstrap,
    /// The existing cluster is started again.
    Continue {
        /// The directories that cannot be used, each with the reason. They are set aside before the
        /// nodes start.
        unusable: BTreeMap<String, String>,
        /// The names or ids of the voters that belong to the cluster, but that `balsa dev` does not
        /// start.
        external: Vec<String>,
    },
    /// The data of the node `source` is restored into a new cluster.
    Restore { source: String },
}

/// Why the cluster is not started: continuing could lose data.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The voters that still have their data, listed in `intact`, are too few for a quorum. The
    /// node `newest` has the most up-to-date log.
    NoQuorum { intact: Vec<String>, voters: usize, newest: String },
    /// These two directories belong to different clusters.
    TwoClusters(String, String),
    /// These two directories are from copies of one cluster that have run separately.
    TwoHistories(String, String),
    /// This directory cannot be read, and no other one has any data.
    Unreadable { name: String, error: String },
}

/// Decides what to do before the nodes start. The membership in the most up-to-date log is compared
/// with the existing directories and with the settings.
pub(super) fn decide(settings: &DevConfig, directories: &Directories) -> Result<Plan, Obstacle> {
    let Some((source, newest)) = find_newest(directories)? else { return Ok(Plan::Bootstrap) };

    let mut usable = BTreeMap::new();
    let mut unusable = BTreeMap::new();
    for (name, contents) in directories {
        match check_usable(name, contents, newest) {
            Ok(member) => {
                usable.insert(member.id, (name, member));
            }
            Err(why) => {
                unusable.insert(name.clone(), why);
            }
        }
    }

    if let Some((other, _)) = usable.values().find(|(_, member)| has_forked(member, newest)) {
        return Err(Obstacle::TwoHistories(source.clone(), other.to_string()));
    }

    let Member { membership, members, .. } = newest;
    let has_other_shape = usable.iter().any(|(id, (name, _))| {
        settings
            .index_of(name)
            .is_none_or(|node| members[id].peer_urls != [settings.peer_url(node)])
    });
    let has_surplus_replica = membership.read_replicas.iter().any(|id| {
        let name = &members[id].name;
        settings.index_of(name).is_none() && DevConfig::all_names().any(|own| own == *name)
    });
    let needs_restore = has_other_shape
        || has_surplus_replica
        || may_fork(usable.values().map(|(_, member)| *member));
    let has_quorum = membership.has_quorum(|id| usable.contains_key(&id));
    if settings.force_new_cluster || (needs_restore && has_quorum) {
        return Ok(Plan::Restore { source: source.clone() });
    }

    let intact = membership.all_voters().filter_map(|id| usable.get(&id));
    let mut intact: Vec<String> = intact.map(|(name, _)| name.to_string()).collect();
    intact.sort();

    // The user may have added external members, which may be running and complete the quorum. At
    // least one of this command's own voters must be intact too. Otherwise the nodes would not find
    // the external members, and would bootstrap an empty cluster.
    let is_external = |id| {
        let InitialMember { name, peer_urls } = &members[&id];
        let is_at = |node| peer_urls.contains(&settings.peer_url(node));
        settings.index_of(name).is_none() && !(0..settings.members()).any(is_at)
    };
    let may_have_quorum = membership.has_quorum(|id| usable.contains_key(&id) || is_external(id));
    if !needs_restore && may_have_quorum && !intact.is_empty() {
        let label = |id| match members[&id].name.as_str() {
            "" => format!("{id:x}"),
            name => name.to_owned(),
        };
        let external = membership.all_voters().filter(|id| is_external(*id)).map(label).collect();
        return Ok(Plan::Continue { unusable, external });
    }

    let voters = membership.all_voters().count();
    Err(Obstacle::NoQuorum { intact, voters, newest: source.clone() })
}

/// Returns one sentence for each unusable directory, saying what is wrong with it.
pub(super) fn describe_unusable(directories: &Directories) -> Vec<String> {
    let Ok(Some((_, newest))) = find_newest(directories) else { return Vec::new() };
    let describe = |(name, contents): (&String, _)| {
        Some(format!("{name} {}.", check_usable(name, contents, newest).err()?))
    };
    directories.iter().filter_map(describe).collect()
}

/// Whether the members that lack a committed entry form a quorum. Such a quorum could elect a
/// leader and overwrite the entry. This can only happen if somebody has put back an old copy of a
/// data directory.
fn may_fork<'a>(members: impl Iterator<Item = &'a Member> + Clone) -> bool {
    let committed = members.clone().map(|member| member.committed).max().unwrap_or_default();
    let behind: Vec<_> = members.filter(|member| member.last.index < committed).collect();
    let is_behind = |id| behind.iter().any(|member| member.id == id);
    behind.iter().any(|member| {
        member.membership.is_voter(member.id) && member.membership.has_quorum(is_behind)
    })
}

/// Whether two logs differ where Raft guarantees that they agree: in a committed entry, or in an
/// entry with the same index and term (Raft paper, figure 3).
///
/// Running nodes would not notice the second kind of difference.
fn has_forked(one: &Member, other: &Member) -> bool {
    let committed = one.committed.min(other.committed);
    one.entries.iter().any(|(index, (term, hash))| {
        other.entries.get(index).is_some_and(|(other_term, other_hash)| {
            hash != other_hash && (term == other_term || *index <= committed)
        })
    })
}

/// The member with the most up-to-date log; `None` if no directory has any entries.
fn find_newest(directories: &Directories) -> Result<Option<(&String, &Member)>, Obstacle> {
    let mut members = directories.iter().filter_map(|(name, contents)| match contents {
        Contents::Member(member) if member.last.index > Index::ZERO => Some((name, &**member)),
        _ => None,
    });

    // `max_by_key` returns the last of equal logs. Reverse the order to get the first by name.
    let newest = members.clone().rev().max_by_key(|(_, member)| (member.epoch.0, member.last));
    let Some((name, newest)) = newest else {
        for (name, contents) in directories {
            if let Contents::Unreadable(error) = contents {
                return Err(Obstacle::Unreadable { name: name.clone(), error: error.clone() });
            }
        }
        return Ok(None);
    };

    match members.find(|(_, member)| member.cluster != newest.cluster) {
        Some((other, _)) => Err(Obstacle::TwoClusters(name.clone(), other.clone())),
        None => Ok(Some((name, newest))),
    }
}

/// Checks that the node `name` can start with its data directory. Returns the member stored there,
/// or the reason why the directory is unusable.
fn check_usable<'a>(
    name: &str,
    contents: &'a Contents,
    newest: &Member,
) -> Result<&'a Member, String> {
    let member = match contents {
        Contents::Member(member) => member,
        Contents::NoLog => return Err("has no log".to_owned()),
        Contents::Unreadable(_) => return Err("is damaged".to_owned()),
    };
    if newest.membership.removed.contains(&member.id) {
        return Err("was removed from the cluster".to_owned());
    }
    if let Some(reason) = &member.dismissal {
        return Err(format!("cannot run again ({reason})"));
    }

    let is_current = (member.cluster, member.epoch) == (newest.cluster, newest.epoch);
    match newest.members.get(&member.id).filter(|_| is_current) {
        None => Err("is not a member of the cluster".to_owned()),
        Some(listed) if listed.name.is_empty() || listed.name == name => Ok(member),
        Some(listed) => Err(format!("has the data directory of {}", listed.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(line: &str) -> DevConfig {
        DevConfig::read(line.split_whitespace().map(str::to_owned)).unwrap().unwrap()
    }

    /// The directories of a cluster on the default ports, in which all logs are equal.
    fn cluster(voters: u16) -> Directories {
        let settings = settings("--nodes 9");
        let listed = |node| InitialMember::new(settings.name(node), [settings.peer_url(node)]);
        let members: BTreeMap<_, _> =
            (0..voters).map(|node| (NodeId(u64::from(node) + 1), listed(node))).collect();
        let directory = |id| Member {
            id,
            cluster: 1,
            epoch: Epoch::FIRST,
            last: LogId { term: Term(2), index: Index(10) },
            committed: Index(10),
            entries: BTreeMap::new(),
            membership: Membership::from_voters(members.keys().copied()),
            members: members.clone(),
            dismissal: None,
        };
        let contents = |id| Contents::Member(Box::new(directory(id)));
        members.iter().map(|(id, listed)| (listed.name.clone(), contents(*id))).collect()
    }

    fn member<'a>(directories: &'a mut Directories, name: &str) -> &'a mut Member {
        let Some(Contents::Member(member)) = directories.get_mut(name) else { panic!("no {name}") };
        member
    }

    fn continues(unusable: &[(&str, &str)], external: &[&str]) -> Result<Plan, Obstacle> {
        let unusable = unusable.iter().map(|(name, why)| (name.to_string(), why.to_string()));
        let external = external.iter().map(ToString::to_string).collect();
        Ok(Plan::Continue { unusable: unusable.collect(), external })
    }

    fn restores(source: &str) -> Result<Plan, Obstacle> {
        Ok(Plan::Restore { source: source.to_owned() })
    }

    #[test]
    fn logs_may_differ_only_in_uncommitted_entries_of_different_terms() {
        for (index, term, is_fork) in [(11, 3, false), (11, 2, true), (10, 3, true)] {
            let mut directories = cluster(3);
            member(&mut directories, "n1").entries.insert(Index(index), (Term(2), 0xa));
            member(&mut directories, "n3").entries.insert(Index(index), (Term(term), 0xb));
            assert_eq!(decide(&settings(""), &directories).is_err(), is_fork, "{index}@{term}");
        }
    }

    #[test]
    fn new_and_wiped_nodes_are_left_to_join() {
        let mut directories = cluster(3);
        directories.remove("n1");
        for line in ["", "--nodes 5", "--read-replicas 2"] {
            assert_eq!(decide(&settings(line), &directories), continues(&[], &[]), "{line}");
        }
    }

    #[test]
    fn a_restore_uses_the_most_up_to_date_log_and_not_the_longest() {
        let mut directories = cluster(3);
        member(&mut directories, "n1").last.index = Index(50);
        member(&mut directories, "n3").last.term = Term(3);
        for line in ["--nodes 1", "--base-port 3379", "--host 127.0.0.2"] {
            assert_eq!(decide(&settings(line), &directories), restores("n3"), "{line}");
        }
    }

    #[test]
    fn the_data_of_a_minority_is_used_only_on_request() {
        let mut directories = cluster(3);
        directories.remove("n1");
        // A copy is no second vote.
        member(&mut directories, "n3").id = NodeId(2);
        for line in ["", "--nodes 1", "--base-port 3379"] {
            let expected =
                Obstacle::NoQuorum { intact: vec!["n2".into()], voters: 3, newest: "n2".into() };
            assert_eq!(decide(&settings(line), &directories), Err(expected), "{line}");
        }
        assert_eq!(decide(&settings("--force-new-cluster"), &directories), restores("n2"));
    }

    #[test]
    fn old_copies_get_no_chance_to_elect_a_leader() {
        let fall_behind = |member: &mut Member| {
            member.last.index = Index(5);
            member.committed = Index(5);
        };
        let mut directories = cluster(3);
        fall_behind(member(&mut directories, "n1"));
        assert_eq!(decide(&settings(""), &directories), continues(&[], &[]));
        fall_behind(member(&mut directories, "n2"));
        assert_eq!(decide(&settings(""), &directories), restores("n3"));

        // This copy is from when n1 was the only voter.
        let mut directories = cluster(3);
        directories.extend(cluster(1));
        fall_behind(member(&mut directories, "n1"));
        assert_eq!(decide(&settings(""), &directories), restores("n2"));
    }

    #[test]
    fn a_member_need_not_know_of_its_removal() {
        let mut directories = cluster(3);
        directories.extend(cluster(2));
        let leader = member(&mut directories, "n2");
        leader.last.index = Index(11);
        leader.membership.removed.insert(NodeId(3));
        let expected = continues(&[("n3", "was removed from the cluster")], &[]);
        assert_eq!(decide(&settings(""), &directories), expected);
    }

    #[test]
    fn members_that_were_added_by_hand_stay() {
        let mut directories = cluster(2);
        directories.remove("n2");
        assert_eq!(decide(&settings("--nodes 1"), &directories), continues(&[], &["n2"]));

        // An empty n1 would not find n2.
        let removed = member(&mut directories, "n1");
        removed.membership = Membership::from_voters([NodeId(2)]);
        removed.membership.removed.insert(NodeId(1));
        let plan = decide(&settings("--nodes 1"), &directories);
        assert!(matches!(plan, Err(Obstacle::NoQuorum { .. })), "{plan:?}");
    }

    #[test]
    fn a_bootstrap_is_repeated_unless_a_directory_may_have_data() {
        let mut directories = cluster(2);
        member(&mut directories, "n1").last = LogId::default();
        directories.insert("n2".into(), Contents::NoLog);
        assert_eq!(decide(&settings(""), &directories), Ok(Plan::Bootstrap));

        directories.insert("n3".into(), Contents::Unreadable("damage".into()));
        let expected = Obstacle::Unreadable { name: "n3".into(), error: "damage".into() };
        assert_eq!(decide(&settings(""), &directories), Err(expected));
    }

    #[test]
    fn the_logs_of_different_clusters_are_not_compared() {
        let mut directories = cluster(3);
        member(&mut directories, "n2").cluster = 2;
        let expected = Obstacle::TwoClusters("n1".into(), "n2".into());
        assert_eq!(decide(&settings("--force-new-cluster"), &directories), Err(expected));
    }
}
