//! Draws the view of `top`, on a terminal or as text.
//!
//! ```text
//!   cluster, leader, revisions       Line
//!   members and what they do         Table, with the columns that fit
//!   problems                         Lines
//!   the busiest clients              Table
//!   space by prefix │ writes by prefix
//!   keys, rule for the prefixes      Lines
//! ```

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::time::Duration;

use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{ClientLoad, PrefixesResponse};
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table, Widget};

use super::rates::{
    Activity, Cluster, MemberView, PrefixView, Quantiles, StatusView, space, writes,
};
use crate::print::format_size;
use balsa_health::{display_name, role_name};

/// Explains to the user how prefixes are chosen.
pub(crate) const PREFIX_RULE: &str = "A prefix ends with / or :. One with more than half of the total is \
                               split at the next level.";

/// What is shown.
#[derive(Default)]
pub(crate) struct View {
    /// The latest state of the members.
    pub cluster: Option<Cluster>,
    /// The latest prefix statistics.
    pub prefixes: Option<PrefixesResponse>,
    /// Why the data is stale, and how old it is.
    pub failure: Option<String>,
    /// The order of the members.
    pub order: Order,
    /// How many levels of prefixes are shown.
    pub depth: u32,
    /// Whether the view is interactive, and so lists its key bindings.
    pub is_live: bool,
}

/// The order of the members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Order {
    /// By name.
    #[default]
    Name,
    /// Largest lag first.
    Lag,
    /// Most writes first.
    Writes,
    /// Most reads first.
    Reads,
}

impl Order {
    /// The next order in the cycle.
    pub(crate) fn next(self) -> Order {
        match self {
            Order::Name => Order::Lag,
            Order::Lag => Order::Writes,
            Order::Writes => Order::Reads,
            Order::Reads => Order::Name,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Order::Name => "name",
            Order::Lag => "lag",
            Order::Writes => "writes",
            Order::Reads => "reads",
        }
    }

    fn compare(self, one: &MemberView, other: &MemberView) -> Ordering {
        let value = |member: &MemberView| {
            let status = member.status.as_ref().ok()?;
            match self {
                Order::Name => None,
                Order::Lag => status.lag.map(|lag| lag as f64),
                Order::Writes => status.recent.as_ref().map(|recent| recent.writes),
                Order::Reads => status.recent.as_ref().map(|recent| recent.reads),
            }
        };

        let value = |member| value(member).unwrap_or(-1.0);
        let by_value = value(other).total_cmp(&value(one));
        by_value.then_with(|| (&one.name, one.id).cmp(&(&other.name, other.id)))
    }
}

/// A column of the member table. Columns that do not fit are dropped from the right.
struct Column {
    title: &'static str,
    width: u16,
    cell: fn(&StatusView) -> String,
}

const fn column(title: &'static str, width: u16, cell: fn(&StatusView) -> String) -> Column {
    Column { title, width, cell }
}

const COLUMNS: [Column; 12] = [
    column("ROLE", 9, |status| role_name(status.role).to_owned()),
    column("LAG", 6, |status| or_dash(status.lag, |lag| number(lag as f64))),
    column("WRITES/s", 8, |status| recent(status, |activity| number(activity.writes))),
    column("READS/s", 7, |status| recent(status, |activity| number(activity.reads))),
    column("WRITE p50/p99", 13, |status| recent(status, |activity| times(activity.write_time))),
    column("READ p50/p99", 13, |status| recent(status, |activity| times(activity.read_time))),
    column("SYNC p50/p99", 13, |status| recent(status, |activity| times(activity.sync_time))),
    column("STATE", 7, |status| format_size(status.state_bytes)),
    column("KEYS", 6, |status| number(status.keys as f64)),
    column("IN/s", 7, |status| recent(status, |activity| size(activity.received_bytes))),
    column("OUT/s", 7, |status| recent(status, |activity| size(activity.sent_bytes))),
    column("TERM", 5, |status| status.term.to_string()),
];

/// The width of the member name column.
const NAME_WIDTH: u16 = 14;
/// The minimum width at which the prefix tables are side by side.
const WIDE: u16 = 110;

impl Widget for &View {
    fn render(self, area: Rect, buffer: &mut Buffer) {
        let [head, rest] =
            Layout::vertical([Constraint::Length(1), Constraint::Min(0)]).areas(area);
        self.head().render(head, buffer);

        let Some(cluster) = &self.cluster else { return };
        let problems = problems(cluster);
        let foot = self.foot();
        let clients = busiest_clients(cluster);
        let [members, notes, clients_area, prefixes, foot_area] = Layout::vertical([
            Constraint::Length(cluster.members.len() as u16 + 2),
            Constraint::Length(problems.len() as u16 + 1),
            Constraint::Length(clients_height(&clients) as u16),
            Constraint::Min(0),
            Constraint::Length(foot.len() as u16),
        ])
        .areas(rest);

        self.members(cluster, members.width).render(members, buffer);
        lines(problems, notes, buffer);
        clients_table(&clients).render(clients_area, buffer);
        lines(foot, foot_area, buffer);

        if let Some(response) = &self.prefixes {
            let parts = [Constraint::Fill(1), Constraint::Fill(1)];
            let [left, right] = if area.width >= WIDE {
                Layout::horizontal(parts).spacing(3).areas(prefixes)
            } else {
                Layout::vertical(parts).areas(prefixes)
            };
            space_table(response).render(left, buffer);
            writes_table(response).render(right, buffer);
        }
    }
}

impl View {
    /// Renders the view as text, with as many lines as it needs.
    pub(crate) fn to_text(&self, width: u16) -> String {
        let lists = self.prefixes.as_ref().map_or(0, |response| {
            let space = response.space.as_ref().map_or(0, |space| space.prefixes.len());
            let writes = response.writes.as_ref().map_or(0, |writes| writes.prefixes.len());
            let highest = space.max(writes).min(TEXT_PREFIXES) + 3;
            if width >= WIDE { highest } else { 2 * highest }
        });

        let members = self.cluster.as_ref().map_or(0, |cluster| {
            cluster.members.len()
                + problems(cluster).len()
                + 3
                + clients_height(&busiest_clients(cluster))
        });

        let height = (1 + members + lists + self.foot().len()) as u16;
        let area = Rect::new(0, 0, width, height);
        let mut buffer = Buffer::empty(area);
        self.render(area, &mut buffer);

        let line = |y: u16| {
            let mut line = String::new();
            let mut x = 0;
            while let Some(cell) = buffer.cell((x, y)) {
                line += cell.symbol();
                // A wide character covers the next cell.
                x += Span::raw(cell.symbol()).width().max(1) as u16;
            }
            line.trim_end().to_owned() + "\n"
        };

        (0..height).map(line).collect()
    }

    fn head(&self) -> Line<'static> {
        let mut spans = vec!["kvctl top  ".bold()];
        match &self.cluster {
            Some(cluster) => {
                let all = cluster.members.len();
                let responding = cluster.responding().count();
                spans.push(format!("cluster {:x}  ", cluster.id).into());

                let text = format!("{responding} of {all} members up  ");
                spans.push(if responding < all { text.red() } else { text.into() });
                match cluster.leader() {
                    Some((leader, status)) => {
                        let name = name(leader);
                        let revision = status.revision;
                        spans.push(format!("leader {name}  revision {revision}  ").into());
                    }
                    None => spans.push("no leader  ".red()),
                }

                if let Some(revisions) = cluster.revisions() {
                    spans.push(format!("{} revisions/s  ", number(revisions)).into());
                }
            }
            None if self.failure.is_none() => spans.push("waiting for a response".into()),
            None => {}
        }

        // The failure goes first, so that it is never cut off.
        if let Some(failure) = &self.failure {
            spans.insert(1, format!("{failure}  ").red().bold());
        }

        Line::from(spans)
    }

    fn members(&self, cluster: &Cluster, width: u16) -> Table<'static> {
        let mut members: Vec<&MemberView> = cluster.members.iter().collect();
        members.sort_by(|one, other| self.order.compare(one, other));

        let mut used = NAME_WIDTH;
        let columns: Vec<&Column> = COLUMNS
            .iter()
            .take_while(|column| {
                used += column.width + 1;
                used <= width
            })
            .collect();

        let row = |member: &MemberView| {
            let mut cells = vec![Cell::from(name(member))];
            match &member.status {
                Ok(status) => {
                    cells.extend(columns.iter().map(|column| right((column.cell)(status))));
                }
                Err(_) => cells.push(right("no reply".to_owned()).style(Color::Red)),
            }
            let leads = member.status.as_ref().is_ok_and(|status| status.role == Role::Leader);
            Row::new(cells).style(if leads { Style::new().bold() } else { Style::new() })
        };

        let titles = columns.iter().map(|column| right(column.title.to_owned()));
        let titles = [Cell::from("MEMBER")].into_iter().chain(titles);
        let widths = [NAME_WIDTH].into_iter().chain(columns.iter().map(|column| column.width));
        Table::new(members.into_iter().map(row), widths)
            .header(Row::new(titles).style(Style::new().reversed()).top_margin(1))
    }

    fn foot(&self) -> Vec<Line<'static>> {
        let keys = format!(
            "q quit   s sort members: {}   + - prefix depth: {}",
            self.order.name(),
            self.depth
        );
        let keys = self.is_live.then(|| Line::from(keys));
        [Line::from(PREFIX_RULE).dim()].into_iter().chain(keys).collect()
    }
}

/// The maximum number of prefixes per table in text output.
const TEXT_PREFIXES: usize = 20;

fn problems(cluster: &Cluster) -> Vec<Line<'static>> {
    cluster.problems.iter().map(|problem| Line::from(problem.clone()).red()).collect()
}

/// The maximum number of clients shown.
const CLIENTS: usize = 5;

/// Selects the clients to show.
///
/// The heaviest load of requests and traffic comes first. The clients with the most watches and the
/// most memory are shown too, however few requests they send.
fn busiest_clients(cluster: &Cluster) -> Vec<&ClientLoad> {
    let clients = &cluster.clients;
    let most = |measure: fn(&ClientLoad) -> u64| {
        let with_some = (0..clients.len()).filter(|rank| measure(&clients[*rank]) > 0);
        with_some.min_by_key(|rank| Reverse(measure(&clients[*rank])))
    };

    let mut ranks: BTreeSet<usize> =
        [most(|load| load.watches), most(|load| load.memory_bytes)].into_iter().flatten().collect();
    for rank in 0..clients.len() {
        if ranks.len() < CLIENTS {
            ranks.insert(rank);
        }
    }
    ranks.into_iter().map(|rank| &clients[rank]).collect()
}

fn clients_height(clients: &[&ClientLoad]) -> usize {
    if clients.is_empty() { 0 } else { clients.len() + 2 }
}

fn clients_table(clients: &[&ClientLoad]) -> Table<'static> {
    let row = |load: &&ClientLoad| {
        let name = if load.user.is_empty() { &load.address } else { &load.user };
        let names = [name.escape_debug().to_string(), load.address.clone()];
        let amounts = [
            number(load.connections as f64),
            number(load.requests_per_second as f64),
            format_size(load.received_bytes_per_second),
            format_size(load.sent_bytes_per_second),
            number(load.watches as f64),
            format_size(load.memory_bytes),
        ];
        Row::new(names.map(Cell::from).into_iter().chain(amounts.map(right)))
    };

    let amounts = ["CONNS", "REQ/s", "IN/s", "OUT/s", "WATCHES", "MEMORY"]
        .map(|title| right(title.to_owned()));
    let titles = Row::new(["BUSIEST CLIENTS", "FROM"].map(Cell::from).into_iter().chain(amounts));
    let widths =
        [Constraint::Fill(1); 2].into_iter().chain([5, 6, 7, 7, 7, 7].map(Constraint::Length));
    Table::new(clients.iter().map(row), widths).header(titles.style(Style::new().reversed()))
}

fn space_table(response: &PrefixesResponse) -> Table<'static> {
    let title = match &response.space {
        Some(space) => format!(
            "SPACE BY PREFIX ({}, {} ago)",
            format_size(space.bytes + space.history_bytes),
            seconds(Duration::from_millis(space.age_ms))
        ),
        None => "SPACE BY PREFIX (measuring)".to_owned(),
    };
    let cells = |view: &PrefixView| {
        [or_dash(view.amount, size), format_size(view.history_bytes), number(view.keys as f64)]
    };
    prefix_table(title, ["CURRENT", "HISTORY", "KEYS"], space(response), cells)
}

fn writes_table(response: &PrefixesResponse) -> Table<'static> {
    let cells = |view: &PrefixView| [or_dash(view.amount, number)];
    prefix_table("WRITES BY PREFIX".to_owned(), ["WRITES/s"], writes(response), cells)
}

/// A table with each prefix, its share, and the given `columns`.
fn prefix_table<const N: usize>(
    title: String,
    columns: [&'static str; N],
    prefixes: Vec<PrefixView>,
    cells: impl Fn(&PrefixView) -> [String; N],
) -> Table<'static> {
    let row = |view: PrefixView| {
        let part = format!("{:.0}%", view.part * 100.0);
        let cells = [part].into_iter().chain(cells(&view)).map(right);
        let prefix = if view.prefix.is_empty() { "(other keys)".to_owned() } else { view.prefix };
        Row::new([Cell::from(prefix)].into_iter().chain(cells))
    };
    let titles = ["SHARE"].into_iter().chain(columns).map(|title| right(title.to_owned()));
    let titles = Row::new([Cell::from(title)].into_iter().chain(titles));
    let widths = [Constraint::Fill(1), 5.into()].into_iter().chain([8.into(); N]);
    Table::new(prefixes.into_iter().map(row), widths).header(titles.style(Style::new().reversed()))
}

fn lines(lines: Vec<Line<'static>>, area: Rect, buffer: &mut Buffer) {
    for (line, row) in lines.into_iter().zip(area.rows()) {
        line.render(row, buffer);
    }
}

fn right(text: String) -> Cell<'static> {
    Cell::from(Line::from(text).right_aligned())
}

fn name(member: &MemberView) -> String {
    display_name(member.id, &member.name)
}

fn recent(status: &StatusView, format: impl Fn(&Activity) -> String) -> String {
    or_dash(status.recent.as_ref(), format)
}

fn or_dash<T>(value: Option<T>, format: impl Fn(T) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

/// A number such as `0`, `1.5`, `1234` or `56k`.
fn number(value: f64) -> String {
    let (value, unit) = match value {
        ..9999.5 => (value, ""),
        ..999_500.0 => (value / 1e3, "k"),
        ..999_500_000.0 => (value / 1e6, "M"),
        _ => (value / 1e9, "G"),
    };
    let text = if value < 9.95 { format!("{value:.1}") } else { format!("{value:.0}") };
    text.trim_end_matches(".0").to_owned() + unit
}

fn size(bytes: f64) -> String {
    format_size(bytes as u64)
}

fn times(quantiles: Option<Quantiles>) -> String {
    or_dash(quantiles, |quantiles| format!("{}/{}", time(quantiles.p50), time(quantiles.p99)))
}

/// A duration such as `850µs`, `1.2ms` or `15s`.
fn time(micros: u64) -> String {
    if micros < 1000 {
        return format!("{micros}µs");
    }
    let millis = micros as f64 / 1e3;
    let (value, unit) = if millis < 999.5 { (millis, "ms") } else { (millis / 1e3, "s") };
    if value < 9.95 { format!("{value:.1}{unit}") } else { format!("{value:.0}{unit}") }
}

/// A duration in seconds, or in minutes if it is long.
pub(crate) fn seconds(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use balsa_proto::balsa::monitor::v1::{Prefix, Space, Writes};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn view() -> View {
        let recent = Activity {
            writes: 1234.4,
            reads: 0.5,
            received_bytes: 2.5e6,
            sent_bytes: 0.0,
            revisions: 2000.0,
            write_time: Some(Quantiles { p50: 959, p99: 12_287 }),
            read_time: None,
            sync_time: Some(Quantiles { p50: 447, p99: 1_048_575 }),
        };
        let client = |n: u64| ClientLoad {
            address: format!("10.0.0.{n}"),
            user: if n == 5 { String::new() } else { format!("tenant-{n}") },
            connections: n + 1,
            requests_per_second: 100 * n,
            received_bytes_per_second: 50_000 * n,
            ..ClientLoad::default()
        };
        let watcher = ClientLoad {
            user: "\u{1b}[2J".to_owned(),
            watches: 30_000,
            memory_bytes: 9_000_000,
            ..client(0)
        };
        let leader = StatusView {
            role: Role::Leader,
            term: 4,
            revision: 123_456,
            lag: Some(0),
            keys: 1_200_000,
            state_bytes: 3_200_000_000,
            quota_used_bytes: 0,
            quota_bytes: 0,
            free_disk_bytes: None,
            recent: Some(recent),
            clients: Vec::new(),
        };
        let follower =
            StatusView { role: Role::Follower, lag: Some(17), recent: None, ..leader.clone() };
        let member = |id, name: &str, status| MemberView {
            id,
            name: name.to_owned(),
            alarms: Vec::new(),
            status,
        };
        let full = member(2, "n2", Ok(follower));
        let problems = vec![
            "1f is not responding: no response within 1000 ms".to_owned(),
            "n2 has an active NOSPACE alarm".to_owned(),
        ];
        let gone = Err("no response within 1000 ms".to_owned());
        let members = vec![member(0x1f, "", gone), full, member(3, "n3", Ok(leader))];
        let prefix = |prefix: &str, keys, amount| Prefix {
            prefix: prefix.to_owned().into(),
            keys,
            amount,
            history_bytes: 0,
        };
        let space = vec![
            Prefix {
                history_bytes: 1_000_000_000,
                ..prefix("/registry/pods/", 1_000_000, 2_000_000_000)
            },
            prefix("/registry/\u{1b}[2J日本/", 200_000, 900_000_000),
            prefix("", 1, 100_000_000),
        ];
        let writes = vec![prefix("/registry/leases/", 3, 9000), prefix("/registry/pods/", 9, 1000)];
        let prefixes = PrefixesResponse {
            space: Some(Space {
                bytes: 3_000_000_000,
                keys: 1_200_001,
                history_bytes: 1_000_000_000,
                age_ms: 12_345,
                prefixes: space,
            }),
            writes: Some(Writes {
                changes: 10_000,
                first_revision: 113_457,
                last_revision: 123_456,
                period_ms: 4000,
                prefixes: writes,
            }),
        };
        let clients = (1..=6).rev().map(client).chain([watcher]).collect();
        View {
            cluster: Some(Cluster { id: 0xabc, problems, members, clients }),
            prefixes: Some(prefixes),
            depth: 1,
            is_live: true,
            ..View::default()
        }
    }

    /// The golden file holds the view on a wide and a narrow terminal. `UPDATE_GOLDENFILES=1`
    /// rewrites it.
    #[test]
    fn the_view_matches_the_golden_file() {
        let mut narrow = Terminal::new(TestBackend::new(80, 24)).expect("create test terminal");
        let mut view = view();
        let wide = view.to_text(160);
        view.failure = Some("no response for 3 s".to_owned());
        view.order = Order::Writes;
        narrow.draw(|frame| frame.render_widget(&view, frame.area())).expect("draw view");
        let drawn = format!("{wide}\n{}", narrow.backend());
        let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/commands/top/golden.txt");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            std::fs::write(&path, &drawn).expect("write golden file");
        }
        let golden = std::fs::read_to_string(&path).expect("read golden file");
        assert!(drawn == golden, "{path:?} differs from:\n{drawn}");
    }

    #[test]
    fn any_size_can_be_drawn() {
        let view = view();
        for (width, height) in [(0, 0), (1, 1), (5, 40), (300, 3), (110, 12)] {
            let area = Rect::new(0, 0, width, height);
            view.render(area, &mut Buffer::empty(area));
        }
        assert!(View::default().to_text(80).contains("waiting for a response"));
    }

    #[test]
    fn numbers_are_short() {
        for (value, text) in [
            (0.0, "0"),
            (0.04, "0"),
            (1.0, "1"),
            (9.94, "9.9"),
            (9.96, "10"),
            (9999.4, "9999"),
            (12_345.0, "12k"),
            (999_600.0, "1M"),
            (1_240_000.0, "1.2M"),
            (2e9, "2G"),
        ] {
            assert_eq!(number(value), text);
        }
        for (micros, text) in
            [(999, "999µs"), (1000, "1.0ms"), (12_400, "12ms"), (15_000_000, "15s")]
        {
            assert_eq!(time(micros), text);
        }
    }
}
