//! Discovers members through DNS SRV records, under the names that etcd uses.
//!
//! ```text
//!   _etcd-server-ssl._tcp.example.com  SRV 0 0 2380 a.example.com  ─▶  https://a.example.com:2380
//!   _etcd-server._tcp.example.com      SRV 0 0 2380 b.example.com  ─▶  http://b.example.com:2380
//! ```
//!
//! The name servers and the search domains are those in `/etc/resolv.conf`.

use std::net::IpAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{RData, Record};
use tokio::time::timeout;

/// The SRV service name under which the members' peer ports are published.
pub const PEERS: &str = "etcd-server";
/// The SRV service name under which the members' client ports are published.
pub const CLIENTS: &str = "etcd-client";

/// The total timeout for looking up one name, including all name servers and retries.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The DNS domain in which the SRV records of a cluster are looked up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain {
    /// The domain, such as `example.com`.
    pub name: String,
    /// Distinguishes several clusters in one domain. Unless it is empty, it is appended to the
    /// service name, as in `_etcd-server-SUFFIX._tcp.example.com`.
    pub suffix: String,
}

/// The SRV lookup failed or found no records. The message lists the names that were looked up, each
/// with its error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("dns lookup errors: {0}")]
pub struct LookupError(String);

impl Domain {
    /// Looks up the SRV records of a service, and returns their targets as URLs.
    ///
    /// The `https` URLs come before the `http` URLs, and each group is sorted by priority. Host
    /// names are in lower case and have no trailing dot.
    ///
    /// # Errors
    ///
    /// [`LookupError`] if no URL is found. For [`PEERS`], a failure of either the `https` or the
    /// `http` lookup is also an error. The list of members would be incomplete, and a node that
    /// used it would bootstrap a separate cluster.
    pub async fn look_up(&self, service: &str) -> Result<Vec<String>, LookupError> {
        let resolver = TokioResolver::builder_tokio()
            .and_then(|builder| builder.build())
            .map_err(|error| LookupError(format!("/etc/resolv.conf: {error}")))?;
        let [secure, plain] = self.record_names(service);
        let found =
            tokio::join!(look_up(&resolver, &secure, "https"), look_up(&resolver, &plain, "http"));

        let mut urls = Vec::new();
        let mut reasons = Vec::new();
        let mut has_failed = false;
        for (name, found) in [(secure, found.0), (plain, found.1)] {
            match found {
                Ok(found) if found.is_empty() => reasons.push(format!("{name}: no SRV records")),
                Ok(found) => urls.extend(found),
                Err(error) => {
                    has_failed = true;
                    reasons.push(format!("{name}: {error}"));
                }
            }
        }

        if urls.is_empty() || (has_failed && service == PEERS) {
            return Err(LookupError(reasons.join("; ")));
        }

        Ok(urls)
    }

    /// The names of the SRV records for a service: first with TLS, then without.
    fn record_names(&self, service: &str) -> [String; 2] {
        let Domain { name, suffix } = self;
        let dash = if suffix.is_empty() { "" } else { "-" };
        ["-ssl", ""].map(|ssl| format!("_{service}{ssl}{dash}{suffix}._tcp.{name}"))
    }
}

/// Returns all host names of an address, from `/etc/hosts` or from its PTR records. The list is
/// empty if the lookup fails.
pub(crate) async fn reverse_names(ip: IpAddr) -> Vec<String> {
    let lookup = async { TokioResolver::builder_tokio()?.build()?.reverse_lookup(ip).await };
    let name = |record: &Record| match &record.data {
        RData::PTR(name) => Some(name.to_ascii().trim_end_matches('.').to_owned()),
        _ => None,
    };
    lookup.await.map(|found| found.answers().iter().filter_map(name).collect()).unwrap_or_default()
}

async fn look_up(
    resolver: &TokioResolver,
    name: &str,
    scheme: &str,
) -> Result<Vec<String>, String> {
    match timeout(LOOKUP_TIMEOUT, resolver.srv_lookup(name)).await {
        Ok(Ok(found)) => Ok(urls(found.answers(), scheme)),
        Ok(Err(error)) if error.is_no_records_found() => Ok(Vec::new()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {LOOKUP_TIMEOUT:?}")),
    }
}

fn urls(records: &[Record], scheme: &str) -> Vec<String> {
    let mut found = Vec::new();
    for record in records {
        // The target `.` means that the service is not available (RFC 2782).
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
        {
            // Normalize the case, because member ids are computed from the URLs and name servers
            // may change the case of letters.
            let host = srv.target.to_ascii().to_ascii_lowercase();
            let url = format!("{scheme}://{}:{}", host.trim_end_matches('.'), srv.port);
            found.push((srv.priority, url));
        }
    }

    found.sort();

    let mut urls = Vec::new();
    for (_, url) in found {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::rr::Name;
    use hickory_resolver::proto::rr::rdata::SRV;

    use super::*;

    #[test]
    fn records_have_the_names_of_etcd() {
        let domain = |suffix: &str| Domain { name: "a.b".to_owned(), suffix: suffix.to_owned() };
        let expected = ["_etcd-server-ssl._tcp.a.b", "_etcd-server._tcp.a.b"];
        assert_eq!(domain("").record_names(PEERS), expected);
        let expected = ["_etcd-client-ssl-x._tcp.a.b", "_etcd-client-x._tcp.a.b"];
        assert_eq!(domain("x").record_names(CLIENTS), expected);
    }

    #[test]
    fn records_become_urls_in_the_order_of_their_priority() {
        let records = [(2, "a.x."), (1, "B.x."), (0, "."), (3, "b.x.")].map(|(priority, host)| {
            let srv = SRV::new(priority, 0, 7, Name::from_ascii(host).expect("parse the name"));
            Record::from_rdata(Name::root(), 0, RData::SRV(srv))
        });
        assert_eq!(urls(&records, "http"), ["http://b.x:7", "http://a.x:7"]);
    }
}
