//! Sends the same requests to etcd and to Balsa, as each kind of caller. Responses, codes and
//! messages must match, except for [`is_known_difference`] and [`has_changed_since_3_6`].

mod attacks;

use std::path::Path;

use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::Release;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::auth::{self, Caller, HS256, USERS, lines, start_with_users};
use balsa_testkit::process::methods::METHODS;
use serde_json::Value;

use crate::programs::{QUICK, etcd, stop, succeed, use_dirs};

/// The initial data for each caller. Lease 1 holds one of `ann`'s keys, and lease 2 another key.
const DATA: &str = "
    LeaseGrant {ID: 1, TTL: 1000}
    LeaseGrant {ID: 2, TTL: 2000}
    Put {key: app/election/1, value: v, lease: 1}
    Put {key: secret/2, value: v, lease: 2}";

const REQUESTS: &str = include_str!("requests.txt");

/// A caller, its request, and the response.
type Response = (&'static str, &'static str, Result<Value, String>);

/// A single member that starts quickly.
fn unstarted(program: &Path, flags: &str) -> Cluster {
    auth::unstarted(program, 1, &format!("{} {flags}", QUICK.join(" ")))
}

#[test]
fn each_method_of_etcd_is_among_the_requests() {
    for method in METHODS.iter().filter(|method| !method.full_name().starts_with("balsa.")) {
        assert!(REQUESTS.contains(&format!("\n{} ", method.name())), "{}", method.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_simple_tokens_all_callers_get_the_answers_of_etcd() {
    compare(Release::V3_7, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_jwts_all_callers_get_the_answers_of_etcd() {
    compare(Release::V3_7, HS256).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds etcd 3.6; run by `make test-long`"]
async fn all_callers_get_the_answers_of_etcd_3_6() {
    compare(Release::V3_6, "").await;
    compare(Release::V3_6, HS256).await;
}

async fn compare(release: Release, flags: &str) {
    let etcd = responses(&release.server(), flags).await;
    let balsa = responses(&balsa(), flags).await;
    let mut wrong = Vec::new();
    let mut known = 0;
    let mut changed = 0;
    for ((caller, line, etcd), (.., balsa)) in etcd.iter().zip(&balsa).filter(|(a, b)| a != b) {
        match balsa {
            Err(error) if is_known_difference(caller, line, error) => known += 1,
            _ if release == Release::V3_6 && has_changed_since_3_6(line, etcd) => changed += 1,
            _ => wrong.push(format!("{caller}: {line}\n   etcd: {etcd:?}\n  balsa: {balsa:?}")),
        }
    }
    let count = etcd.len();
    println!(
        "{count} requests to etcd {release}: {known} known differences, {changed} changed in 3.7"
    );
    assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// Whether this error is a deliberate deviation from etcd's response. See `docs/differences.md`.
fn is_known_difference(caller: &str, line: &str, error: &str) -> bool {
    let method = line.split(' ').next().unwrap_or_default();
    match (caller, method) {
        // This method is not implemented.
        ("root" | "before", "Downgrade") => error.starts_with("Unimplemented"),
        // After a password change, etcd still accepts the old JWT for requests that touch no keys.
        ("old password", _) if error.ends_with("revision of auth store is old") => true,
        // etcd closes this stream without giving a reason.
        (_, "Observe") => error.starts_with("Unknown: etcdserver: "),
        _ => false,
    }
}

/// Whether etcd 3.6 rejects a request that 3.7 serves. The comparison with 3.7 checks Balsa's
/// response. See `docs/differences.md`.
fn has_changed_since_3_6(line: &str, etcd: &Result<Value, String>) -> bool {
    let Err(error) = etcd else {
        return false;
    };
    match line.split(' ').next() {
        Some("RangeStream") => error.starts_with("Unimplemented"),
        // Only root may call this method.
        Some("AuthStatus") => {
            error.ends_with("permission denied") || error.ends_with("user name is empty")
        }
        _ => false,
    }
}

async fn responses(program: &Path, flags: &str) -> Vec<Response> {
    let mut responses = Vec::new();
    for name in
        ["before", "root", "ann", "nobody", "anonymous", "wrong token", "old password", "old roles"]
    {
        let mut cluster = unstarted(program, flags);
        cluster.start_all().await;
        let anonymous = Caller::at(&cluster, 0).await;
        anonymous.run(DATA).await;
        if name != "before" {
            anonymous.run(USERS).await;
        }
        let caller = match name {
            "before" | "anonymous" => anonymous.clone(),
            "wrong token" => anonymous.with_token("wrong.1"),
            "old password" | "old roles" => anonymous.login("ann").await,
            user => anonymous.login(user).await,
        };
        if name.starts_with("old") {
            let change = match name {
                "old roles" => "RoleAdd {name: new}",
                _ => "UserChangePassword {name: ann, password: pw}",
            };
            anonymous.login("root").await.run(change).await;
        }
        for line in lines(REQUESTS).filter(|line| !line.starts_with('#')) {
            responses.push((
                name,
                line,
                caller.call(line).await.map(|response| masked(line, response)),
            ));
        }
    }
    responses
}

/// Masks the fields that vary between runs.
fn masked(line: &str, mut response: Value) -> Value {
    if ["Status", "Member", "Snapshot"].iter().any(|method| line.starts_with(method)) {
        return Value::Null;
    }
    let message = match response.get_mut("rangeResponse") {
        Some(inner) => inner,
        None => &mut response,
    };
    message["header"] = message["header"]["revision"].take();
    message["token"] = message["token"].is_string().into();
    // This hash depends on how the data is stored.
    if line.starts_with("Hash ") {
        message["hash"].take();
    }
    if line.starts_with("LeaseTimeToLive") {
        message["TTL"].take();
    }
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn users_move_from_etcd_to_balsa_and_back() {
    let mut cluster = unstarted(&etcd(), "");
    let mut root = start_with_users(&mut cluster).await.login("root").await;
    root.run("UserAdd {name: certified, options: {no_password: true}}").await;
    let endpoint = cluster.endpoints().swap_remove(0);
    let url = cluster.peer_url(0);
    let questions = "
        AuthStatus {}
        UserList {}
        UserGet {name: ann}
        RoleGet {role: app}
        Authenticate {name: certified, password: pw}";
    let ask = async |root: Caller| {
        let mut responses = Vec::new();
        for line in lines(questions) {
            responses.push(root.call(line).await.map(|response| masked(line, response)));
        }
        responses
    };
    for (program, restore, user, starts) in
        [(balsa(), "balsa restore", "first", 2), (etcd(), "etcdutl snapshot restore", "second", 3)]
    {
        root.run(&format!("UserAdd {{name: {user}, password: pw}}")).await;
        let expected = ask(root).await;
        let script = format!(
            "kvctl --endpoints {endpoint} --user root:pw snapshot save db
            {restore} db --name n1 --data-dir {user}1 --initial-cluster n1={url} \
                --initial-advertise-peer-urls {url}"
        );
        succeed(cluster.directory(), &script);
        stop(&mut cluster);
        use_dirs(&mut cluster, &program, user);
        cluster.spawn().expect("start process");
        cluster.wait_for_log_lines(0, &["serving client traffic"], starts).await;
        let anonymous = Caller::at(&cluster, 0).await;
        anonymous.is_rejected("Range {key: app/1}", "user name is empty").await;
        anonymous.login(user).await.is_rejected("Range {key: app/1}", "permission denied").await;
        anonymous.login("ann").await.run("Range {key: app/1}").await;
        root = anonymous.login("root").await;
        assert_eq!(ask(root.clone()).await, expected);
    }
}
