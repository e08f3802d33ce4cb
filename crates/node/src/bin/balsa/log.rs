//! Logging: one line per event, in etcd's format, so that existing tools can parse it. A terminal
//! gets readable text instead, unless `--log-format` says otherwise.
//!
//! ```text
//! {"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"start/mod.rs:155","msg":"node
//! opened","name":"n1"}
//! ```
//!
//! `BALSA_LOG` enables further events by their `tracing` target, in the syntax of `RUST_LOG`. For
//! example, `BALSA_LOG=h2=debug` logs every HTTP/2 frame.
//!
//! Spans are never logged. If tracing is on, the subscriber has a second layer, which exports the
//! spans of calls and of their steps. Otherwise all spans are disabled.
//!
//! Any output may block, so each has a [`LineQueue`]. The process calls [`flush`] before it exits
//! or aborts. If the process is killed, its last lines may be lost.

use std::fmt::{self, Write as _};
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use balsa_node::api::{Collector, Traces};
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::set_global_default;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::log_queue::{Line, LineQueue};
use crate::log_rotation::{RotatingFile, Rotation};

/// The environment variable that enables further events.
const FILTER_VARIABLE: &str = "BALSA_LOG";

/// The socket of journald's native protocol.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// How long the process waits for its last lines to be written before it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The flush timeout for a regular file. It is longer, because a slow disk usually recovers, unlike
/// a pipe that nobody reads.
const FILE_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The outputs of the global subscriber.
static OUTPUTS: OnceLock<Outputs> = OnceLock::new();
/// The export of the global subscriber's spans, if tracing is on.
static TRACES: OnceLock<Arc<Traces>> = OnceLock::new();

/// The prefix of Balsa's crates, which log at the configured level. Other crates log only warnings
/// and errors.
const OWN_CRATES: &str = "balsa";

/// What is logged, and where.
#[derive(Debug)]
pub(crate) struct LogConfig {
    pub level: LevelFilter,
    /// The format of all outputs. With `None`, a terminal gets text and other outputs get JSON.
    pub format: Option<LogFormat>,
    pub outputs: Vec<String>,
    pub rotation: Option<Rotation>,
    /// The trace collector, and how many calls per million are sampled. If the rate is `None`,
    /// `OTEL_TRACES_SAMPLER` decides.
    pub traces: Option<(Collector, Option<u32>)>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            level: LevelFilter::INFO,
            format: None,
            outputs: vec![],
            rotation: None,
            traces: None,
        }
    }
}

/// The format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
    Console,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// An output cannot be opened.
    #[error(transparent)]
    Output(#[from] OutputError),
    /// The value of `BALSA_LOG` is not a filter.
    #[error("{FILTER_VARIABLE} is invalid: {0}; set it to TARGET=LEVEL,TARGET=LEVEL")]
    Filter(ParseError),
    /// The threads that export the spans cannot be started.
    #[error("cannot start the export of traces: {0}")]
    Traces(io::Error),
}

/// Installs the global subscriber.
///
/// # Errors
/// If an output cannot be opened, or `BALSA_LOG` is invalid.
///
/// # Panics
///
/// If it was called before.
pub(crate) fn start(config: &LogConfig) -> Result<(), LogError> {
    let filter = std::env::var_os(FILTER_VARIABLE).unwrap_or_default();
    let targets = parse_targets(balsa_input::clean(&filter.to_string_lossy()))?;
    let outputs = Outputs::open(&config.outputs, config.rotation, config.format)?;
    OUTPUTS.get_or_init(|| outputs.clone());
    let log =
        LogLayer { level: config.level, targets, outputs, has_traces: config.traces.is_some() };
    let subscriber = Registry::default().with(log);
    #[cfg(debug_assertions)]
    let subscriber = subscriber.with(crate::panic_injection::PanicInjection::from_environment());

    let installed = match &config.traces {
        None => set_global_default(subscriber),
        Some((collector, per_million)) => {
            let traces = Traces::start(collector, *per_million).map_err(LogError::Traces)?;
            set_global_default(subscriber.with(TRACES.get_or_init(|| traces).layer()))
        }
    };
    installed.expect("logging is set up only once");

    if let Some((collector, per_million)) = &config.traces {
        tracing::info!(address = %collector.url(), per_million, "distributed tracing enabled");
    }
    Ok(())
}

/// The export of spans, if tracing is on.
pub(crate) fn traces() -> Option<Arc<Traces>> {
    TRACES.get().cloned()
}

/// Waits until the queued lines are written, unless an output is blocked. Call this before exiting.
pub(crate) fn flush() {
    if let Some(outputs) = OUTPUTS.get() {
        outputs.flush();
    }
}

/// How many log lines were lost, because a queue was full or a write failed.
pub(crate) fn lost_lines() -> u64 {
    let outputs = OUTPUTS.get().into_iter().flat_map(|outputs| &outputs.0);
    outputs.map(|output| output.queue.lost_lines()).sum()
}

struct LogLayer {
    level: LevelFilter,
    /// The filter from `BALSA_LOG`. An event that matches it is logged even if `level` would
    /// exclude the event.
    targets: Targets,
    outputs: Outputs,
    /// Whether another layer exports spans. This layer filters for both.
    has_traces: bool,
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        // The macro `enabled!` calls this with metadata that is neither a span nor an event, so
        // this tests for spans instead of events.
        if metadata.is_span() {
            return self.has_traces && Traces::exports(metadata);
        }
        self.logs(metadata.target(), *metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let levels = self.targets.iter().map(|(_, level)| level);
        let spans = self.has_traces.then_some(LevelFilter::INFO);
        levels.chain(self.targets.default_level()).chain(spans).chain([self.level]).max()
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = LogLine::read(event, std::time::SystemTime::now());
        self.outputs.write(*event.metadata().level(), &line);
    }
}

impl LogLayer {
    fn logs(&self, target: &str, level: Level) -> bool {
        level <= self.level_of(target) || self.targets.would_enable(target, &level)
    }

    fn level_of(&self, target: &str) -> LevelFilter {
        let rest = target.strip_prefix(OWN_CRATES);
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['_', ':'])) {
            self.level
        } else {
            // `min` picks the stricter filter.
            self.level.min(LevelFilter::from_level(Level::WARN))
        }
    }
}

fn parse_targets(filter: &str) -> Result<Targets, LogError> {
    if filter.is_empty() { Ok(Targets::new()) } else { filter.parse().map_err(LogError::Filter) }
}

/// One line of the log.
pub(crate) struct LogLine {
    level: &'static str,
    time: String,
    caller: String,
    pub message: String,
    fields: Vec<(&'static str, Value)>,
}

impl LogLine {
    /// Converts a `tracing` event into a line.
    pub(crate) fn read(event: &Event<'_>, time: SystemTime) -> LogLine {
        let metadata = event.metadata();
        let mut line = LogLine {
            level: level_name(*metadata.level()),
            time: utc(time),
            caller: caller(metadata.file(), metadata.line()),
            message: String::new(),
            fields: Vec::new(),
        };
        event.record(&mut line);
        line
    }

    /// The line that reports how many lines were lost. It is written at any log level.
    fn for_loss(lines: u64) -> LogLine {
        LogLine {
            level: level_name(Level::WARN),
            time: utc(SystemTime::now()),
            caller: caller(Some(file!()), Some(line!())),
            message: "log lines were lost, because the output did not accept them".to_owned(),
            fields: vec![("lines", lines.into())],
        }
    }

    fn format(&self, format: LogFormat) -> String {
        match format {
            LogFormat::Json => self.json(),
            LogFormat::Console => self.console(),
        }
    }

    /// As a JSON object.
    pub(crate) fn json(&self) -> String {
        let mut text = String::with_capacity(256);
        text.push('{');
        let head = [
            ("level", self.level),
            ("ts", &self.time),
            ("caller", &self.caller),
            ("msg", &self.message),
        ];

        for (name, value) in head {
            push_member(&mut text, name, &Value::from(value));
        }
        for (name, value) in &self.fields {
            push_member(&mut text, name, value);
        }
        text.push_str("}\n");
        text
    }

    /// As human-readable text.
    pub(crate) fn console(&self) -> String {
        let LogLine { level, time, caller, message, .. } = self;
        let mut text = format!("{time}\t{level}\t{caller}\t{message}");

        for (name, value) in &self.fields {
            // A string of a single word needs no quotes.
            let _ = match value.as_str().filter(|word| is_plain(word)) {
                Some(word) => write!(text, "\t{name}={word}"),
                None => write!(text, "\t{name}={value}"),
            };
        }
        text.push('\n');
        text
    }

    fn add(&mut self, field: &Field, value: Value) {
        if field.name() == "message" {
            self.message = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        } else {
            self.fields.push((field.name(), value));
        }
    }
}

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, Value::from(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, Value::from(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, Value::from(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, Value::from(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, Value::from(value));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, Value::from(value));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.add(field, Value::from(value.to_string()));
    }
}

fn push_member(text: &mut String, name: &str, value: &Value) {
    if !text.ends_with('{') {
        text.push(',');
    }
    // Writing to a string never fails.
    let _ = write!(text, "{}:{value}", Value::from(name));
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// Formats a source location as `directory/file:line`.
fn caller(file: Option<&str>, line: Option<u32>) -> String {
    let file = file.unwrap_or("unknown");
    let parts: Vec<&str> = file.rsplitn(3, '/').take(2).collect();
    let short: Vec<&str> = parts.into_iter().rev().collect();
    format!("{}:{}", short.join("/"), line.unwrap_or(0))
}

fn is_plain(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| !c.is_whitespace() && !c.is_control() && c != '"')
}

/// Formats a time as `2026-01-02T03:04:05.678901Z`. Times before 1970 are shown as 1970.
fn utc(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time.max(UNIX_EPOCH)).to_string()
}

/// An output cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("--log-outputs: cannot open {name}: {error}")]
pub(crate) struct OutputError {
    name: String,
    error: io::Error,
}

/// All outputs. Each line goes to all of them.
#[derive(Clone)]
pub(crate) struct Outputs(Vec<Output>);

#[derive(Clone)]
struct Output {
    queue: Arc<LineQueue>,
    format: LogFormat,
    flush_timeout: Duration,
}

/// Where lines are written.
enum Sink {
    /// A regular file, a pipe, a socket or a terminal.
    File(File),
    RotatingFile(RotatingFile),
    Journal(Journal),
}

impl Outputs {
    /// Opens outputs: `stderr`, `stdout`, `systemd/journal`, or files by path or `file://` URL.
    /// `default` is standard error. `rotation` applies to each file.
    pub(crate) fn open(
        names: &[String],
        rotation: Option<Rotation>,
        format: Option<LogFormat>,
    ) -> Result<Outputs, OutputError> {
        let open = |name: &String| {
            let output = Sink::open(name, rotation).and_then(|sink| Output::new(sink, format));
            output.map_err(|error| OutputError { name: name.clone(), error })
        };
        names.iter().map(open).collect::<Result<_, _>>().map(Outputs)
    }

    /// Queues a line.
    pub(crate) fn write(&self, level: Level, line: &LogLine) {
        self.0.iter().for_each(|output| output.queue.push(level, &line.format(output.format)));
    }

    fn flush(&self) {
        let start = Instant::now();
        self.0.iter().for_each(|output| output.queue.flush(start + output.flush_timeout));
    }
}

impl Output {
    fn new(mut sink: Sink, format: Option<LogFormat>) -> io::Result<Output> {
        let is_terminal = matches!(&sink, Sink::File(file) if file.is_terminal());
        let format =
            format.unwrap_or(if is_terminal { LogFormat::Console } else { LogFormat::Json });

        let is_regular_file = match &sink {
            Sink::File(file) => file.metadata()?.is_file(),
            Sink::RotatingFile(_) | Sink::Journal(_) => false,
        };

        let write = move |lines: &[Line]| match &mut sink {
            // Write the batch at once, so that a slow disk can catch up. Pipes get one write per
            // line, because a large write could interleave with those of other processes.
            Sink::File(file) if is_regular_file => {
                let text: String = lines.iter().map(|(_, line)| line.as_str()).collect();
                if file.write_all(text.as_bytes()).is_ok() { 0 } else { lines.len() }
            }
            sink => {
                let results = lines.iter().map(|(level, line)| sink.write(*level, line.as_bytes()));
                results.filter(Result::is_err).count()
            }
        };
        let queue = LineQueue::start(write, move |lost| LogLine::for_loss(lost).format(format))?;

        let flush_timeout = if is_regular_file { FILE_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
        Ok(Output { queue, format, flush_timeout })
    }
}

impl Sink {
    fn open(name: &str, rotation: Option<Rotation>) -> io::Result<Sink> {
        let path = Path::new(name.strip_prefix("file://").unwrap_or(name));
        Ok(match (name, rotation) {
            ("default" | "stderr", _) => Sink::File(duplicate(io::stderr())?),
            ("stdout", _) => Sink::File(duplicate(io::stdout())?),
            ("systemd/journal", _) => Sink::Journal(Journal::new(Path::new(JOURNAL_SOCKET))?),
            (_, Some(rotation)) => Sink::RotatingFile(RotatingFile::open(path, rotation)?),
            (_, None) => Sink::File(OpenOptions::new().create(true).append(true).open(path)?),
        })
    }

    fn write(&mut self, level: Level, line: &[u8]) -> io::Result<()> {
        let to_stderr = |_| io::stderr().write_all(line);
        match self {
            Sink::File(file) => file.write_all(line),
            Sink::RotatingFile(file) => file.write(line).or_else(to_stderr),
            // journald may not be running, or the line may be too long for a datagram.
            Sink::Journal(journal) => journal.send(level, line).or_else(to_stderr),
        }
    }
}

fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Sends lines to journald, each with its priority. See `systemd.journal-fields(7)`.
struct Journal {
    /// The socket is deliberately left unconnected, so that it keeps working after journald
    /// restarts.
    socket: UnixDatagram,
    path: PathBuf,
    /// The name of the program, for `journalctl -t`.
    identifier: String,
}

impl Journal {
    fn new(path: &Path) -> io::Result<Journal> {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let identifier = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Journal { socket: UnixDatagram::unbound()?, path: path.to_owned(), identifier })
    }

    fn send(&self, level: Level, line: &[u8]) -> io::Result<()> {
        let priority = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        let fields = format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER={}\n", self.identifier);

        // A message may contain line breaks, so it is sent with its length.
        let message = line.trim_ascii_end();
        let length = (message.len() as u64).to_le_bytes();
        let entry = [fields.as_bytes(), b"MESSAGE\n", &length, message, b"\n"].concat();
        self.socket.send_to(&entry, &self.path).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_filter_enables_more_events_of_its_targets() {
        let log = |filter| LogLayer {
            level: LevelFilter::INFO,
            targets: parse_targets(filter).expect("parse the filter"),
            outputs: Outputs(Vec::new()),
            has_traces: false,
        };
        assert!(!log("").logs("h2::codec", Level::TRACE));

        let log = log("h2=trace");
        assert!(log.logs("h2::codec", Level::TRACE));
        assert!(log.logs("balsa_raft_runtime", Level::INFO));
        assert!(!log.logs("balsa_raft_runtime", Level::DEBUG));

        let error = parse_targets("balsa=loud").expect_err("there is no such level");
        assert!(error.to_string().starts_with("BALSA_LOG is invalid"), "{error}");
    }

    #[test]
    fn other_crates_log_only_warnings_and_errors() {
        let outputs = Outputs(Vec::new());
        let log = LogLayer {
            level: LevelFilter::DEBUG,
            targets: Targets::new(),
            outputs,
            has_traces: false,
        };
        assert_eq!(log.level_of("balsa_node::builder"), LevelFilter::DEBUG);
        assert_eq!(log.level_of("h2::proto"), LevelFilter::WARN);
        assert_eq!(log.level_of("balsamic"), LevelFilter::WARN);
        let log = LogLayer { level: LevelFilter::ERROR, ..log };
        assert_eq!(log.level_of("h2::proto"), LevelFilter::ERROR);
    }

    fn line() -> LogLine {
        LogLine {
            level: "info",
            time: "2026-01-02T03:04:05.678901Z".to_owned(),
            caller: "start/mod.rs:155".to_owned(),
            message: "node \"opened\"".to_owned(),
            fields: vec![("name", "n1".into()), ("applied", 7.into()), ("why", "a b".into())],
        }
    }

    #[test]
    fn json_lines_have_the_format_of_etcd() {
        let expected = concat!(
            r#"{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"start/mod.rs:155","#,
            r#""msg":"node \"opened\"","name":"n1","applied":7,"why":"a b"}"#,
            "\n"
        );
        assert_eq!(line().json(), expected);
    }

    #[test]
    fn console_lines_are_readable() {
        let expected = "2026-01-02T03:04:05.678901Z\tinfo\tstart/mod.rs:155\tnode \"opened\"\
                        \tname=n1\tapplied=7\twhy=\"a b\"\n";
        assert_eq!(line().console(), expected);
    }

    #[test]
    fn the_caller_is_short() {
        assert_eq!(caller(Some("crates/raft-runtime/src/start/mod.rs"), Some(7)), "start/mod.rs:7");
        assert_eq!(caller(Some("main.rs"), Some(7)), "main.rs:7");
        assert_eq!(caller(None, None), "unknown:0");
    }

    #[test]
    fn times_are_formatted_in_utc() {
        for (seconds, expected) in [
            (0, "1970-01-01T00:00:00.000007Z"),
            (951_782_399, "2000-02-28T23:59:59.000007Z"),
            (951_782_400, "2000-02-29T00:00:00.000007Z"),
            (1_767_323_045, "2026-01-02T03:04:05.000007Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000007Z"),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(7);
            assert_eq!(utc(time), expected);
        }
    }

    #[test]
    fn lines_are_appended_to_files() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("a.log");
        for scheme in ["", "file://"] {
            let names = [format!("{scheme}{}", path.display())];
            let outputs = Outputs::open(&names, None, None).expect("open the log file");
            outputs.write(Level::INFO, &line());
            outputs.flush();
        }
        assert_eq!(std::fs::read_to_string(&path).expect("open the file"), line().json().repeat(2));
    }

    #[test]
    fn a_file_that_cannot_be_opened_is_an_error() {
        let names = ["/nowhere/a.log".to_owned()];
        let error = Outputs::open(&names, None, None).err().expect("no such directory");
        assert!(error.to_string().starts_with("--log-outputs: cannot open /nowhere/a.log"));
    }

    #[test]
    fn the_journal_gets_each_line_with_its_priority() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("journal");
        let journal = Journal::new(&path).expect("create a socket");
        let journal = Journal { identifier: "etcd".to_owned(), ..journal };
        assert!(journal.send(Level::WARN, b"a\n").is_err(), "journald is not running yet");
        let journald = UnixDatagram::bind(&path).expect("the path is free");
        journal.send(Level::WARN, b"a\nb\n").expect("send the line");
        let mut entry = [0; 128];
        let length = journald.recv(&mut entry).expect("receive the entry");
        let expected = b"PRIORITY=4\nSYSLOG_IDENTIFIER=etcd\nMESSAGE\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert_eq!(&entry[..length], expected);
    }
}
