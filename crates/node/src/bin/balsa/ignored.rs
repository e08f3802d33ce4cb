//! Warns about flags that have no effect because the node has data.
//!
//! Some flags only apply at bootstrap. As in etcd, a node that has data ignores them, and they
//! often stay in place for years. An operator who edits one may believe that the change took
//! effect, so a mismatch is logged as a warning.

use std::collections::BTreeSet;

use balsa_node::cluster::{MemberStatus, cluster_id, member_id};
use balsa_node::{Client, Consistency};

use crate::flags::Settings;

/// A flag without effect, whose value differs from the actual one.
#[derive(Debug, PartialEq, Eq)]
struct IgnoredFlag {
    flag: &'static str,
    given: String,
    in_force: String,
}

/// Logs a warning for each ignored flag whose value differs from the actual one.
pub(crate) async fn warn(settings: &Settings, client: &Client) {
    if !settings.joining.urls.is_empty() || !settings.joining.relocated.is_empty() {
        // Such a node changes its address itself, and has no use for the other flags.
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

    for IgnoredFlag { flag, given, in_force } in find(settings, own, header.cluster, &members) {
        tracing::warn!(
            flag = format!("--{flag}"),
            given,
            in_force,
            data_dir = %settings.data_dir.display(),
            "a flag is ignored: the data directory says otherwise"
        );
    }
}

fn find(
    settings: &Settings,
    own: Option<&MemberStatus>,
    cluster: u64,
    members: &[MemberStatus],
) -> Vec<IgnoredFlag> {
    let mut ignored = Vec::new();

    let mut add = |flag: &'static str, given: String, in_force: String| {
        if settings.given.contains(flag) {
            ignored.push(IgnoredFlag { flag, given, in_force });
        }
    };
    let set = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<String>>();

    if let Some(own) = own
        && set(&settings.advertised) != set(&own.peer_urls)
    {
        let flag = "initial-advertise-peer-urls";
        add(flag, settings.advertised.join(","), own.peer_urls.join(","));
    }

    // Names are not compared, since a member may be renamed.
    let given: BTreeSet<_> =
        settings.initial_members.iter().map(|member| set(&member.peer_urls)).collect();
    let in_force: BTreeSet<_> = members.iter().map(|member| set(&member.peer_urls)).collect();
    if given != in_force {
        let initial_members = settings.initial_members.iter();
        let initial_members = list(initial_members.map(|member| (&member.name, &member.peer_urls)));
        let members = list(members.iter().map(|member| (&member.name, &member.peer_urls)));
        add("initial-cluster", initial_members, members);
        return ignored;
    }

    // If the same members have different ids, the token must have differed.
    let token = &settings.token;
    let ids = settings.initial_members.iter().map(|member| member_id(&member.peer_urls, token));
    let ids: Vec<_> = ids.collect();

    let cluster_of_flags = cluster_id(ids.iter().copied());
    let ids_match = members.iter().all(|member| ids.contains(&member.id));

    if cluster_of_flags != cluster && !ids_match {
        let in_force = format!("the one that cluster {cluster:x} was bootstrapped with");
        add("initial-cluster-token", token.clone(), in_force);
    }
    ignored
}

/// `name=url` for each URL.
fn list<'a>(members: impl Iterator<Item = (&'a String, &'a Vec<String>)>) -> String {
    let urls = members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    urls.collect::<Vec<_>>().join(",")
}
