//! Decides whether a restarted member holds back a rolling restart until it has reached all voters.
//!
//! A restarted pod has a new address, which DNS gives out only after a delay. It still works at
//! once, because it can dial the others. But two members that were restarted within that delay
//! cannot dial each other. If the third is then stopped too, there is no quorum.
//!
//! So the readiness probe of a new process waits until that process exchanges health reports with
//! every voter that is known to run. A voter that nobody hears from is down, and is not waited for.

use std::net::IpAddr;
use std::time::Duration;

use balsa_raft_core::{NodeId, Status};
use balsa_raft_net::endpoint::EndpointParts;

/// How long after its start a member waits. A connection that is missing for longer has another
/// cause than DNS, and must not keep clients away from a member that can serve them.
const MAX_WAIT: Duration = Duration::from_secs(120);

/// Whether a member with these URLs and this uptime may have to wait. An IP address cannot be out
/// of date, so the others can dial a member that advertises one.
pub(super) fn applies(urls: &[String], uptime: Duration, status: &Status, own: NodeId) -> bool {
    uptime < MAX_WAIT && status.membership.is_voter(own) && urls.iter().any(|url| needs_dns(url))
}

fn needs_dns(url: &str) -> bool {
    let Ok(parts) = EndpointParts::split(url) else { return false };
    let host = parts.host.trim_matches(['[', ']']);
    parts.socket.is_none() && host != "localhost" && host.parse::<IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_name_can_be_out_of_date() {
        assert!(needs_dns("https://balsa-0.balsa-members:2380"));
        for url in ["http://10.0.0.1:2380", "http://[::1]:2380", "http://localhost:1", "unix://a:1"]
        {
            assert!(!needs_dns(url), "{url}");
        }
    }
}
