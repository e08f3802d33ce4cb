//! The steps of the group `tools`: `kvctl` against `etcdctl`, the JSON gateway, the embedded client,
//! and everything that reads or writes a backup.
//!
//! A step is a line of bash, with the functions of `tools.sh`. `ctl` is `kvctl` or `etcdctl`, and
//! `server` is `balsa` or `etcd`. Where etcd lacks a command, it runs what its users would run
//! instead, and the row's name says what that is.
//!
//! Some commands are left out. `check` and `console` run for a fixed time or until they are stopped.
//! `member promote`, `backup accept` and `rebuild`, and the commands of `standby` other than `follow`
//! and `status` belong to procedures that cannot be repeated quickly.
//!
//! A step is repeated for a fixed time, so it must be repeatable. Its output is discarded: the tests
//! of `kvctl` compare that with `etcdctl`'s. All sizes in this file are for a scale of 1.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{self, Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, io};

use balsa_testkit::ports;

use super::generators::Run;
use super::loads::Group;
use super::results::{BALSA, Metric};
use super::steps::{CPU_TICK, Runner};
use super::{CompareError, Comparison};

/// For how long a step is repeated.
const REPEAT_TIME: Duration = Duration::from_millis(200);

/// Parts of the names of the rows that may exceed the group's bound. docs/performance.md gives the
/// cause of each.
const KNOWN_GAPS: [&str; 9] = [
    ", restore",
    ", adoption",
    ", backup record",
    ", backup restore",
    "100 keys, standby follow",
    "100 keys, top",
    "100,000 keys, snapshot save",
    "100,000 keys, backup verify",
    "50 MB, backup list, prune, download",
];

#[derive(Clone, Copy)]
enum Step {
    /// Balsa's script and etcd's, which are not measured.
    Prepare(&'static str, &'static str),
    /// A row's name, and the script of both sides.
    Same(&'static str, &'static str),
    /// A row's name, Balsa's script and etcd's.
    Nearest(&'static str, &'static str, &'static str),
    /// Like `Same`, but only the members' CPU time counts.
    Served(&'static str, &'static str),
    /// Like `Nearest`, but the members take no part, so their background work does not count.
    Offline(&'static str, &'static str, &'static str),
}

use Step::{Nearest, Offline, Prepare, Same, Served};

/// The commands whose cost does not depend on the store's size, in each format that they have.
#[rustfmt::skip]
const COMMANDS: &[Step] = &[
    Same("version, completion", "ctl version; ctl completion bash"),
    Same("put, get, del", "for w in $formats; do
        ctl put a b -w $w; ctl get a -w $w; ctl del a -w $w; done"),
    Same("txn", r#"for w in $formats; do ctl txn -w $w <<<$'mod("a") = "0"\n\nput b c\n\n\n'; done"#),
    Same("watch", "for w in $formats; do until_printed $last ctl watch /kubebench/last --rev 1 -w $w; done"),
    Same("lease", "for w in simple json fields; do id=$(field ID lease grant 60 --hex)
        for c in 'timetolive --keys' 'keep-alive --once' revoke; do ctl lease $c $id -w $w; done
        ctl lease list -w $w; done"),
    Same("lock, elect", "ctl lock lock true; until_printed elected ctl elect $new elected"),
    Same("alarm", "for w in $formats; do ctl alarm list -w $w; ctl alarm disarm -w $w; done"),
    Same("endpoint", "for w in simple json fields table; do
        for c in health status hashkv; do at $members ctl endpoint $c -w $w; done; done"),
    Same("member list", "for w in $formats table; do ctl member list -w $w; done"),
    Same("user, role", "ctl user add u:p; ctl role add r; ctl user grant-role u r
        ctl role grant-permission r read a; ctl user passwd u --interactive=false <<<q
        for w in simple json protobuf; do ctl user get u -w $w; ctl role get r -w $w; done
        ctl user list; ctl role list; ctl role revoke-permission r a; ctl user revoke-role u r
        ctl role delete r; ctl user delete u"),
    Prepare(ADD_ROOT, ADD_ROOT),
    Same("auth", "ctl auth status; ctl auth enable; ctl auth disable --user root:p"),
    Nearest("status (etcd: endpoint status and health, alarm list)", "ctl status",
        "ctl endpoint status --cluster; ctl endpoint health --cluster; ctl alarm list"),
    Nearest("top --once (etcd: endpoint status)", "ctl top --once --interval 1ms",
        "ctl endpoint status --cluster"),
    Nearest("fence, unfence (etcd: put, del)", "at $members ctl fence; ctl unfence", "ctl put a b; ctl del a"),
    Prepare(WRITE_HISTORY, WRITE_HISTORY),
    Nearest("history of 200 versions (etcd: watch)", "ctl history h --values",
        "until_printed $last ctl watch h --rev 1"),
    Same("make-mirror", "ctl make-mirror --prefix /kubebench/ --dest-prefix $new/ $member &
        until_printed $last ctl watch $new/last --rev 1"),
    Same("compaction, defrag", "ctl compaction --physical $(field Revision put a b); ctl defrag"),
    // etcd derives a member's id from its URL and the second, and never reuses an id.
    Same("member add, update, remove", "url=http://127.0.1.$((${new#*/} % 250 + 1)):${spare#*:}
        read -r _ id _ <<<$(ctl member add m --learner --peer-urls $url)
        ctl member update $id --peer-urls $spare_peer; ctl member remove $id"),
    Same("move-leader", "for e in ${members##*,} $member; do
        at $members ctl move-leader $(at $e field MemberID get a --hex); done"),
];

const ADD_ROOT: &str = "ctl user add root:p; ctl role add root; ctl user grant-role root root";
const WRITE_HISTORY: &str =
    r#"post kv/put '{"key":"aA==","value":"aA=="}' 199; ctl put h $'finished\n'"#;

/// The JSON gateway's requests that do not depend on the store's size.
#[rustfmt::skip]
const REQUESTS: &[Step] = &[
    Served("gateway, 100 puts", r#"post kv/put '{"key":"YQ==","value":"Yg=="}' 100"#),
    Served("gateway, 100 gets", r#"post kv/range '{"key":"YQ=="}' 100"#),
    Prepare(WRITE_BODIES, WRITE_BODIES),
    Served("gateway, transaction of 100 puts", "post kv/txn @txn 10"),
    Served("gateway, put of 1 MB", "post kv/put @put"),
];

const WRITE_BODIES: &str = r#"
    printf '{"key":"YQ==","value":"%s"}' $(head -c 1000000 /dev/urandom | base64 -w0) >put
    puts=$(printf '{"request_put":{"key":"%04d","value":"Yg=="}},' {1..100})
    echo "{\"success\":[${puts%,}]}" >txn"#;

/// The commands that print the whole store.
#[rustfmt::skip]
const OUTPUTS: &[Step] = &[
    Same("get", "ctl get --prefix / --command-timeout 1m"),
    Same("get --hex", "ctl get --prefix / --command-timeout 1m --hex"),
    Same("get -w json", "ctl get --prefix / --command-timeout 1m -w json"),
    Same("get -w fields", "ctl get --prefix / --command-timeout 1m -w fields"),
    Same("get -w protobuf", "ctl get --prefix / --command-timeout 1m -w protobuf"),
    Same("watch", "until_printed $last ctl watch --prefix / --rev 1"),
    Same("watch -w json", "until_printed $last ctl watch --prefix / --rev 1 -w json"),
    Same("watch -w fields", "until_printed $last ctl watch --prefix / --rev 1 -w fields"),
    Same("watch -w protobuf", "until_printed $last ctl watch --prefix / --rev 1 -w protobuf"),
    Served("gateway, watch", r#"until_printed $last curl -sN http://$member/v3/watch \
        -d '{"create_request":{"key":"Lw==","range_end":"MA==","start_revision":1}}'"#),
];

/// The other steps that read the whole store. They must not change it.
#[rustfmt::skip]
const WHOLE_STORE: &[Step] = &[
    Nearest("ls (etcd: get --keys-only)", "ctl ls /kubebench/keys/", "ctl get --prefix /kubebench/keys/ --keys-only"),
    Nearest("find --values (etcd: get, grep)", "ctl find --values finished",
        "ctl get --prefix / --command-timeout 1m | grep -ac finished"),
    Served("gateway, list", r#"post kv/range '{"key":"Lw==","range_end":"MA=="}'"#),
    Same("snapshot save", "ctl snapshot save $new"),
    Prepare(SAVE_AND_RESTORE, SAVE_AND_RESTORE),
    Offline("snapshot status", "as/etcdutl snapshot status db", "etcdutl snapshot status db"),
    Offline("restore", "server restore db --data-dir $new", "etcdutl snapshot restore db --data-dir $new"),
    Offline("restore and start", r#"server restore db --data-dir $new "${new_member[@]}"; serve $new"#,
        r#"etcdutl snapshot restore db --data-dir $new "${new_member[@]}"; serve $new"#),
    Offline("adoption of a copy of etcd's data (etcd: start)", "cp -r etcd $new; serve $new",
        "cp -r etcd $new; serve $new"),
    Nearest("backup record, a snapshot (etcd: snapshot save)",
        "until_printed 'is complete' ctl backup record $new", "ctl snapshot save $new"),
    Nearest("backup record, the history (etcd: watch to a file)",
        "cp -r archive $new; record $new",
        r#"ctl watch --prefix / --rev 1 -w protobuf >$new &
        until_printed $last tail -c +1 -s 0.01 -F $new; sync $new"#),
    Prepare("record archive; until_printed 'is complete' ctl backup record snapshot-archive", ":"),
    Offline("backup verify, a snapshot (etcd: restore)", "ctl backup verify snapshot-archive --source-is-gone",
        "etcdutl snapshot restore db --data-dir $new"),
    Offline("backup verify, the history (etcd: restore)", "ctl backup verify archive --source-is-gone",
        "etcdutl snapshot restore db --data-dir $new"),
    Offline("backup restore (etcd: restore)", "ctl backup restore archive $new",
        "etcdutl snapshot restore db --data-dir $new"),
    Offline("backup list, prune, download (etcd: snapshot status, cp)",
        "for c in list 'prune --retention 1h'; do ctl backup $c snapshot-archive; done
        ctl backup download snapshot-archive $new", "etcdutl snapshot status db; cp db $new; sync $new"),
    Nearest("standby follow (etcd: make-mirror)",
        r#"server restore empty --standby --data-dir $new "${new_member[@]}"
        serve $new STANDBY; follow archive"#,
        "serve $new; ctl make-mirror --rev 2 $spare &
        at $spare until_printed $last ctl watch /kubebench/last --rev 1"),
];

const SAVE_AND_RESTORE: &str = r#"ctl snapshot save db
    etcdutl snapshot restore db --data-dir etcd "${new_member[@]}""#;

/// Starts an archive while the store is empty, so that all keys will be in its segments.
const BEGIN_ARCHIVE: Step = Prepare(
    "until_printed 'is complete' ctl backup record archive; ctl backup download archive empty",
    ":",
);

/// Whether the page explains why this row exceeds the group's bound.
pub(super) fn has_known_gap(row: &str) -> bool {
    KNOWN_GAPS.iter().any(|gap| row.contains(gap))
}

impl Comparison {
    /// The programs of one side, with the paths under which the scripts find them.
    pub(super) fn tools(&self, side: usize) -> [(&'static str, PathBuf); 5] {
        let server = self.program(Group::Tools, side).to_owned();
        let (ctl, embedded) = if side == BALSA {
            (server.with_file_name("kvctl"), self.bare_server.with_file_name("embedded-balsa"))
        } else {
            (self.clients.join("etcdctl"), self.clients.join("embedded-etcd"))
        };
        [
            ("bin/ctl", ctl),
            ("bin/embedded", embedded),
            ("bin/etcdutl", self.clients.join("etcdutl")),
            ("as/etcdutl", server.clone()),
            ("bin/server", server),
        ]
    }
}

impl Runner<'_> {
    /// Runs the load `tools-small`.
    pub(super) fn tools_on_small_store(&mut self) -> Result<(), CompareError> {
        self.fill_for_tools(100, 100)?;
        self.run_steps("100 keys", &[WHOLE_STORE, COMMANDS, REQUESTS].concat())
    }

    /// Runs the loads `tools-keys` and `tools-values`.
    pub(super) fn tools_on_large_store(
        &mut self,
        store: &str,
        keys: u64,
        value_bytes: u64,
    ) -> Result<(), CompareError> {
        self.fill_for_tools(self.count(keys), value_bytes)?;
        self.run_steps(store, &[OUTPUTS, WHOLE_STORE].concat())?;

        // Each key is a request of its own here, so a fifth of them takes long enough.
        let run =
            self.bash(&format!("embedded embedded {} {value_bytes}", self.count(keys / 5)))?;
        for line in run.report.lines() {
            let (name, [seconds, cpu]) = parse_phase(line).ok_or_else(|| unreadable(&run))?;
            let figures = [(Metric::Time, seconds), (Metric::CpuTime, cpu)];
            self.sample.add(&format!("{store}, embedded client, {name}"), &figures, &[]);
        }
        Ok(())
    }

    fn fill_for_tools(&mut self, keys: u64, value_bytes: u64) -> Result<(), CompareError> {
        for (name, program) in self.comparison.tools(self.side) {
            let link = self.target.directory.join(name);
            link_program(&program, &link).map_err(|error| CompareError::file(&link, &error))?;
        }

        self.run_steps("", &[BEGIN_ARCHIVE])?;
        let flags = format!("--keys={keys} --value-bytes={value_bytes} --writers=8");
        self.target.operation("put-keys", &flags)?;
        self.bash(r"field Revision put /kubebench/last $'finished\n' >revision").map(drop)
    }

    fn run_steps(&mut self, store: &str, steps: &[Step]) -> Result<(), CompareError> {
        for step in steps {
            let (name, script) = match *step {
                Prepare(balsa, etcd) => {
                    self.bash([balsa, etcd][self.side])?;
                    continue;
                }
                Same(name, script) | Served(name, script) => (name, script),
                Nearest(name, balsa, etcd) | Offline(name, balsa, etcd) => {
                    (name, [balsa, etcd][self.side])
                }
            };

            self.bash("rm -rf scratch; mkdir scratch; sync")?;
            let time_us = REPEAT_TIME.mul_f64(self.comparison.scale).as_micros();
            let run = self.bash(&format!("step() {{ {script}; }}; repeat {time_us}"))?;
            let (runs_us, tools_cpu) = parse_runs(&run.report).ok_or_else(|| unreadable(&run))?;

            let cpu = match step {
                Served(..) => run.cpu.max(CPU_TICK),
                Offline(..) => tools_cpu,
                _ => run.cpu + tools_cpu,
            };
            let figures = [
                (Metric::P50, runs_us[runs_us.len() / 2] as f64 / 1e3),
                (Metric::CpuPerRequest, cpu.as_secs_f64() * 1e6 / runs_us.len() as f64),
            ];
            self.sample.add(&format!("{store}, {name}"), &figures, &[]);
        }
        Ok(())
    }

    fn bash(&self, script: &str) -> Result<Run<String>, CompareError> {
        static SPARE: LazyLock<[SocketAddr; 2]> =
            LazyLock::new(|| [ports::address(), ports::address()]);

        let args = vec![
            "-c".into(),
            format!("{}\n{script}", include_str!("tools.sh")).into(),
            "bash".into(),
            OsString::from(&self.target.directory),
            self.target.endpoints.join(",").into(),
            SPARE[0].to_string().into(),
            SPARE[1].to_string().into(),
        ];
        self.target.command(Path::new("bash"), args)
    }
}

fn link_program(program: &Path, link: &Path) -> io::Result<()> {
    fs::create_dir_all(link.parent().expect("a link is in a directory"))?;
    symlink(path::absolute(program)?, link)
}

/// Parses the end of the output of `repeat`. Returns the microseconds of the runs in ascending order,
/// and the CPU time of the programs.
fn parse_runs(output: &str) -> Option<(Vec<u64>, Duration)> {
    let lines: Vec<&str> = output.lines().collect();
    let [runs, _shell, children] = lines.last_chunk()?;

    let mut runs_us: Vec<u64> = runs.split(' ').map(|us| us.parse().ok()).collect::<Option<_>>()?;
    runs_us.sort_unstable();

    let duration = |text: &str| {
        let (minutes, seconds) = text.strip_suffix('s')?.split_once('m')?;
        let seconds = minutes.parse::<f64>().ok()? * 60.0 + seconds.parse::<f64>().ok()?;
        Duration::try_from_secs_f64(seconds).ok()
    };
    Some((runs_us, children.split(' ').map(duration).sum::<Option<_>>()?))
}

/// Parses a line of an embedded client into its name, its seconds and its CPU seconds.
fn parse_phase(line: &str) -> Option<(&str, [f64; 2])> {
    let (seconds, rest) = line.split_once(' ')?;
    let (cpu, name) = rest.split_once(' ')?;
    Some((name, [seconds.parse().ok()?, cpu.parse().ok()?]))
}

fn unreadable(run: &Run<String>) -> CompareError {
    CompareError::ClientFailed { program: "bash".to_owned(), log: run.report.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_follow_whatever_the_programs_printed() {
        let output = "a log line\n30 10 20\n0m0.004s 0m0.001s\n1m0.250s 0m0.500s\n";
        assert_eq!(parse_runs(output), Some((vec![10, 20, 30], Duration::from_millis(60_750))));
        assert_eq!(parse_runs("\n0m0.004s 0m0.001s\n0m0.250s 0m0.500s\n"), None);
    }
}
