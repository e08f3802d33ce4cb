//! Finds the other members by DNS or through a discovery service, in place of `--initial-cluster`.
//!
//! Discovery only runs on an empty data directory, so a restart needs neither DNS nor the service.
//! It yields a list of initial members, and startup continues as if the flags had named them. Only
//! their URLs matter: each member publishes its own name once the cluster is running.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use balsa_node::NodeStartError;
use balsa_node::api::DiscoveryError;
use balsa_node::cluster::InitialMember;
use balsa_node::config::{Tls, TlsError};
use balsa_raft_net::PeerAddress;
use balsa_raft_net::srv::{self, LookupError};
use tokio::net::lookup_host;

use crate::flags::table::{INITIAL_ADVERTISE_PEER_URLS, INITIAL_CLUSTER_TOKEN};
use crate::flags::{Discovery, FLAGS, Settings};

/// Why discovery failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", .0.explain(&FLAGS))]
    Start(#[from] NodeStartError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("error querying DNS SRV records: {0}")]
    Lookup(#[from] LookupError),
    #[error(
        "cannot find local etcd member {name:?} in SRV records: exactly one of them must resolve \
         to --initial-advertise-peer-urls {advertised}, with the same scheme; the records name \
         {found}"
    )]
    NotInRecords { name: String, advertised: String, found: String },
    #[error(transparent)]
    Service(#[from] DiscoveryError),
    #[error(
        "discovery URL should not be set when joining existing initial cluster: use the \
         --initial-cluster that `kvctl member add` printed"
    )]
    Joins,
    #[error("discovery cluster has duplicate url {0}: correct the members, and use a new token")]
    DuplicateUrl(String),
}

/// Adds the discovered members to the configuration, if the node needs them.
pub(crate) async fn find_initial_members(config: &mut Settings) -> Result<(), Error> {
    let Some(discovery) = config.discovery.clone() else { return Ok(()) };
    if let Discovery::Srv(_) = discovery {
        // The SRV record may use another host name for the advertised address. That difference
        // should not trigger the warning about an ignored flag.
        config.bootstrap_flags.retain(|flag| *flag != INITIAL_ADVERTISE_PEER_URLS);
    }

    // If the node is not allowed to start with an empty directory, it fails here. It must not first
    // register as an initial member, or wait for the others.
    if !config.node().needs_initial_members()? {
        tracing::info!("discovery is skipped: the data directory lists the members");
        return Ok(());
    }

    let (own, others) = match discovery {
        Discovery::Srv(domain) => {
            let mut urls = domain.look_up(srv::PEERS).await?;
            let own = take_own(&mut urls, &config.name, &config.cluster.addresses).await?;
            if let Some(tls) = &mut config.peer_tls {
                tls.expect_domain(&domain.name);
            }
            if urls.is_empty() && !config.cluster.join_existing {
                tracing::warn!(
                    "the SRV records name only this member: bootstrapping a single-member cluster"
                );
            }

            (vec![own], urls.into_iter().map(|url| vec![url]).collect())
        }
        Discovery::Service(..) if config.cluster.join_existing => {
            return Err(Error::Joins);
        }
        Discovery::Service(service, tls) => {
            let has_tls = service.endpoints.iter().any(PeerAddress::is_tls);
            let tls = has_tls.then(|| Tls::load(*tls)).transpose()?;
            let others = service.join(tls, &config.name, &config.cluster.addresses).await?;
            config.cluster.token = service.token;
            config.bootstrap_flags.retain(|flag| *flag != INITIAL_CLUSTER_TOKEN);
            (config.cluster.addresses.clone(), others)
        }
    };

    let mut seen = BTreeSet::new();
    if let Some(url) = others.iter().flatten().chain(&own).find(|url| !seen.insert(*url)) {
        return Err(Error::DuplicateUrl(url.clone()));
    }

    tracing::info!(own = own.join(","), ?others, "discovery found the members");

    // These names are placeholders that distinguish the other members from this one. They are not
    // stored.
    let other = |peer_urls: Vec<String>| InitialMember { name: peer_urls.join(","), peer_urls };
    config.cluster.initial_members = others.into_iter().map(other).collect();
    config
        .cluster
        .initial_members
        .push(InitialMember { name: config.name.clone(), peer_urls: own });
    Ok(())
}

/// Finds this member's URL among the URLs of the SRV records, removes it from `urls`, and returns
/// it.
///
/// Exactly one record must match, because the other members treat each record as one member. If
/// this member claimed two records, or none, it would bootstrap a different cluster than they do.
async fn take_own(
    urls: &mut Vec<String>,
    name: &str,
    advertised: &[String],
) -> Result<String, Error> {
    let mut own_addresses = BTreeSet::new();
    for url in advertised {
        own_addresses.extend(addresses(url).await);
    }

    let mut own = Vec::new();
    for (at, url) in urls.iter().enumerate() {
        if advertised.contains(url) || !addresses(url).await.is_disjoint(&own_addresses) {
            own.push(at);
        }
    }

    let is_tls = |url: &String| url.starts_with("https:");
    match own[..] {
        [at] if advertised.iter().any(|url| is_tls(url) == is_tls(&urls[at])) => {
            Ok(urls.remove(at))
        }
        _ => Err(Error::NotInRecords {
            name: name.to_owned(),
            advertised: advertised.join(","),
            found: urls.join(","),
        }),
    }
}

/// The addresses that a URL resolves to. The set is empty if the host is unknown.
async fn addresses(url: &str) -> BTreeSet<SocketAddr> {
    let host = url.split_once("://").map_or(url, |(_, host)| host);
    lookup_host(host).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This member's URL, and the number of other members.
    async fn own_among(records: &str, advertised: &str) -> Option<(String, usize)> {
        let mut urls = records.split(' ').map(str::to_owned).collect();
        let own = take_own(&mut urls, "n", &[advertised.to_owned()]).await.ok()?;
        Some((own, urls.len()))
    }

    #[tokio::test]
    async fn exactly_one_record_leads_to_the_advertised_address() {
        let advertised = "http://127.0.0.1:1";
        let found = own_among("http://localhost:2 http://localhost:1", advertised).await;
        assert_eq!(found, Some(("http://localhost:1".to_owned(), 1)));
        for records in [
            "http://127.0.0.1:2 http://127.0.0.2:1",
            "https://127.0.0.1:1",
            "http://127.0.0.1:1 http://localhost:1",
        ] {
            assert_eq!(own_among(records, advertised).await, None, "{records}");
        }
    }
}
