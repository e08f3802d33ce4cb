//! What `status` prints, as a table or as JSON.

use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{Member, MemberStatus, MembersResponse, Problem, Verdict};
use serde::Serialize;

use super::NOT_READY;
use crate::failure::{Failure, NO_LEADER};
use crate::print::format_size;

const MAX_WIDTH: usize = 80;
const GAP: &str = "  ";
const HEADINGS: [&str; 7] = ["NAME", "ROLE", "ENDPOINT", "LAG", "SIZE", "VERSION", "PROBLEM"];

/// The steps for narrowing the table, applied in order until it fits. Each step shrinks one column,
/// at most to the given width. A width of 0 drops the column. Names and roles are never truncated,
/// since scripts read them.
const NARROWING: [(&str, usize); 8] = [
    ("ENDPOINT", 21),
    ("PROBLEM", 14),
    ("ENDPOINT", 8),
    ("ENDPOINT", 0),
    ("LAG", 0),
    ("SIZE", 0),
    ("VERSION", 0),
    ("PROBLEM", 0),
];

/// The status of a cluster. The fields are those of the JSON.
#[derive(Serialize)]
pub(super) struct Report {
    verdict: String,
    summary: String,
    pub can_serve: bool,
    problems: Vec<String>,
    /// The problems, each with its advice.
    #[serde(skip)]
    pub notes: Vec<String>,
    members: Vec<Row>,
    /// False if the report comes from a read replica, which could not ask the other read replicas
    /// for their status.
    #[serde(skip)]
    pub is_complete: bool,
}

/// The table row of one member. A field is `None` if its value is unknown.
#[derive(Default, Serialize)]
struct Row {
    id: Option<String>,
    name: Option<String>,
    role: Option<&'static str>,
    endpoint: Option<String>,
    lag: Option<u64>,
    state_bytes: Option<u64>,
    version: Option<String>,
    problems: Vec<String>,
}

impl Report {
    /// Builds a report. The arguments are the same as for [`balsa_health::diagnose`].
    pub(super) fn new(cluster: &MembersResponse, confirmed_leader: Option<u64>) -> Report {
        let verdict = balsa_health::diagnose(cluster, confirmed_leader);
        let rows = cluster.members.iter().map(|member| Row::new(member, cluster, &verdict));
        let mut members: Vec<Row> = rows.collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));

        let note = |problem: &Problem| format!("{}. {}", problem.title, problem.advice);
        Report {
            verdict: verdict.state,
            can_serve: verdict.can_serve,
            summary: verdict.summary,
            notes: verdict.problems.iter().map(note).collect(),
            problems: verdict.problems.into_iter().map(|problem| problem.title).collect(),
            members,
            is_complete: cluster
                .members
                .iter()
                .all(|member| balsa_health::was_asked(member, cluster)),
        }
    }

    /// Builds a report with one row for each endpoint. It is used if no endpoint has listed the
    /// members.
    pub(super) fn without_members(endpoints: &[String], failures: &[Failure]) -> Report {
        let lacks_leader = |failure: &Failure| failure.message() == NO_LEADER;
        let (verdict, summary) = if failures.iter().any(lacks_leader) {
            ("No leader", "a login needs a leader, so only the given endpoints are shown")
        } else if failures.iter().any(|failure| failure.message() == NOT_READY) {
            ("Not ready", "no endpoint serves clients yet")
        } else {
            ("Unreachable", "no endpoint responds")
        };

        let mut problems = Vec::new();
        let mut members = Vec::new();
        for (endpoint, failure) in endpoints.iter().zip(failures) {
            let reason = failure.hint.as_deref().filter(|_| failure.message() == NOT_READY);
            problems.push(format!("{endpoint}: {}", reason.unwrap_or(failure.message())));
            let problem = match failure.message() {
                NO_LEADER => "no leader",
                NOT_READY => "not ready",
                _ => "no response",
            };
            members.push(Row {
                endpoint: Some(endpoint.clone()),
                problems: vec![problem.to_owned()],
                ..Row::default()
            });
        }
        Report {
            verdict: verdict.to_owned(),
            summary: summary.to_owned(),
            can_serve: false,
            notes: problems.clone(),
            problems,
            members,
            is_complete: false,
        }
    }

    /// How many members have reported their status.
    pub(super) fn responding(&self) -> usize {
        self.members.iter().filter(|row| row.lag.is_some()).count()
    }

    /// The verdict, and the table of members.
    pub(super) fn to_text(&self) -> String {
        let mut rows = vec![HEADINGS.map(str::to_owned)];
        rows.extend(self.members.iter().map(Row::cells));
        let widths = column_widths(&rows);

        let mut text = format!("{}: {}\n\n", self.verdict, self.summary);
        for row in &rows {
            let cells = row.iter().zip(widths).filter(|(_, width)| *width > 0);
            let cells: Vec<_> = cells.map(|(cell, width)| fit(cell, width)).collect();
            text += cells.join(GAP).trim_end();
            text.push('\n');
        }
        text
    }
}

impl Row {
    fn new(member: &Member, cluster: &MembersResponse, verdict: &Verdict) -> Row {
        let status = member.status.as_ref();
        let role = match status.map(MemberStatus::role) {
            _ if verdict.leader == member.id => Some("leader"),
            _ if member.is_read_replica => Some("replica"),
            _ if member.is_learner => Some("learner"),
            Some(Role::Leader) => Some("deposed"),
            role => role.map(balsa_health::role_name),
        };
        let own = verdict.problems.iter().filter(|problem| problem.member == member.id);
        let mut problems: Vec<_> = own.map(|problem| problem.label.clone()).collect();
        problems.dedup();

        Row {
            id: Some(format!("{:x}", member.id)),
            name: Some(balsa_health::display_name(member.id, &member.name)),
            role,
            endpoint: member.client_urls.first().cloned(),
            lag: status.map(|status| balsa_health::lag(status, cluster)),
            state_bytes: status.map(|status| status.state_bytes),
            version: status.map(|status| status.version.clone()),
            problems,
        }
    }

    fn cells(&self) -> [String; 7] {
        let address = |url: &str| url.replace("http://", "").replace("https://", "");
        let cells = [
            self.name.clone(),
            self.role.map(str::to_owned),
            self.endpoint.as_deref().map(address),
            self.lag.map(|lag| lag.to_string()),
            self.state_bytes.map(format_size),
            self.version.clone(),
            Some(self.problems.join(", ")),
        ];
        cells.map(|cell| cell.as_deref().unwrap_or("-").replace(char::is_control, "?"))
    }
}

fn column_widths(rows: &[[String; 7]]) -> [usize; 7] {
    let widest = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let mut widths = std::array::from_fn(|column| widest(column).unwrap_or(0));

    for (heading, minimum) in NARROWING {
        let gaps = widths.iter().filter(|width| **width > 0).count() - 1;
        let excess = (widths.iter().sum::<usize>() + gaps * GAP.len()).saturating_sub(MAX_WIDTH);
        if excess == 0 {
            break;
        }
        let column = HEADINGS.iter().position(|known| *known == heading);
        let width = &mut widths[column.expect("each step names a column")];
        *width -= if minimum == 0 { *width } else { excess.min(width.saturating_sub(minimum)) };
    }
    widths
}

/// Pads or truncates a cell.
fn fit(cell: &str, width: usize) -> String {
    if cell.chars().count() <= width {
        return format!("{cell:width$}");
    }
    format!("{cell:.*}...", width - 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_fits_and_names_exactly_one_leader() {
        for length in 4..=63 {
            let member = |id: u64| Member {
                id,
                name: format!("{id:n>length$}"),
                client_urls: vec![format!("https://kv-{id}.kv.production.svc.cluster.local:2379")],
                alarms: vec!["NOSPACE".to_owned(), "CORRUPT".to_owned()],
                status: Some(MemberStatus {
                    role: Role::Leader.into(),
                    term: id,
                    ..Default::default()
                }),
                ..Member::default()
            };
            let members = vec![member(2), member(1)];
            let cluster = MembersResponse { members, ..MembersResponse::default() };
            let text = Report::new(&cluster, None).to_text();

            assert!(text.lines().all(|line| line.len() <= 80), "{text}");
            assert!(text.contains(&format!("\n{}  leader", member(2).name)), "{text}");
            assert_eq!(text.matches("leader").count(), 1, "{text}");
        }
    }
}
