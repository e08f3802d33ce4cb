//! `top`: shows the activity of each member, and which key prefixes take the most space and writes.
//!
//! ```text
//!   a server ═ samples ═▶ poll ─▶ Rates ─▶ View ─▶ the terminal, or text, or JSON
//!                                   keys ─▶
//! ```

mod rates;
mod view;

use std::io::{self, IsTerminal};
use std::time::Duration;

use balsa_proto::balsa::monitor::v1::{
    ClientLoad, MembersRequest, MembersResponse, PrefixesRequest, PrefixesResponse,
};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::{DefaultTerminal, crossterm};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::monitor_failure;
use super::process::ShutdownSignals;
use crate::args::{GlobalFlags, TopArgs};
use crate::connection::{RequestKind, Servers};
use crate::failure::{ExitKind, Failure, RetryPolicy};
use crate::print::{Format, unsupported};
use crate::settings::Settings;
use crate::terminal;
use balsa_health::role_name;
use rates::{Activity, Cluster, MemberView, PrefixView, Quantiles, Rates};
use view::View;

/// The output width when stdout is not a terminal.
const TEXT_WIDTH: u16 = 160;
/// The minimum polling interval.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum prefix depth.
const MAX_DEPTH: u32 = 8;

/// Shows the view until the user quits, or prints it once.
///
/// # Errors
/// No server responds, or the server is not Balsa. Later failures are shown in the view.
pub(crate) async fn run(globals: &GlobalFlags, args: &TopArgs) -> Result<(), Failure> {
    let settings = Settings::resolve(globals)?;
    let format = settings.output.format;
    match format {
        Format::Fields => return Err(unsupported("fields")),
        Format::Protobuf => return Err(unsupported("protobuf")),
        Format::Simple | Format::Table | Format::Json => {}
    }

    let interval = args.interval.max(MIN_INTERVAL);
    let depth = args.depth.clamp(1, MAX_DEPTH);
    if args.once || format == Format::Json || !io::stdout().is_terminal() {
        return print_once(&settings, interval, depth).await;
    }

    show(&settings, interval, depth).await
}

/// The responses to one poll.
struct Sample {
    members: MembersResponse,
    prefixes: PrefixesResponse,
}

/// Polls a server once.
async fn fetch_sample(servers: &mut Servers, depth: u32) -> Result<Sample, Failure> {
    let fetched = servers.request(RequestKind::Read, async |connection| {
        let mut client = connection.monitor();
        let members =
            client.members(MembersRequest {}).await.map_err(monitor_failure)?.into_inner();
        let prefixes = client.prefixes(PrefixesRequest { depth }).await.map_err(monitor_failure)?;
        Ok(Sample { members, prefixes: prefixes.into_inner() })
    });
    fetched.await
}

/// Prints the view after one interval.
async fn print_once(settings: &Settings, interval: Duration, depth: u32) -> Result<(), Failure> {
    let mut servers = Servers::new(settings, &settings.endpoints)?;
    let deadline = Instant::now() + settings.command_timeout;
    let mut rates = Rates::default();
    rates.update(fetch_sample(&mut servers, depth).await?.members);

    let sample = loop {
        sleep(interval).await;
        let sample = fetch_sample(&mut servers, depth).await?;
        // The server starts measuring space at the first request, so wait until it has a result.
        if sample.prefixes.space.is_some() || Instant::now() >= deadline {
            break sample;
        }
    };

    let cluster = rates.update(sample.members);
    if settings.output.format == Format::Json {
        return terminal::print(format!("{}\n", to_json(&cluster, &sample.prefixes)).as_bytes());
    }

    let width = crossterm::terminal::size().ok().filter(|_| io::stdout().is_terminal());
    let width = width.map_or(TEXT_WIDTH, |(width, _)| width);
    let cluster = Some(cluster);
    let prefixes = Some(sample.prefixes);
    let view = View { cluster, prefixes, depth, ..View::default() };
    terminal::print(view.to_text(width).as_bytes())
}

/// Shows the view on the terminal until the user quits.
async fn show(settings: &Settings, interval: Duration, depth: u32) -> Result<(), Failure> {
    let servers = Servers::new(settings, &settings.endpoints)?;
    let mut signals = ShutdownSignals::receive()?;
    let (sender, samples) = mpsc::channel(1);
    let (depth, wanted_depth) = watch::channel(depth);
    let mut screen = Screen::open()?;
    tokio::select! {
        ended = screen.run(samples, &depth, interval) => ended,
        failure = poll(servers, interval, wanted_depth, sender) => Err(failure),
        _ = signals.next() => Ok(()),
    }
}

/// Polls the cluster repeatedly. Once a poll has succeeded, this function never returns. Before
/// that, it returns any error that cannot be retried.
async fn poll(
    mut servers: Servers,
    interval: Duration,
    mut depth: watch::Receiver<u32>,
    samples: mpsc::Sender<Result<Sample, Failure>>,
) -> Failure {
    let mut has_responded = false;
    loop {
        let next = Instant::now() + interval;
        let current_depth = *depth.borrow_and_update();
        let sample = fetch_sample(&mut servers, current_depth).await;
        match sample {
            Err(failure) if !has_responded && failure.retry == RetryPolicy::Never => {
                return failure;
            }
            sample => {
                has_responded |= sample.is_ok();
                // The receiver outlives this future.
                let _ = samples.send(sample).await;
            }
        }

        tokio::select! {
            () = sleep_until(next) => {}
            _ = depth.changed() => {}
        }
    }
}

/// The terminal while the view is shown. It is restored on drop, and by a panic hook before the
/// panic message is printed.
struct Screen(DefaultTerminal);

impl Screen {
    fn open() -> Result<Screen, Failure> {
        match ratatui::try_init() {
            Ok(terminal) => Ok(Screen(terminal)),
            Err(error) => {
                ratatui::restore();
                Err(failed(&error))
            }
        }
    }

    /// Redraws the view whenever something changes. Returns when the user quits.
    async fn run(
        &mut self,
        mut samples: mpsc::Receiver<Result<Sample, Failure>>,
        depth: &watch::Sender<u32>,
        interval: Duration,
    ) -> Result<(), Failure> {
        let mut events = terminal_events()?;
        let mut rates = Rates::default();
        let mut view = View { is_live: true, ..View::default() };
        let mut sampled_at = Instant::now();
        let mut last_failure = None::<Failure>;

        loop {
            view.depth = *depth.borrow();
            let age = sampled_at.elapsed();
            let is_late = age > 2 * interval + Duration::from_secs(1);
            view.failure = (is_late || last_failure.is_some()).then(|| {
                let why = last_failure.as_ref().map_or("the servers are slow", reason);
                format!("no response for {}: {why}", view::seconds(age))
            });

            self.0
                .draw(|frame| frame.render_widget(&view, frame.area()))
                .map_err(|e| failed(&e))?;
            tokio::select! {
                Some(sample) = samples.recv() => match sample {
                    Ok(sample) => {
                        view.cluster = Some(rates.update(sample.members));
                        view.prefixes = Some(sample.prefixes);
                        sampled_at = Instant::now();
                        last_failure = None;
                    }
                    Err(failure) => last_failure = Some(failure),
                },
                event = events.recv() => match event {
                    Some(Event::Key(key)) if key.kind != KeyEventKind::Release => {
                        match action(key) {
                            Some(Action::Quit) => return Ok(()),
                            Some(Action::Sort) => view.order = view.order.next(),
                            Some(Action::Deeper) => {
                                depth.send_modify(|depth| *depth = (*depth + 1).min(MAX_DEPTH));
                            }
                            Some(Action::Back) => {
                                depth.send_modify(|depth| *depth = (*depth - 1).max(1));
                            }
                            None => {}
                        }
                    }
                    // For example, a resize.
                    Some(_) => {}
                    // The terminal is gone.
                    None => return Ok(()),
                },
                // Refresh the age of the last response.
                () = sleep(Duration::from_secs(1)) => {}
            }
        }
    }
}

/// The text that explains a failed poll. For a timeout this is the failure's hint, because the
/// message does not say why no server was reachable.
fn reason(failure: &Failure) -> &str {
    let is_timeout = failure.message == Failure::deadline().message;
    failure.hint.as_deref().filter(|_| is_timeout).unwrap_or(failure.message())
}

impl Drop for Screen {
    fn drop(&mut self) {
        // After a panic, the hook has restored the terminal, and the message must stay visible.
        if !std::thread::panicking() {
            ratatui::restore();
        }
    }
}

/// Reads terminal events on a dedicated thread, since reads block. The thread lives until the
/// process exits.
fn terminal_events() -> Result<mpsc::Receiver<Event>, Failure> {
    let (sender, events) = mpsc::channel(16);
    let read = move || {
        while let Ok(event) = event::read()
            && sender.blocking_send(event).is_ok()
        {}
    };
    let thread = std::thread::Builder::new().name("events".to_owned()).spawn(read);
    thread.map_err(|error| failed(&error))?;
    Ok(events)
}

fn failed(error: &io::Error) -> Failure {
    Failure::new(ExitKind::Error, format!("cannot use the terminal: {error}"))
        .with_hint("--once prints the view without a terminal")
}

/// What a key does.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Quit,
    Sort,
    Deeper,
    Back,
}

fn action(key: KeyEvent) -> Option<Action> {
    match key.code {
        KeyCode::Char('q') | KeyCode::Esc => Some(Action::Quit),
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Some(Action::Quit),
        KeyCode::Char('s') => Some(Action::Sort),
        KeyCode::Char('+' | '=') | KeyCode::Right => Some(Action::Deeper),
        KeyCode::Char('-') | KeyCode::Left => Some(Action::Back),
        _ => None,
    }
}

/// The view as JSON. Unknown numbers are `null`.
fn to_json(cluster: &Cluster, prefixes: &PrefixesResponse) -> Value {
    let space = rates::space(prefixes).into_iter().map(|view| {
        let PrefixView { prefix, keys, amount, history_bytes, part } = view;
        json!({ "prefix": prefix, "keys": keys, "bytes": amount, "history_bytes": history_bytes, "part": part })
    });
    let writes = rates::writes(prefixes).into_iter().map(|view| {
        json!({ "prefix": view.prefix, "keys": view.keys, "per_second": view.amount, "part": view.part })
    });
    json!({
        "cluster": format!("{:x}", cluster.id),
        "members": cluster.members.iter().map(member_to_json).collect::<Vec<_>>(),
        "clients": cluster.clients.iter().map(client_to_json).collect::<Vec<_>>(),
        "space": space.collect::<Vec<_>>(),
        "writes": writes.collect::<Vec<_>>(),
    })
}

fn member_to_json(member: &MemberView) -> Value {
    let mut json = json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "alarms": member.alarms,
    });

    let status = match &member.status {
        Ok(status) => json!({
            "role": role_name(status.role),
            "term": status.term,
            "revision": status.revision,
            "lag": status.lag,
            "keys": status.keys,
            "state_bytes": status.state_bytes,
            "quota_used_bytes": status.quota_used_bytes,
            "quota_bytes": status.quota_bytes,
            "free_disk_bytes": status.free_disk_bytes,
            "per_second": status.recent.as_ref().map(recent_to_json),
            "clients": status.clients.iter().map(client_to_json).collect::<Vec<_>>(),
            "write_us": status.recent.as_ref().and_then(|recent| quantiles(recent.write_time)),
            "read_us": status.recent.as_ref().and_then(|recent| quantiles(recent.read_time)),
            "sync_us": status.recent.as_ref().and_then(|recent| quantiles(recent.sync_time)),
        }),
        Err(failure) => json!({ "failure": failure }),
    };

    if let (Value::Object(json), Value::Object(status)) = (&mut json, status) {
        json.extend(status);
    }
    json
}

fn client_to_json(load: &ClientLoad) -> Value {
    json!({
        "address": load.address,
        "user": load.user,
        "connections": load.connections,
        "watches": load.watches,
        "memory_bytes": load.memory_bytes,
        "per_second": {
            "requests": load.requests_per_second,
            "received_bytes": load.received_bytes_per_second,
            "sent_bytes": load.sent_bytes_per_second,
        },
    })
}

fn recent_to_json(recent: &Activity) -> Value {
    json!({
        "writes": recent.writes,
        "reads": recent.reads,
        "revisions": recent.revisions,
        "received_bytes": recent.received_bytes,
        "sent_bytes": recent.sent_bytes,
    })
}

fn quantiles(quantiles: Option<Quantiles>) -> Option<Value> {
    quantiles.map(|Quantiles { p50, p99 }| json!({ "p50": p50, "p99": p99 }))
}
