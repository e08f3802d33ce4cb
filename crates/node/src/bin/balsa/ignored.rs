//! Warns about flags that have no effect because the node has data.
//!
//! Some flags only apply at bootstrap. As in etcd, a node that has data ignores them, and they
//! often stay in place for years. An operator who edits one may believe that the change took
//! effect, so a mismatch is logged as a warning. An invalid value stops only a node without data.

use std::collections::BTreeSet;

use balsa_node::cluster::{MemberStatus, cluster_id, member_id};
use balsa_node::replica::DataDir;
use balsa_node::{Client, Consistency};

use crate::flags::table::*;
use crate::flags::{FlagError, Settings};

/// A flag that is ignored, and whose value differs from the one in the data directory.
#[derive(Debug, PartialEq, Eq)]
struct IgnoredFlag {
    flag: Flag,
    given: String,
    in_force: String,
}

/// Handles an error in the flags that list the initial members. Fails if the node has no data yet.
/// Otherwise the flags are not needed, and the error is returned as a warning.
pub(crate) fn check_bootstrap(config: &mut Settings) -> Result<Option<String>, FlagError> {
    let Some(error) = config.bootstrap_error.take() else { return Ok(None) };

    // If the directory cannot be read, the start fails either way.
    let has_started = |path| DataDir::from(path).has_started().unwrap_or(false);
    if !has_started(&config.data_dir) && !config.etcd_data_dir.as_ref().is_some_and(has_started) {
        return Err(error);
    }

    config.bootstrap_flags.retain(|flag| *flag != INITIAL_CLUSTER);
    Ok(Some(format!("this error is ignored, since the data directory lists the members: {error}")))
}

/// Logs a warning for each ignored flag whose value differs from the value in effect.
pub(crate) async fn warn(config: &Settings, client: &Client) {
    if !config.cluster.join.is_empty() || !config.cluster.relocate.is_empty() {
        // Such a node updates its own address, and does not use the other bootstrap flags.
        return;
    }

    let header = client.header();
    let members = match client.cluster().members(Consistency::Serializable).await {
        Ok(members) => members,
        Err(error) => {
            tracing::warn!(%error, "cannot compare the flags with the data directory");
            return;
        }
    };

    let own = members.iter().find(|member| member.id == header.member);
    if own.is_none() {
        // The node is joining a cluster, and has not received the list of members yet. Its flags
        // are not ignored: it used them to find the cluster.
        return;
    }

    for IgnoredFlag { flag, given, in_force } in find(config, own, header.cluster, &members) {
        tracing::warn!(
            %flag,
            given,
            in_force,
            data_dir = %config.data_dir.display(),
            "a flag is ignored: it differs from the value stored in the data directory"
        );
    }
}

fn find(
    config: &Settings,
    own: Option<&MemberStatus>,
    cluster: u64,
    members: &[MemberStatus],
) -> Vec<IgnoredFlag> {
    let mut ignored = Vec::new();

    let mut add = |flag: Flag, given: String, in_force: String| {
        if config.bootstrap_flags.contains(&flag) {
            ignored.push(IgnoredFlag { flag, given, in_force });
        }
    };
    let set = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<String>>();

    if let Some(own) = own
        && set(&config.cluster.addresses) != set(&own.peer_urls)
    {
        let flag = INITIAL_ADVERTISE_PEER_URLS;
        add(flag, config.cluster.addresses.join(","), own.peer_urls.join(","));
    }

    // Names are not compared, since a member may be renamed.
    let given: BTreeSet<_> =
        config.cluster.initial_members.iter().map(|member| set(&member.peer_urls)).collect();
    let in_force: BTreeSet<_> = members.iter().map(|member| set(&member.peer_urls)).collect();
    if given != in_force {
        let initial_members = config.cluster.initial_members.iter();
        let initial_members = list(initial_members.map(|member| (&member.name, &member.peer_urls)));
        let members = list(members.iter().map(|member| (&member.name, &member.peer_urls)));
        add(INITIAL_CLUSTER, initial_members, members);
        return ignored;
    }

    // The ids are derived from the peer URLs and the token. The URLs match, so different ids mean
    // that the token differs.
    let token = &config.cluster.token;
    let ids =
        config.cluster.initial_members.iter().map(|member| member_id(&member.peer_urls, token));
    let ids: Vec<_> = ids.collect();

    let cluster_of_flags = cluster_id(ids.iter().copied());
    let ids_match = members.iter().all(|member| ids.contains(&member.id));

    if cluster_of_flags != cluster && !ids_match {
        let in_force = format!("the token that cluster {cluster:x} was bootstrapped with");
        add(INITIAL_CLUSTER_TOKEN, token.clone(), in_force);
    }
    ignored
}

/// Formats members as in `--initial-cluster`, with one `name=url` pair for each URL.
fn list<'a>(members: impl Iterator<Item = (&'a String, &'a Vec<String>)>) -> String {
    let urls = members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    urls.collect::<Vec<_>>().join(",")
}
