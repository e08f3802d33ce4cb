//! Tests the relations between numbers that no compiler sees together: those of a client and of the
//! server, and those that the console or a deployment repeats. Other constants are derived from each
//! other, or have an assertion beside them.

use balsa_testkit::repository;

const LIMITS: &str = "crates/kv-statemachine/src/types/limits.rs";

#[test]
fn the_verdict_and_the_alerts_warn_at_the_same_thresholds() {
    let alert = |metric| number_after("deploy/monitoring/alerts.yaml", metric);
    let lag_ms = constant("crates/health/src/cluster.rs", "MAX_STANDBY_LAG_MS");
    assert_eq!(lag_ms, 1000.0 * alert("(balsa_standby_lag_seconds"));

    let days = constant("crates/health/src/member.rs", "MIN_VALID_DAYS");
    assert_eq!(days, alert("expires within"));
}

#[test]
fn the_requests_of_clients_fit_the_limits_of_the_server() {
    let request = constant(LIMITS, "DEFAULT_REQUEST_BYTES");
    let import = |name| constant("console/src/api/transfer.ts", name);
    assert!(import("BATCH_BYTES") < request);
    assert!(import("BATCH_KEYS") <= constant(LIMITS, "DEFAULT_TXN_OPS"));
    assert!(constant("crates/cli/src/commands/make_mirror.rs", "TXN_BYTES") < request);

    let levels = constant("crates/kv-statemachine/src/read/prefixes.rs", "MAX_LEVELS");
    assert_eq!(constant("crates/cli/src/commands/top/mod.rs", "MAX_DEPTH"), levels);

    let command = constant("crates/raft-net/src/codec/mod.rs", "MAX_FRAME_BYTES") / 2.0;
    assert!(constant("crates/backup/src/record/session.rs", "MAX_REVISION_BYTES") < command);
    assert!(constant("crates/backup/src/standby.rs", "COMMAND_BYTES") < command);
}

#[test]
fn the_timeouts_of_clients_suit_those_of_the_server() {
    let election = number_after("crates/raft-core/src/config.rs", "election_timeout: Duration::");
    let request = constant("crates/raft-runtime/src/settings.rs", "REQUEST_TIME") + 2.0 * election;
    assert!(constant("crates/backup/src/cluster.rs", "CALL_TIMEOUT") > request);
    let client = number_after("crates/client/src/grpc/config.rs", "request_timeout: Duration::");
    assert!(client > request);

    let reader = constant("crates/kv-service/src/backend/backup.rs", "READER_TIMEOUT");
    assert!(constant("crates/backup/src/record/snapshots.rs", "SEGMENTS_TIMEOUT") < reader);

    let status = constant("crates/etcd-api/src/service/monitor.rs", "STATUS_TIMEOUT");
    assert!(constant("crates/cli/src/commands/status/mod.rs", "GRACE_PERIOD") > status);

    let pings = number_after("crates/etcd-api/src/config.rs", "keepalive_min_time: Duration::");
    assert!(constant("crates/client/src/grpc/connection.rs", "MIN_PING_INTERVAL") > pings);
}

#[test]
fn supervisors_know_how_the_server_stops() {
    let server = |name| constant("crates/node/src/bin/balsa/serve.rs", name);
    assert!(number_after("deploy/compose.yaml", "stop_grace_period:") > server("STOP_TIMEOUT"));

    let code = |name| constant("crates/node/src/bin/balsa/exit.rs", name);
    let codes = [code("EXIT_USAGE"), code("EXIT_NEEDS_OPERATOR")];
    let line = format!("RestartPreventExitStatus={} {}\n", codes[0], codes[1]);
    assert!(repository::read("deploy/systemd/balsa.service").text.contains(&line));
}

/// The core knows nothing of leases (docs/rules.md, rule 6).
#[test]
fn leases_that_a_new_leader_restarts_can_expire_between_transfers() {
    let leases = "crates/kv-statemachine/src/background/leases.rs";
    let quiet = constant("crates/raft-core/src/leadership/mod.rs", "QUIET_PERIOD");
    assert!(number_after(leases, "long_ttl: Duration::") <= quiet);
}

fn constant(path: &str, name: &str) -> f64 {
    let end = if path.ends_with(".rs") { ":" } else { " =" };
    number_after(path, &format!("const {name}{end}"))
}

/// The value in the rest of the first line that contains `start`. Durations are in seconds.
fn number_after(path: &str, start: &str) -> f64 {
    let text = repository::read(path).text;
    let rest = text.lines().find_map(|line| Some(line.split_once(start)?.1));
    let rest = rest.unwrap_or_else(|| panic!("{path} has no `{start}`"));

    let words = rest.split([' ', '(', ')', ';']).map(|word| word.replace('_', ""));
    let numbers = Vec::from_iter(words.filter_map(|word| word.trim_end_matches('s').parse().ok()));
    match numbers[..] {
        [number, shift, ..] if rest.contains("<<") => number * f64::exp2(shift),
        [number] if rest.contains("from_millis") => number / 1000.0,
        [number, ..] if !rest.contains(" * ") => number,
        _ => panic!("cannot evaluate `{start}{rest}` in {path}"),
    }
}
