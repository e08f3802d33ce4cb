//! The `table` format, for lists of members and endpoints.
//!
//! The `simple` format uses the same rows.

use balsa_go_syntax::{format_duration, table};
use balsa_proto::etcdserverpb::{HashKvResponse, Member, MemberListResponse, StatusResponse};

use super::{Health, Response};
use crate::print::format_size;

/// Formats a response. `None` if it is not a list.
pub(crate) fn render(response: &Response) -> Option<String> {
    match response {
        Response::Members(list) => Some(table(&MEMBERS, &members(list))),
        Response::Health(list) => Some(table(&HEALTH, &health(list))),
        Response::Status(list) => Some(table(&STATUS, &status(list))),
        Response::Hash(list) => Some(table(&HASHES, &hashes(list))),
        _ => None,
    }
}

/// Headings of [`members`].
pub(crate) const MEMBERS: [&str; 6] =
    ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];

/// Headings of [`health`].
pub(crate) const HEALTH: [&str; 4] = ["ENDPOINT", "HEALTH", "TOOK", "ERROR"];

/// Headings of [`status`].
pub(crate) const STATUS: [&str; 16] = [
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

/// Headings of [`hashes`].
pub(crate) const HASHES: [&str; 3] = ["ENDPOINT", "HASH", "HASH REVISION"];

/// A row for each member.
pub(crate) fn members(list: &MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &Member| {
        vec![
            format!("{:x}", member.id),
            // A member gets its name when it starts for the first time.
            if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    list.members.iter().map(row).collect()
}

/// A row for each endpoint.
pub(crate) fn health(list: &[Health]) -> Vec<Vec<String>> {
    let row = |health: &Health| {
        vec![
            health.endpoint.clone(),
            health.error.is_none().to_string(),
            health.took.map(format_duration).unwrap_or_default(),
            health.error.clone().unwrap_or_default(),
        ]
    };
    list.iter().map(row).collect()
}

/// A row for each endpoint.
pub(crate) fn status(list: &[(String, StatusResponse)]) -> Vec<Vec<String>> {
    let row = |(endpoint, status): &(String, StatusResponse)| {
        let member = status.header.as_ref().map_or(0, |header| header.member_id);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        vec![
            endpoint.clone(),
            format!("{member:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            bytes(status.db_size),
            bytes(status.db_size_in_use),
            format!("{}%", unused_percentage(status.db_size, status.db_size_in_use)),
            bytes(status.db_size_quota),
            (status.leader == member).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    };
    list.iter().map(row).collect()
}

/// A row for each endpoint.
pub(crate) fn hashes(list: &[(String, HashKvResponse)]) -> Vec<Vec<String>> {
    let row = |(endpoint, hash): &(String, HashKvResponse)| {
        vec![endpoint.clone(), hash.hash.to_string(), hash.hash_revision.to_string()]
    };
    list.iter().map(row).collect()
}

/// Formats a size. The API uses signed integers for sizes, but they are never negative.
fn bytes(size: i64) -> String {
    format_size(u64::try_from(size).unwrap_or(0))
}

fn unused_percentage(size: i64, used: i64) -> i64 {
    match used.saturating_mul(100).checked_div(size) {
        Some(percentage) => 100 - percentage,
        None => 0,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn headings_are_centred_and_cells_right_aligned() {
        let rows = [vec!["127.0.0.1:2379".to_owned(), "7".to_owned()]];
        assert_eq!(
            super::table(&["ENDPOINT", "HASH"], &rows),
            "┌────────────────┬──────┐\n\
             │    ENDPOINT    │ HASH │\n\
             ├────────────────┼──────┤\n\
             │ 127.0.0.1:2379 │    7 │\n\
             └────────────────┴──────┘\n"
        );
    }

    #[test]
    fn an_empty_store_has_no_unused_space() {
        assert_eq!(super::unused_percentage(0, 0), 0);
        assert_eq!(super::unused_percentage(20_480, 16_384), 20);
    }
}
