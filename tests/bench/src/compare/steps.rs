//! What each load does: a sequence of steps on a fresh cluster, each of which adds its figures to
//! a [`Sample`].
//!
//! The steps of a load share the cluster, so their order matters. Reads come before the writes
//! whose background work would disturb them. All sizes in this file are for a scale of 1.

use std::ffi::OsString;
use std::hint::black_box;
use std::net::TcpStream;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use balsa_testkit::process::{Cluster, Options, Process, Spec, cpu_time, joining, memory};

use super::generators::{BenchmarkReport, KubernetesReport, Run, Target, total_cpu};
use super::loads::{
    ADDED_ROW, COMPACTING_ROW, Group, HASH_ROW, LEADER_PUT_ROW, Load, PACED_ROW, RANGES_ROW,
    RESTORE_ROW, VOTERS_ROW,
};
use super::results::{BALSA, BASELINE, Metric, Sample};
use super::{CompareError, Comparison, proc_kib};

/// The timeout for starting a cluster and for finding its leader.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The storage quota, which no load reaches at any scale.
const QUOTA_BYTES: u64 = 200 << 30;

/// The writes per second of the loads with a fixed rate, which must not saturate two cores.
pub(super) const FIXED_RATE: u64 = 300;
/// The time between two compactions by Kubernetes.
const COMPACTION_INTERVAL_SECONDS: u64 = 300;
/// The duration of a Kubernetes load.
const KUBERNETES_SECONDS: u64 = 30;
/// The duration of the load `12min`. It includes the first compaction that removes anything, which
/// is the second one, and the work that follows it.
const SUSTAINED_SECONDS: u64 = 720;
/// The unmeasured writes before a load at maximum rate. etcd keeps its last 5,000 log entries in
/// memory, and those of the fill are three times as large as those of the load.
const WARM_UP_WRITES: u64 = 15_000;

/// A load with a fixed rate has saturated the machine if its cores were busy for more than this
/// share of the time. Requests then mostly wait for a core.
pub(super) const MAX_MACHINE_BUSY: f64 = 0.85;

/// The least number of keys or requests at any scale. Each writer of `kubebench` needs a pod.
const MIN_COUNT: u64 = 100;

/// The number of concurrent clients that send small requests.
const SMALL_CLIENTS: usize = 200;
/// The number of keys that small requests write.
const SMALL_KEYS: u64 = 10_000;
/// The key size of small requests.
const SMALL_KEY_BYTES: usize = 8;
/// The value size of small requests.
const SMALL_VALUE_BYTES: usize = 256;

/// The number of voters in the loads with read replicas.
const VOTERS: usize = 3;
/// The number of clients that watch everything. Three voters or four replicas get equal shares.
const READERS: usize = 24;
/// How often one of them lists 500 pods.
const LIST_INTERVAL_MS: u64 = 200;
/// The writes per second that they watch. Seven members and the readers must fit on two cores.
const READERS_RATE: u64 = 50;
/// The number of read replicas, or of etcd's learners, whose cost to the leader is measured.
const FAN_OUT: usize = 8;

/// The resolution of CPU times. At a small scale, the bare server may need less.
pub(super) const CPU_TICK: Duration = Duration::from_millis(10);

/// How often the members' memory is sampled. `kubebench` does so equally often.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A member has finished its background work once it uses less than `QUIET_CPU` in this time. That
/// work may pause, or start with a delay.
const QUIET_TIME: Duration = Duration::from_secs(3);
const QUIET_CPU: Duration = Duration::from_millis(100);
/// How often it is observed at most.
const MAX_SETTLE_ATTEMPTS: u32 = 200;

/// Runs a load on the server at index `side`. The cluster is then killed and deleted.
pub(crate) async fn run(
    comparison: &Comparison,
    side: usize,
    load: Load,
) -> Result<Sample, CompareError> {
    let mut runner = Runner::start(comparison, side, load).await?;

    let outcome = match load {
        Load::Pods8Kb => runner.maximum_rate(8, 96),
        Load::FixedRate => runner.fixed_rate(),
        Load::Sustained => runner.sustained(),
        // More writers do not raise etcd's rate on two cores. They only make its requests time out.
        Load::Pods100Kb => runner.maximum_rate(100, 24),
        Load::Small => runner.small_requests().await,
        Load::Idle => runner.idle(),
        Load::Mixed => runner.mixed(),
        Load::Gigabyte => runner.gigabyte(),
        Load::ManyKeys => runner.many_keys(),
        Load::Large => runner.large_store(),
        Load::Huge => runner.huge_store().await,
        Load::Aged => runner.aged().await,
        Load::Readers => runner.readers().await,
        Load::FanOut => runner.fan_out().await,
        Load::ToolsSmall => runner.tools_on_small_store(),
        Load::ToolsKeys => runner.tools_on_large_store("100,000 keys", 100_000, 100),
        Load::ToolsValues => runner.tools_on_large_store("50 MB", 3125, 16_000),
    };

    // The log of a member that crashed explains more than the error of its client.
    runner.check_members()?;
    outcome.map(|()| runner.sample)
}

/// A running cluster, and the figures of the steps so far.
pub(super) struct Runner<'a> {
    pub comparison: &'a Comparison,
    pub side: usize,
    pub cluster: Cluster,
    pub target: Target,
    pub sample: Sample,
}

impl<'a> Runner<'a> {
    pub(super) async fn start(
        comparison: &'a Comparison,
        side: usize,
        load: Load,
    ) -> Result<Self, CompareError> {
        let mut args = vec![format!("--quota-backend-bytes={QUOTA_BYTES}")];
        if load == Load::FanOut && side == BASELINE {
            args.push(format!("--max-learners={FAN_OUT}"));
        }

        let mut cluster = Cluster::new(&Options {
            program: comparison.program(load.group(), side).to_owned(),
            nodes: load.members(),
            directory: comparison.directory.clone(),
            args,
            env: vec![],
        })?;
        cluster.spawn()?;
        cluster.ready(START_TIMEOUT).await?;

        let target = Target {
            endpoints: leader_first(&mut cluster).await?,
            pids: cluster.pids(),
            clients: comparison.clients.clone(),
            directory: cluster.directory().to_owned(),
        };
        Ok(Self { comparison, side, cluster, target, sample: Sample::default() })
    }

    /// The load of Kubernetes in a closed loop. It ends before the first compaction is due.
    fn maximum_rate(&mut self, pod_kb: u64, writers: u32) -> Result<(), CompareError> {
        let name = format!("{pod_kb} KB pods, maximum rate");
        self.closed_loop(&name, pod_kb, KUBERNETES_SECONDS, &format!("--writers={writers}"))
    }

    /// The same with 8 KB pods, for long enough to include Kubernetes' compactions.
    fn sustained(&mut self) -> Result<(), CompareError> {
        let interval_ms = self.seconds(COMPACTION_INTERVAL_SECONDS).as_millis();
        let flags = format!("--writers=96 --compact-interval={interval_ms}ms");
        self.closed_loop("8 KB pods, 12 minutes", 8, SUSTAINED_SECONDS, &flags)
    }

    fn closed_loop(
        &mut self,
        name: &str,
        pod_kb: u64,
        seconds: u64,
        flags: &str,
    ) -> Result<(), CompareError> {
        let flags = format!("{flags} --warm-up={}", self.count(WARM_UP_WRITES));
        let report = self.kubernetes(pod_kb, seconds, &flags)?;
        self.sample.add(name, &[(Metric::Rate, report.writes_per_second)], &[]);
        self.add_kubernetes(name, &report);
        Ok(())
    }

    /// The load of Kubernetes at a fixed rate, on a store with the history of five minutes of that
    /// load. That history is then compacted while the load continues.
    fn fixed_rate(&mut self) -> Result<(), CompareError> {
        let history = self.count(FIXED_RATE * COMPACTION_INTERVAL_SECONDS);
        let flags = format!("--rate={FIXED_RATE} --history={history}");
        let report = self.kubernetes(8, KUBERNETES_SECONDS, &flags)?;
        self.add_kubernetes(PACED_ROW, &report);

        let before = report.before_compaction.expect("--history reports on a compaction");
        let during = report.during_compaction.expect("--history reports on a compaction");
        for (name, phase) in
            [("8 KB pods, before a compaction", &before), (COMPACTING_ROW, &during)]
        {
            let figures =
                [(Metric::P99, phase.write.p99_ms), (Metric::WatchLag, phase.watch_lag.p99_ms)];
            self.sample.add(name, &figures, &[]);
        }

        // A server that spreads its compaction over a longer time must not pay for more writes.
        let added_us = (during.cpu_us_per_write - before.cpu_us_per_write) * during.write.count;
        let figures = [(Metric::CpuTime, added_us.max(0.0) / 1e6)];
        self.sample.add("compaction of 5 minutes", &figures, &[]);

        // If it takes the compaction to saturate the machine, that is a result.
        if report.machine_busy.max(before.machine_busy) > MAX_MACHINE_BUSY {
            self.sample
                .mark_saturated(|_, metric| metric.is_latency() || metric == Metric::CpuTime);
        }
        Ok(())
    }

    fn kubernetes(
        &self,
        pod_kb: u64,
        seconds: u64,
        flags: &str,
    ) -> Result<KubernetesReport, CompareError> {
        // Pods of every size add up to 160 MB.
        self.target.kubernetes(&format!(
            "--pods={} --pod-bytes={} --duration={}ms {flags}",
            self.count(160_000 / pod_kb),
            pod_kb * 1024,
            self.seconds(seconds).as_millis(),
        ))
    }

    fn add_kubernetes(&mut self, name: &str, report: &KubernetesReport) {
        let figures = [
            (Metric::CpuPerRequest, report.cpu_us_per_write),
            (Metric::P50, report.write.p50_ms),
            (Metric::P99, report.write.p99_ms),
            (Metric::WatchLag, report.watch_lag.p99_ms),
            (Metric::CancelledWatchers, f64::from(report.cancelled_watchers)),
            (Metric::PeakMemory, report.peak_memory_mb),
        ];
        self.sample.add(name, &figures, &report.problems);
    }

    /// Gets and puts with the clients at different members. All gets read one key.
    async fn small_requests(&mut self) -> Result<(), CompareError> {
        let put = format!(
            "put --key-size={SMALL_KEY_BYTES} --val-size={SMALL_VALUE_BYTES} \
             --key-space-size={SMALL_KEYS}"
        );

        // This writes each key once and warms up the nodes. It is not measured.
        let fill = format!(
            "--conns=20 --clients={SMALL_CLIENTS} {put} --sequential-keys --total={SMALL_KEYS}"
        );
        self.target.benchmark(&fill)?;
        let key = "0".repeat(SMALL_KEY_BYTES);
        let value = "v".repeat(SMALL_VALUE_BYTES);
        let args = vec![self.target.endpoints_flag(), "put".into(), (&key).into(), value.into()];
        self.target.command(&self.target.clients.join("etcdctl"), args)?;

        // Each run of puts must be long enough for Balsa to flush its state and take a snapshot.
        let requests = [
            ("serializable get", format!("range {key} --consistency=s"), self.count(100_000)),
            ("linearizable get", format!("range {key} --consistency=l"), self.count(100_000)),
            ("put", put, self.count(100_000)),
        ];
        let placements = [("the leader", 0..1), ("one follower", 1..2), ("all members", 0..3)];

        for (request, args, total) in requests {
            let args = format!("--conns=20 --clients={SMALL_CLIENTS} {args} --total={total}");
            let bare = self.run_on_bare_server(&args).await?;
            self.sample.add(&format!("{request}, at the bare server"), &[], &bare.report.problems);

            for (placement, members) in placements.clone() {
                self.target.endpoints = leader_first(&mut self.cluster).await?[members].to_vec();
                let (run, peak_bytes) =
                    with_peak_memory(&self.target.pids, || self.target.benchmark(&args));
                let run = run?;

                let name = format!("{request}, at {placement}");
                let figures = [
                    (Metric::Rate, run.report.requests_per_second),
                    (Metric::CpuPerRequest, run.cpu.as_secs_f64() * 1e6 / total as f64),
                    (Metric::CpuOverBareServer, run.cpu.div_duration_f64(bare.cpu.max(CPU_TICK))),
                    (Metric::P99, run.report.p99_ms),
                ];
                self.sample.add(&name, &figures, &run.report.problems);
                if name == LEADER_PUT_ROW {
                    self.sample.add(&name, &[(Metric::PeakMemory, peak_bytes as f64 / 1e6)], &[]);
                }
            }
        }

        Ok(())
    }

    /// Runs etcd's `benchmark` against a new bare server.
    async fn run_on_bare_server(
        &mut self,
        args: &str,
    ) -> Result<Run<BenchmarkReport>, CompareError> {
        let address = balsa_testkit::ports::address();
        let mut server = Process::new(Spec {
            name: "the bare server".to_owned(),
            program: self.comparison.bare_server.clone(),
            args: vec![address.to_string().into()],
            env: vec![],
            log: self.target.directory.join("bare-server.log"),
        });
        server.start()?;

        let listens = async |_: &Cluster| Ok(TcpStream::connect(address).ok());
        let started = self.cluster.until("the bare server", START_TIMEOUT, listens).await;
        server.check()?;
        started?;

        let target = Target {
            endpoints: vec![address.to_string()],
            pids: server.pid().into_iter().collect(),
            clients: self.target.clients.clone(),
            directory: self.target.directory.clone(),
        };
        target.benchmark(args)
    }

    /// A cluster without requests, after two seconds in which it finishes starting.
    fn idle(&mut self) -> Result<(), CompareError> {
        thread::sleep(self.seconds(2));

        let start = Instant::now();
        let cpu = self.cpu_during(self.seconds(15))?;
        let cpu_ms_per_second = cpu.as_secs_f64() * 1000.0 / start.elapsed().as_secs_f64();

        // `memory` panics for a process that has exited.
        self.check_members()?;
        let bytes = self.target.pids.iter().map(|pid| memory(*pid)).max().unwrap_or_default();

        let figures =
            [(Metric::IdleCpu, cpu_ms_per_second), (Metric::ResidentMemory, bytes as f64 / 1e6)];
        self.sample.add("idle", &figures, &[]);
        Ok(())
    }

    /// The other loads of etcd's `benchmark`. The last flag of each gets the number of requests.
    fn mixed(&mut self) -> Result<(), CompareError> {
        let steps = [
            (
                "optimistic transactions",
                "--conns=10 --clients=100 stm --keys=10000 --keys-per-txn=4 --isolation=ss --total",
                8000,
            ),
            (
                "contended lock",
                "--conns=10 --clients=20 stm --keys=10 --stm-locker=lock-client --total",
                500,
            ),
            (
                "transactions of 100 puts",
                "--conns=10 --clients=100 txn-put --txn-ops=100 --key-space-size=100000 \
                 --val-size=256 --total",
                1500,
            ),
            ("lease renewals", "--conns=10 --clients=100 lease-keepalive --total", 20_000),
            (
                "1,000 watchers of one key",
                "--conns=10 --clients=10 watch --streams=50 --watch-per-stream=20 \
                 --watched-key-total=1 --put-total",
                400,
            ),
        ];

        for (name, args, total) in steps {
            self.time_benchmark(name, &format!("{args}={}", self.count(total)))?;
        }

        // Concurrent puts of this size overload etcd on two cores, until requests time out.
        self.target.endpoints.truncate(1);
        let puts =
            format!("put --val-size=1000000 --key-space-size=50 --total={}", self.count(200));
        self.time_benchmark("puts of 1 MB, one at a time at the leader", &puts)
    }

    /// The operations that read a whole store, on 60,000 pods of 16 KB.
    fn gigabyte(&mut self) -> Result<(), CompareError> {
        let pods = format!("--pods={} --pod-bytes=16000 --writers=32", self.count(60_000));
        let small_pages = format!("{pods} --page-size=500");
        let large_pages = format!("{pods} --page-size=10000");

        self.time_operation("1 GB, fill", "fill", &pods)?;
        self.target.warm_up("list", &small_pages)?;
        self.time_operation("1 GB, list in pages of 500", "list", &small_pages)?;
        self.target.warm_up("list", &large_pages)?;
        self.time_operation("1 GB, list in pages of 10,000", "list", &large_pages)?;
        with_busy_cores(|| {
            self.time_operation("1 GB, list while all cores are busy", "list", &small_pages)
        })?;
        self.time_operation("1 GB, watch from the start", "replay", &pods)?;
        self.time_operation(HASH_ROW, "hash", "")?;

        self.back_up_and_restore()
    }

    fn back_up_and_restore(&mut self) -> Result<(), CompareError> {
        let backup = OsString::from(self.target.directory.join("backup.db"));
        let restored = OsString::from(self.target.directory.join("restored"));

        let etcdctl = self.comparison.clients.join("etcdctl");
        let args =
            vec![self.target.endpoints_flag(), "snapshot".into(), "save".into(), backup.clone()];
        let run = self.target.command(&etcdctl, args)?;
        self.finish_step("1 GB, backup", run.elapsed.as_secs_f64(), run.cpu, &[])?;

        let mut program = self.comparison.program(Group::Everyday, self.side).to_owned();
        let mut args = vec!["restore".into(), backup, "--data-dir".into(), restored];
        if program == self.comparison.etcd {
            program = self.comparison.clients.join("etcdutl");
            args.insert(0, "snapshot".into());
        }

        // The member takes no part in a restore, so its CPU time says nothing.
        let run = self.target.command(&program, args)?;
        self.sample.add(RESTORE_ROW, &[(Metric::Time, run.elapsed.as_secs_f64())], &[]);
        Ok(())
    }

    /// The operations whose cost depends on the number of keys, with values of 100 bytes.
    fn many_keys(&mut self) -> Result<(), CompareError> {
        let keys = format!("--keys={} --writers=8", self.count(500_000));
        let ranges = format!(
            "--conns=10 --clients=50 range /kubebench/keys/00000100 /kubebench/keys/00000200 \
             --total={}",
            self.count(10_000)
        );

        self.time_operation("500,000 keys, fill", "put-keys", &keys)?;
        self.target.warm_up("get-keys", &keys)?;
        self.time_operation("500,000 keys, read at once", "get-keys", &keys)?;
        self.time_benchmark(RANGES_ROW, &ranges)?;
        self.time_operation("500,000 keys, delete", "delete-keys", &keys)?;
        self.measure_compaction("500,000 keys, compact")
    }

    /// The load of Kubernetes, first without readers, and then with watchers and lists.
    async fn readers(&mut self) -> Result<(), CompareError> {
        let mut members = self.cluster.endpoints();
        if self.side == BALSA {
            for _ in 0..4 {
                self.add_read_replica().await?;
            }
            members = self.cluster.endpoints().split_off(VOTERS);
        }
        let readers: Vec<String> = members.into_iter().cycle().take(READERS).collect();
        let readers = readers.join(",");

        let writes = self.with_readers("", 0).await?;
        self.add_cpu_by_role("no readers", &writes.process_cpu_us_per_write);
        self.sample.add("no readers", &[], &writes.problems);

        let lists = self.with_readers(&readers, 1).await?;
        self.add_cpu(VOTERS_ROW, lists.process_cpu_us_per_write[..VOTERS].iter().sum());
        self.add_cpu("watchers and lists, all members", lists.cpu_us_per_write);
        self.add_cpu_by_role("watchers and lists", &lists.process_cpu_us_per_write);
        let figures =
            [(Metric::P99, lists.write.p99_ms), (Metric::WatchLag, lists.watch_lag.p99_ms)];
        self.sample.add("watchers and lists", &figures, &lists.problems);

        // With fewer lists, the two sides would not have done the same work.
        let list_rate = lists.list_page.count / lists.write.count * lists.writes_per_second;
        let is_behind = list_rate < 0.9 * 1000.0 / LIST_INTERVAL_MS as f64;
        if is_behind || lists.machine_busy > MAX_MACHINE_BUSY {
            self.sample.mark_saturated(|_, _| true);
        }
        Ok(())
    }

    async fn with_readers(
        &mut self,
        readers: &str,
        list_pages: u32,
    ) -> Result<KubernetesReport, CompareError> {
        self.target_voters().await?;
        let report = self.target.kubernetes(&format!(
            "--pods={} --rate={READERS_RATE} --duration={}ms --readers={readers} \
             --list-pages={list_pages} --list-interval={LIST_INTERVAL_MS}ms",
            self.count(1000),
            self.seconds(15).as_millis(),
        ))?;
        self.check_leader().await?;
        Ok(report)
    }

    /// Small puts before and after read replicas have joined. etcd gets learners instead.
    async fn fan_out(&mut self) -> Result<(), CompareError> {
        let before = self.slow_puts().await?;
        self.add_cpu("no replicas, the leader", before[0]);

        for _ in 0..FAN_OUT {
            if self.side == BALSA {
                self.add_read_replica().await?;
            } else {
                self.add_learner().await?;
            }
        }
        // Lets the last one finish starting.
        thread::sleep(self.seconds(1));

        let after = self.slow_puts().await?;
        self.add_cpu_by_role("eight replicas", &after);
        self.add_cpu(ADDED_ROW, after[0] - before[0]);
        Ok(())
    }

    /// Puts that are too far apart to share a message. Returns each member's CPU µs per put.
    async fn slow_puts(&mut self) -> Result<Vec<f64>, CompareError> {
        self.target_voters().await?;
        self.target.endpoints.truncate(1);
        let total = self.count(500);
        let args = format!("put --rate=50 --val-size={SMALL_VALUE_BYTES} --total={total}");

        let before = self.target.pids.iter().map(|pid| cpu_time(*pid));
        let before = before.collect::<Result<Vec<_>, _>>()?;
        let run = self.target.benchmark(&args)?;
        let mut cpu_us = Vec::new();
        for (pid, before) in self.target.pids.iter().zip(before) {
            cpu_us.push(cpu_time(*pid)?.saturating_sub(before).as_secs_f64() * 1e6 / total as f64);
        }

        self.sample.add("50 puts/s", &[], &run.report.problems);
        self.check_leader().await?;
        Ok(cpu_us)
    }

    async fn add_read_replica(&mut self) -> Result<(), CompareError> {
        let node = joining::add_read_replica(&mut self.cluster);
        self.cluster.process(node).start()?;
        Ok(self.cluster.ready_node(node, START_TIMEOUT).await?)
    }

    async fn add_learner(&mut self) -> Result<(), CompareError> {
        let node = self.cluster.join(&self.cluster.running());
        let url = self.cluster.peer_url(node);
        // etcd rejects new members during its first seconds.
        let add = async |cluster: &Cluster| {
            cluster.connection(0).add_member(&url, true, START_TIMEOUT).await.map(Some)
        };
        self.cluster.until("a new learner", START_TIMEOUT, add).await?;

        self.cluster.process(node).start()?;
        let responds = async |cluster: &Cluster| cluster.status(node).await.map(Some);
        self.cluster.until("the learner's start", START_TIMEOUT, responds).await?;
        Ok(())
    }

    /// Points the clients at the voters, and orders the processes: leader, followers, replicas.
    async fn target_voters(&mut self) -> Result<(), CompareError> {
        let leader = self.cluster.leader(START_TIMEOUT).await?;
        self.target.endpoints = self.cluster.endpoints()[..VOTERS].to_vec();
        self.target.endpoints.swap(0, leader);
        self.target.pids = self.cluster.pids();
        self.target.pids.swap(0, leader);
        Ok(())
    }

    /// Reports a problem if the first process no longer leads, since the roles are then mixed up.
    async fn check_leader(&mut self) -> Result<(), CompareError> {
        let leader = self.cluster.leader(START_TIMEOUT).await?;
        if self.cluster.pids()[leader] != self.target.pids[0] {
            self.sample.add("CPU time by role", &[], &["the leader has changed".to_owned()]);
        }
        Ok(())
    }

    /// Adds the mean of each role. Both sides need the same rows, so a role without members gets 0.
    fn add_cpu_by_role(&mut self, name: &str, cpu_us: &[f64]) {
        let roles = [
            ("the leader", &cpu_us[..1]),
            ("a follower", &cpu_us[1..VOTERS]),
            ("a replica", &cpu_us[VOTERS..]),
        ];
        for (role, times) in roles {
            let mean =
                if times.is_empty() { 0.0 } else { times.iter().sum::<f64>() / times.len() as f64 };
            self.add_cpu(&format!("{name}, {role}"), mean);
        }
    }

    fn add_cpu(&mut self, name: &str, cpu_us: f64) {
        self.sample.add(name, &[(Metric::CpuPerRequest, cpu_us)], &[]);
    }

    pub(super) fn time_operation(
        &mut self,
        name: &str,
        operation: &str,
        flags: &str,
    ) -> Result<(), CompareError> {
        let run = self.target.operation(operation, flags)?;
        self.finish_step(name, run.report.seconds, run.cpu, &run.report.problems)
    }

    /// Compacts the whole history, and adds only the CPU time. The duration says little: etcd
    /// pauses between its batches, and Balsa responds before RocksDB has rewritten its files.
    pub(super) fn measure_compaction(&mut self, name: &str) -> Result<(), CompareError> {
        let run = self.target.operation("compact", "")?;
        let cpu = run.cpu + self.deferred_cpu(name)?;
        self.sample.add(name, &[(Metric::CpuTime, cpu.as_secs_f64())], &run.report.problems);
        Ok(())
    }

    fn time_benchmark(&mut self, name: &str, args: &str) -> Result<(), CompareError> {
        let run = self.target.benchmark(args)?;
        self.finish_step(name, run.elapsed.as_secs_f64(), run.cpu, &run.report.problems)
    }

    /// Starts the stopped member, and times it until it serves reads.
    pub(super) async fn time_start(&mut self, name: &str) -> Result<(), CompareError> {
        let start = Instant::now();
        self.cluster.spawn()?;
        self.cluster.ready(START_TIMEOUT).await?;
        let seconds = start.elapsed().as_secs_f64();

        self.target.pids = self.cluster.pids();
        self.finish_step(name, seconds, total_cpu(&self.target.pids)?, &[])
    }

    /// Waits for the background work that a step has left, and adds the step's times. Its CPU time
    /// includes that work.
    pub(super) fn finish_step(
        &mut self,
        name: &str,
        seconds: f64,
        cpu: Duration,
        problems: &[String],
    ) -> Result<(), CompareError> {
        let deferred = self.deferred_cpu(name)?;
        self.add_times(name, seconds, cpu + deferred, problems);
        Ok(())
    }

    /// Waits for the background work that a step has left, and returns its CPU time.
    fn deferred_cpu(&mut self, name: &str) -> Result<Duration, CompareError> {
        let before = total_cpu(&self.target.pids)?;
        self.settle(name)?;
        Ok(total_cpu(&self.target.pids)?.saturating_sub(before))
    }

    pub(super) fn add_times(
        &mut self,
        name: &str,
        seconds: f64,
        cpu: Duration,
        problems: &[String],
    ) {
        let figures = [(Metric::Time, seconds), (Metric::CpuTime, cpu.as_secs_f64())];
        self.sample.add(name, &figures, problems);
    }

    /// Waits until the background work of the previous step has ended, including the kernel's
    /// writeback. That work would slow down the next step.
    pub(super) fn settle(&mut self, name: &str) -> Result<(), CompareError> {
        for _ in 0..MAX_SETTLE_ATTEMPTS {
            if self.cpu_during(QUIET_TIME)? < QUIET_CPU * self.target.pids.len() as u32 {
                rustix::fs::sync();
                return Ok(());
            }
        }

        let seconds = (QUIET_TIME * MAX_SETTLE_ATTEMPTS).as_secs();
        let problem = format!("the member was still busy after {seconds} s of rest");
        self.sample.add(name, &[], &[problem]);
        Ok(())
    }

    /// Sleeps, and returns the CPU time that the members used meanwhile.
    fn cpu_during(&self, duration: Duration) -> Result<Duration, CompareError> {
        let before = total_cpu(&self.target.pids)?;
        thread::sleep(duration);
        Ok(total_cpu(&self.target.pids)?.saturating_sub(before))
    }

    fn check_members(&mut self) -> Result<(), CompareError> {
        for member in 0..self.cluster.size() {
            self.cluster.process(member).check()?;
        }
        Ok(())
    }

    /// A number of keys or requests, at the comparison's scale.
    pub(super) fn count(&self, count: u64) -> u64 {
        ((count as f64 * self.comparison.scale) as u64).max(MIN_COUNT)
    }

    /// A duration, at the comparison's scale.
    pub(super) fn seconds(&self, seconds: u64) -> Duration {
        Duration::from_secs(seconds).mul_f64(self.comparison.scale)
    }
}

/// The members' endpoints. With the leader first, the results do not depend on which member won the
/// election: `kubebench`, for example, sends its lists to the last endpoint.
async fn leader_first(cluster: &mut Cluster) -> Result<Vec<String>, CompareError> {
    let mut endpoints = cluster.endpoints();
    endpoints.swap(0, cluster.leader(START_TIMEOUT).await?);
    Ok(endpoints)
}

/// Does the work, and also returns the most anonymous memory that one of the processes had meanwhile,
/// in bytes.
fn with_peak_memory<T: Send>(pids: &[u32], work: impl FnOnce() -> T + Send) -> (T, u64) {
    thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut peak = 0;
        while !work.is_finished() {
            thread::sleep(MEMORY_POLL_INTERVAL);
            peak = pids.iter().filter_map(|pid| anonymous_bytes(*pid)).fold(peak, u64::max);
        }
        (work.join().unwrap_or_else(|panic| resume_unwind(panic)), peak)
    })
}

/// `None` if the process has exited.
fn anonymous_bytes(pid: u32) -> Option<u64> {
    Some(proc_kib(&format!("/proc/{pid}/status"), "RssAnon")? << 10)
}

/// Does the work while one thread per core spins at the normal priority, as other programs on a
/// busy machine would.
fn with_busy_cores<T>(work: impl FnOnce() -> T) -> T {
    /// Stops the threads on drop. Otherwise a panic would wait for them forever.
    struct StopGuard<'a>(&'a AtomicBool);

    impl Drop for StopGuard<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let is_done = AtomicBool::new(false);

    thread::scope(|scope| {
        let _guard = StopGuard(&is_done);
        for _ in 0..cores {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    // Not `spin_loop`, at which a hypervisor may deschedule the core.
                    black_box(());
                }
            });
        }
        work()
    })
}
