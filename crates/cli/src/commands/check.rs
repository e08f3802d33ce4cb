//! `check perf` and `check datascale`: put the cluster under write load, and report pass or fail.
//!
//! The workloads and thresholds are etcdctl's. The keys are deleted at the end, even after an
//! interrupt.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_backup::ProgressBar;
use balsa_go_syntax::quote;
use balsa_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use bytes::Bytes;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep_until};

use super::del::{History, delete_in_batches};
use super::print_help;
use super::process::ShutdownSignals;
use super::queue::interrupted;
use crate::args::{CheckArgs, CheckCommand, CheckLoad, GlobalFlags};
use crate::connection::{RequestKind, Servers, fetch_page, run_request};
use crate::failure::{ExitKind, Failure};
use crate::request::get_prefix;
use crate::settings::Settings;
use crate::terminal;

/// A workload.
struct Load {
    /// The number of clients, each with a separate connection.
    clients: usize,
    /// How many keys to write: per second for `perf`, and in total for `datascale`.
    keys: u64,
}

/// The loads of `perf`: s, m, l and xl.
const PERF: [Load; 4] = [
    Load { clients: 50, keys: 150 },
    Load { clients: 200, keys: 1_000 },
    Load { clients: 500, keys: 8_000 },
    Load { clients: 1_000, keys: 15_000 },
];

/// The duration of `perf`.
const PERF_DURATION: Duration = Duration::from_secs(60);

/// The loads of `datascale`: s, m, l and xl.
const DATASCALE: [Load; 4] = [
    Load { clients: 50, keys: 10_000 },
    Load { clients: 200, keys: 100_000 },
    Load { clients: 500, keys: 1_000_000 },
    Load { clients: 1_000, keys: 3_000_000 },
];

/// The names of the loads.
const NAMES: [[&str; 2]; 4] = [["s", "small"], ["m", "medium"], ["l", "large"], ["xl", "xLarge"]];

/// The command timeout for deletions, compactions and defragmentations.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs one of the checks.
///
/// # Errors
/// The arguments are invalid, the prefix has keys, or the check fails.
pub(crate) async fn run(globals: &GlobalFlags, args: CheckArgs) -> Result<(), Failure> {
    match args.command {
        None => print_help(&["check"], &[]),
        Some(CheckCommand::Other(words)) => print_help(&["check"], &words),
        Some(CheckCommand::Perf { load, prefix }) => {
            LocalSet::new().run_until(check_perf(globals, &load, &prefix)).await
        }
        Some(CheckCommand::Datascale { load, prefix }) => {
            LocalSet::new().run_until(check_datascale(globals, &load, &prefix)).await
        }
    }
}

async fn check_perf(globals: &GlobalFlags, args: &CheckLoad, prefix: &str) -> Result<(), Failure> {
    let load = find(&PERF, &args.load)?;
    let settings = Settings::resolve(globals)?;
    let mut signals = ShutdownSignals::receive()?;
    reject_existing(&settings, prefix, "'").await?;

    // The keys have 256 bytes and the values 1024, as in etcdctl.
    let mut writers = Writers::connect(&settings, prefix, load.clients, 256, 1024).await?;
    let per_second = u32::try_from(load.keys).unwrap_or(u32::MAX);

    tokio::select! {
        () = writers.write_for(PERF_DURATION, per_second) => {}
        // After a signal, the check is judged on the requests so far.
        _ = signals.next() => {}
    }

    let statistics = writers.finish().await;

    match delete_keys(&settings, prefix).await {
        Ok(revision) if args.auto_compact => compact(&settings, revision).await?,
        Ok(_) => {}
        Err(failure) => {
            let error = failure.message();
            let line = format!("FAIL: Cleanup failed during key deletion: ERROR({error})\n");
            terminal::print(line.as_bytes())?;
        }
    }

    if args.auto_defrag {
        defragment(&settings).await?;
    }

    let (text, passed) = statistics.judge(load.keys);
    terminal::print(text.as_bytes())?;
    if passed { Ok(()) } else { Err(Failure::reported()) }
}

async fn check_datascale(
    globals: &GlobalFlags,
    args: &CheckLoad,
    prefix: &str,
) -> Result<(), Failure> {
    let load = find(&DATASCALE, &args.load)?;
    let settings = Settings::resolve(globals)?;
    let mut signals = ShutdownSignals::receive()?;
    reject_existing(&settings, prefix, "").await?;
    let before = resident_memory(&settings, "before").await?;

    // The keys and the values have 512 bytes each, as in etcdctl.
    let mut writers = Writers::connect(&settings, prefix, load.clients, 512, 512).await?;
    let keys = load.keys;
    let clients = load.clients;
    terminal::print(format!("Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, {clients} concurrent clients].\n").as_bytes())?;

    let is_complete = tokio::select! {
        () = writers.write(keys) => true,
        _ = signals.next() => false,
    };

    let statistics = writers.finish().await;
    let after = resident_memory(&settings, "after").await;
    let revision = delete_keys(&settings, prefix).await?;
    if args.auto_compact {
        compact(&settings, revision).await?;
    }
    if args.auto_defrag {
        defragment(&settings).await?;
    }

    if !is_complete {
        return Err(interrupted());
    }

    let used = (after? - before) / (1024.0 * 1024.0);
    if !statistics.errors.is_empty() {
        terminal::print(statistics.describe_errors().as_bytes())?;
        return Err(Failure::reported());
    }

    terminal::print(format!("PASS: Approximate system memory used : {used:.2} MB.\n").as_bytes())
}

/// The load with this name.
fn find<'a>(loads: &'a [Load; 4], name: &str) -> Result<&'a Load, Failure> {
    let number = NAMES.iter().position(|names| names.contains(&name));
    number.map(|number| &loads[number]).ok_or_else(|| {
        Failure::new(ExitKind::BadFeature, format!("unknown load option {name}"))
            .with_hint("--load takes s, m, l or xl")
    })
}

/// Fails if keys with this prefix exist, since the check would delete them. `mark` is the quotation
/// mark that etcdctl puts around the suggested command.
async fn reject_existing(settings: &Settings, prefix: &str, mark: &str) -> Result<(), Failure> {
    let found = run_request(settings, &settings.endpoints, RequestKind::Read, async |connection| {
        let request = RangeRequest { limit: 1, keys_only: true, ..get_prefix(prefix.as_bytes()) };
        Ok(connection.kv().range(request).await?.into_inner())
    });
    if found.await?.kvs.is_empty() {
        return Ok(());
    }

    let quoted = quote(prefix.as_bytes());
    Err(Failure::new(
        ExitKind::InvalidInput,
        format!(
            "prefix {quoted} has keys. Delete with {mark}kvctl del --prefix {prefix}{mark} first"
        ),
    ))
}

/// Deletes the keys that a check has written, in batches. Returns the store's revision after the
/// last batch.
async fn delete_keys(settings: &Settings, prefix: &str) -> Result<i64, Failure> {
    let settings = Settings { command_timeout: CLEANUP_TIMEOUT, ..settings.clone() };
    let RangeRequest { key, range_end, .. } = get_prefix(prefix.as_bytes());
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let response = delete_in_batches(&settings, request, History::Keep).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

async fn compact(settings: &Settings, revision: i64) -> Result<(), Failure> {
    let settings = Settings { command_timeout: CLEANUP_TIMEOUT, ..settings.clone() };
    terminal::print(format!("Compacting with revision {revision}\n").as_bytes())?;
    run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
        Ok(connection.kv().compact(CompactionRequest { revision, physical: true }).await?)
    })
    .await?;
    terminal::print(format!("Compacted with revision {revision}\n").as_bytes())
}

async fn defragment(settings: &Settings) -> Result<(), Failure> {
    let settings = Settings { command_timeout: CLEANUP_TIMEOUT, ..settings.clone() };
    for endpoint in &settings.endpoints {
        let name = quote(endpoint.as_bytes());
        terminal::print(format!("Defragmenting {name}\n").as_bytes())?;
        let endpoint = std::slice::from_ref(endpoint);
        run_request(&settings, endpoint, RequestKind::Maintenance, async |connection| {
            Ok(connection.maintenance().defragment(DefragmentRequest {}).await?)
        })
        .await?;
        terminal::print(format!("Defragmented {name}\n").as_bytes())?;
    }

    Ok(())
}

/// The metric for a process's resident memory.
const MEMORY_METRIC: &str = "process_resident_memory_bytes";

/// Reads the resident memory of the first endpoint's process from its metrics, in bytes. `when` is
/// "before" or "after" the puts, and is used only in the failure message.
async fn resident_memory(settings: &Settings, when: &str) -> Result<f64, Failure> {
    let endpoint = settings.endpoints.first().map_or("", String::as_str);
    let page = fetch_page(settings, endpoint, "/metrics").await;
    let value = page.as_deref().map(|page| {
        let line = page.lines().find_map(|line| line.strip_prefix(MEMORY_METRIC));
        line.and_then(|value| value.trim().parse::<f64>().ok())
    });

    match value {
        Ok(Some(bytes)) if bytes > 0.0 => return Ok(bytes),
        Ok(_) => terminal::print(format!("could not find: {MEMORY_METRIC}\n").as_bytes())?,
        Err(error) => terminal::print(format!("fetch error: {error}\n").as_bytes())?,
    }

    let line = format!("FAIL: Could not read {MEMORY_METRIC} {when} the put operations.\n");
    terminal::print(line.as_bytes())?;
    Err(Failure::reported())
}

/// Clients that write keys concurrently.
struct Writers {
    prefix: String,
    key_bytes: usize,
    value: Bytes,
    idle: Vec<Servers>,
    busy: JoinSet<WriteSample>,
    /// The number of keys for which a request was sent.
    sent: u64,
    start: Instant,
    statistics: Statistics,
}

/// A completed request.
struct WriteSample {
    client: Servers,
    took: Duration,
    outcome: Result<(), Failure>,
}

/// How far [`Writers::write_for`] may fall behind its schedule. Requests that are overdue by more
/// than this are skipped.
const MAX_DELAY: Duration = Duration::from_millis(100);

impl Writers {
    /// Opens the connections.
    async fn connect(
        settings: &Settings,
        prefix: &str,
        clients: usize,
        key_bytes: usize,
        value_bytes: usize,
    ) -> Result<Writers, Failure> {
        let deadline = Instant::now() + settings.command_timeout;
        let mut connecting = JoinSet::new();
        for _ in 0..clients {
            let client = Servers::new(settings, &settings.endpoints)?;
            connecting.spawn_local(async move { client.connect(deadline).await.map(|_| client) });
        }

        let idle: Result<Vec<Servers>, Failure> = connecting.join_all().await.into_iter().collect();
        Ok(Writers {
            prefix: prefix.to_owned(),
            key_bytes,
            value: vec![0; value_bytes].into(),
            idle: idle?,
            busy: JoinSet::new(),
            sent: 0,
            start: Instant::now(),
            statistics: Statistics::default(),
        })
    }

    /// Writes keys for `time`, at a rate of up to `per_second`.
    async fn write_for(&mut self, time: Duration, per_second: u32) {
        let mut progress = ProgressBar::new();
        let end = Instant::now() + time;
        let mut due = Instant::now();
        while due < end {
            sleep_until(due).await;
            self.write_one().await;
            let now = Instant::now();
            due = (due + Duration::from_secs(1) / per_second).max(now - MAX_DELAY);
            let remaining = end.saturating_duration_since(now);
            progress.show(1.0 - remaining.as_secs_f64() / time.as_secs_f64());
        }
    }

    /// Writes a number of keys as fast as possible.
    async fn write(&mut self, keys: u64) {
        let mut progress = ProgressBar::new();
        while self.sent < keys {
            self.write_one().await;
            progress.show(self.sent as f64 / keys as f64);
        }
    }

    /// Sends one request, as soon as a client is idle.
    async fn write_one(&mut self) {
        while let Some(Ok(written)) = self.busy.try_join_next() {
            self.complete(written);
        }
        if self.idle.is_empty()
            && let Some(Ok(written)) = self.busy.join_next().await
        {
            self.complete(written);
        }

        let Some(mut client) = self.idle.pop() else { return };
        let request =
            PutRequest { key: self.key().into(), value: self.value.clone(), ..Default::default() };
        self.sent += 1;

        self.busy.spawn_local(async move {
            let start = Instant::now();
            let put = client.request(RequestKind::Write, async |connection| {
                connection.kv().put(request.clone()).await?;
                Ok(())
            });
            let outcome = put.await;
            WriteSample { client, took: start.elapsed(), outcome }
        });
    }

    /// Generates the next key from the number of keys sent. Multiplying that number by an odd
    /// constant scatters the keys over the range, and never gives the same key twice.
    fn key(&self) -> Vec<u8> {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut key = self.prefix.clone().into_bytes();
        key.extend_from_slice(&self.sent.wrapping_mul(ODD).to_be_bytes());
        key.resize(self.prefix.len() + self.key_bytes, 0);
        key
    }

    /// Records a completed request, and marks its client idle.
    fn complete(&mut self, written: WriteSample) {
        self.statistics.add(written.took, written.outcome);
        self.idle.push(written.client);
    }

    /// Waits for the requests in flight.
    async fn finish(mut self) -> Statistics {
        while let Some(written) = self.busy.join_next().await {
            if let Ok(written) = written {
                self.complete(written);
            }
        }
        Statistics { total: self.start.elapsed(), ..self.statistics }
    }
}

/// Request latencies and errors.
#[derive(Default)]
struct Statistics {
    /// The duration of the whole run.
    total: Duration,
    /// The number of successful requests.
    count: u64,
    /// The sum of their durations, in seconds.
    sum: f64,
    /// The sum of the squares of their durations.
    squares: f64,
    /// The longest duration, in seconds.
    slowest: f64,
    /// The number of requests with each error.
    errors: BTreeMap<String, u64>,
}

impl Statistics {
    fn add(&mut self, took: Duration, outcome: Result<(), Failure>) {
        match outcome {
            Ok(()) => {
                let seconds = took.as_secs_f64();
                self.count += 1;
                self.sum += seconds;
                self.squares += seconds * seconds;
                self.slowest = self.slowest.max(seconds);
            }
            Err(failure) => {
                *self.errors.entry(failure.message().to_owned()).or_default() += 1;
            }
        }
    }

    /// The standard deviation of the durations, in seconds.
    fn deviation(&self) -> f64 {
        let count = self.count.max(1) as f64;
        let average = self.sum / count;
        (self.squares / count - average * average).max(0.0).sqrt()
    }

    fn describe_errors(&self) -> String {
        let mut text = "FAIL: too many errors\n".to_owned();
        for (error, count) in &self.errors {
            text += &format!("FAIL: ERROR({error}) -> {count}\n");
        }
        text
    }

    /// Compares the results of `perf` with the target rate of `wanted` keys per second. Returns the
    /// report, and whether the check passed.
    fn judge(&self, wanted: u64) -> (String, bool) {
        let mut text = String::new();
        let mut passed = self.errors.is_empty();
        if !passed {
            text += &self.describe_errors();
        }

        let mut judge = |is_good: bool, good: String, bad: String| {
            passed &= is_good;
            text += &if is_good { format!("PASS: {good}\n") } else { format!("{bad}\n") };
        };

        let rate = self.count as f64 / self.total.as_secs_f64().max(f64::MIN_POSITIVE);
        // etcdctl rounds in the same way.
        let rounded = rate as u64 + 1;
        judge(
            rate / wanted as f64 > 0.9,
            format!("Throughput is {rounded} writes/s"),
            format!("FAIL: Throughput too low: {rounded} writes/s"),
        );

        let slowest = self.slowest;
        judge(
            slowest <= 0.5,
            format!("Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        );

        let deviation = self.deviation();
        judge(
            deviation <= 0.1,
            format!("Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        );

        text += if passed { "PASS\n" } else { "FAIL\n" };
        (text, passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statistics(milliseconds: &[u64]) -> Statistics {
        let mut statistics = Statistics { total: Duration::from_secs(1), ..Statistics::default() };
        for time in milliseconds {
            statistics.add(Duration::from_millis(*time), Ok(()));
        }
        statistics
    }

    #[test]
    fn a_fast_cluster_passes() {
        let (text, passed) = statistics(&[10, 10, 30, 30]).judge(4);
        assert!(passed);
        assert_eq!(
            text,
            "PASS: Throughput is 5 writes/s\nPASS: Slowest request took 0.030000s\n\
             PASS: Stddev is 0.010000s\nPASS\n"
        );
    }

    #[test]
    fn each_reason_to_fail_is_named() {
        let mut slow = statistics(&[10, 610]);
        slow.add(Duration::ZERO, Err(Failure::new(ExitKind::Error, "no")));
        slow.add(Duration::ZERO, Err(Failure::new(ExitKind::Error, "no")));
        let (text, passed) = slow.judge(150);
        assert!(!passed);
        assert_eq!(
            text,
            "FAIL: too many errors\nFAIL: ERROR(no) -> 2\n\
             FAIL: Throughput too low: 3 writes/s\n\
             Slowest request took too long: 0.610000s\nStddev too high: 0.300000s\nFAIL\n"
        );
        assert!(!Statistics::default().judge(150).1, "nothing was written");
    }

    #[test]
    fn loads_have_two_names() {
        assert_eq!(find(&PERF, "xLarge").map(|load| load.clients).ok(), Some(1_000));
        assert_eq!(find(&PERF, "m").map(|load| load.keys).ok(), Some(1_000));
        assert_eq!(
            find(&PERF, "xl ").err().map(|failure| failure.exit),
            Some(ExitKind::BadFeature)
        );
    }
}
