//! One row on one server.
//!
//! ```text
//!   load    ├ warm-up ┼────────── the faults ──────────┼─ recovery ─┤ the clients verify their data
//!                           kill ┘  probes ┘           └ members that are down start again
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{env, fs};

use balsa_testkit::client::{Connection, http_get};
use balsa_testkit::process::{CALL_TIMEOUT, Process, Spec};
use balsa_testkit::wait;
use tokio::time::{Instant, sleep, sleep_until};

use crate::host::{Host, endpoint};
use crate::machine::CpuTime;
use crate::operator::Operator;
use crate::outcome::{LoadReport, Outcome};
use crate::router::Router;
use crate::rows::{Fault, LEADER, Row};
use crate::{Result, checks, shell};

const WARM_UP: Duration = Duration::from_secs(3);
/// For how long the load goes on after the faults.
pub(crate) const RECOVERY: Duration = Duration::from_secs(12);
/// The probes begin this long after the faults, so that their result is known within 15 s.
const PROBE_AFTER: Duration = Duration::from_secs(12);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The clients give up their verification sooner.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a row. This process must have its own mount and network namespaces.
pub(crate) async fn run(
    row: &Row,
    server: &Path,
    kvctl: &Path,
    kubebench: &Path,
    logs: &Path,
) -> Result<Outcome> {
    shell(&format!("mount -t tmpfs tmpfs '{}'", env::temp_dir().display()))?;
    let mut cluster = Cluster::start(row, server, logs).await?;
    let mut load = start_load(row, kubebench, logs)?;
    let last_sample = Instant::now() + WARM_UP + row.duration + RECOVERY - Duration::from_secs(1);
    let samples = tokio::spawn(checks::sample(kvctl.to_owned(), row.members, last_sample));
    sleep(WARM_UP).await;

    let members = row.members;
    let first_term = leading_term(members).await.ok_or("there is no leader before the faults")?;
    let start_ms = now_ms();
    let start = Instant::now();
    let cpu_at_start = CpuTime::now()?;
    cluster.set_faults(true)?;
    let probes = tokio::spawn(probe_at(start + PROBE_AFTER, members));
    let term_near_end = start + row.duration - PROBE_TIMEOUT;
    let late_term = tokio::spawn(async move {
        sleep_until(term_near_end).await;
        leading_term(members).await
    });

    let exits = cluster.supervise(start).await?;
    let busy_percent = CpuTime::now()?.busy_percent_since(cpu_at_start);
    cluster.end_faults()?;
    if let Some(operator) = &cluster.operator {
        operator.repair(&cluster.hosts).await;
    }

    let faults = start_ms..now_ms();

    sleep(RECOVERY).await;
    let status = load.wait(VERIFY_TIMEOUT)?;
    let output = fs::read_to_string(&load.spec().log)?;
    let report: LoadReport = serde_json::from_str(output.lines().last().unwrap_or_default())
        .map_err(|_| format!("the clients have failed ({status}): {output}"))?;

    let checks = checks::compare(row, faults, &samples.await?, &report.calls);
    let mut outcome = Outcome { checks, ..Outcome::new(row, start_ms, report) };
    (outcome.unready, outcome.degraded) = probes.await?;
    outcome.has_new_leader = late_term.await? > Some(first_term);
    outcome.busy_percent = busy_percent;
    outcome.problems.extend(exits);
    match leading_term(members).await {
        Some(term) => outcome.elections = term - first_term,
        None => outcome.problems.push("there is no leader in the end".to_owned()),
    }
    Ok(outcome)
}

/// The milliseconds since 1970, in which the clients report their calls.
pub(crate) fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

struct Cluster<'a> {
    row: &'a Row,
    router: Arc<Router>,
    hosts: Vec<Host>,
    operator: Option<Operator>,
}

impl<'a> Cluster<'a> {
    /// Starts the members, and makes [`LEADER`] the leader.
    async fn start(row: &'a Row, server: &Path, logs: &Path) -> Result<Cluster<'a>> {
        let router = Router::start(row.members)?;
        let hosts = (0..row.members).map(|member| Host::new(member, row, server, logs));
        let mut hosts = hosts.collect::<Result<Vec<_>>>()?;
        let operator =
            row.operation.map(|operation| Operator::new(operation, server)).transpose()?;
        hosts.iter_mut().try_for_each(Host::start)?;

        for (member, host) in hosts.iter_mut().enumerate() {
            wait::until("a ready member", async || match host.process.check() {
                Ok(()) => is_ready(member).await.then_some(Ok(())),
                Err(exit) => Some(Err(exit)),
            })
            .await?;
        }
        wait::until("the first leader", async || {
            let status = Connection::new(&endpoint(LEADER)).status(CALL_TIMEOUT).await.ok()?;
            let id = status.header?.member_id;
            for member in (0..row.members).filter(|_| status.leader != id) {
                // Only the leader accepts this.
                let _ = Connection::new(&endpoint(member)).move_leader(id, CALL_TIMEOUT).await;
            }
            (status.leader == id).then_some(())
        })
        .await;
        Ok(Cluster { row, router, hosts, operator })
    }

    fn set_faults(&self, are_active: bool) -> Result<()> {
        for &(fault, target) in &self.row.faults {
            let hosts =
                target.members(self.row.members).into_iter().map(|member| &self.hosts[member]);
            match fault {
                Fault::Disk(fault) => {
                    hosts.for_each(|host| host.set_disk_fault(are_active.then_some(fault)))
                }
                Fault::Link(fault) => self.router.set_fault(are_active.then_some((fault, target))),
                Fault::Cpu(percent) => {
                    let mut quotas = hosts.flat_map(|host| &host.quota);
                    quotas.try_for_each(|quota| quota.set(are_active.then_some(percent)))?;
                }
            }
        }
        Ok(())
    }

    /// Performs the row's operation or kill, and waits until the faults should end. Returns the
    /// exits of members that nothing excuses.
    async fn supervise(&mut self, start: Instant) -> Result<Vec<String>> {
        let end = start + self.row.duration;
        if let Some(operator) = &mut self.operator {
            operator.perform(&mut self.hosts).await?;
            if Instant::now() > end {
                return Err("the operation has taken longer than the row allows".into());
            }
        }
        if let Some(kill) = self.row.kill {
            sleep_until(start + self.row.kill_time()).await;
            let host = &mut self.hosts[kill.member];
            shell(&format!("kill -KILL {}", host.process.pid().expect("process is running")))?;
            // It cannot end while its disk hangs.
            while Instant::now() < end && host.process.check().is_ok() {
                sleep(wait::POLL_INTERVAL).await;
            }
            if host.process.is_started() {
                host.set_disk_fault(None);
                host.process.kill()?;
            }
            if kill.restarts {
                host.start()?;
            }
        }
        sleep_until(end).await;

        let excused = self.row.with_write_errors();
        let others =
            self.hosts.iter_mut().enumerate().filter(|(member, _)| !excused.contains(member));
        Ok(others.filter_map(|(_, host)| Some(host.process.check().err()?.to_string())).collect())
    }

    /// Ends the faults, which must have taken effect, and starts the members that are down.
    fn end_faults(&mut self) -> Result<()> {
        self.set_faults(false)?;
        for (fault, target) in &self.row.faults {
            let mut hosts =
                target.members(self.row.members).into_iter().map(|member| &self.hosts[member]);
            let has_taken_effect = match fault {
                Fault::Disk(_) => hosts.any(Host::has_disk_fault_taken_effect),
                Fault::Link(_) => self.router.has_taken_effect(),
                Fault::Cpu(_) => {
                    hosts.flat_map(|host| &host.quota).any(|quota| quota.has_taken_effect())
                }
            };
            if !has_taken_effect {
                return Err(format!("{fault:?} did not take effect").into());
            }
        }

        for member in self.row.with_write_errors() {
            self.hosts[member].reboot()?;
        }
        self.hosts.iter_mut().try_for_each(Host::start)
    }
}

/// Starts the clients, and waits until they send calls.
fn start_load(row: &Row, kubebench: &Path, logs: &Path) -> Result<Process> {
    let endpoints: Vec<String> = (0..row.members).map(endpoint).collect();
    let flags = format!(
        "--operation=paced-calls --json --endpoints={} --rate={} --pod-bytes={} --duration={}s",
        endpoints.join(","),
        row.puts_per_second,
        row.value_bytes,
        (WARM_UP + row.duration + RECOVERY).as_secs()
    );
    let mut load = Process::new(Spec {
        name: "kubebench".to_owned(),
        program: kubebench.to_owned(),
        args: flags.split(' ').map(Into::into).collect(),
        env: Vec::new(),
        log: logs.join("calls.log"),
    });
    load.start()?;
    wait::until_blocking("the clients", || !load.log_end().is_empty());
    Ok(load)
}

/// The highest term in which a member knows a leader.
async fn leading_term(members: usize) -> Option<u64> {
    let terms = ask_all(members, async |member| {
        let status = Connection::new(&endpoint(member)).status(PROBE_TIMEOUT).await.ok()?;
        (status.leader != 0).then_some(status.raft_term)
    });
    terms.await.pop_last()
}

/// The members that are not ready at this time, and those whose metrics call them degraded.
async fn probe_at(time: Instant, members: usize) -> (BTreeSet<usize>, BTreeSet<usize>) {
    sleep_until(time).await;
    let unready = ask_all(members, async |member| (!is_ready(member).await).then_some(member));
    let degraded = ask_all(members, async |member| {
        let metrics = http_get(&endpoint(member), "/metrics", PROBE_TIMEOUT).await.ok()?;
        let is_set = |line: &str| line.starts_with("balsa_member_degraded") && line.ends_with(" 1");
        metrics.lines().any(is_set).then_some(member)
    });
    tokio::join!(unready, degraded)
}

pub(crate) async fn is_ready(member: usize) -> bool {
    http_get(&endpoint(member), "/readyz", PROBE_TIMEOUT).await.is_ok()
}

/// Asks all members at once.
async fn ask_all<T, F>(members: usize, ask: impl Fn(usize) -> F) -> BTreeSet<T>
where
    T: Ord + Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    let tasks: tokio::task::JoinSet<_> = (0..members).map(ask).collect();
    tasks.join_all().await.into_iter().flatten().collect()
}
