//! The attacks listed in `docs/security.md`.

use std::path::Path;
use std::process::Command;

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::{
    Caller, HS256, SECRET, USERS, next, start_with_users, unstarted,
};
use balsa_testkit::process::{Network, STEP_TIMEOUT};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use jsonwebtoken::{Algorithm, EncodingKey, Header, get_current_timestamp};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const READ: &str = "Range {key: app/k}";
const DENIED: &str = "permission denied";
const INVALID: &str = "invalid auth token";

/// Runs a command in a directory. Returns all its output.
fn shell(directory: &Path, command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).current_dir(directory).output();
    let output = output.expect("run the shell");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_reaches_beyond_the_granted_keys() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    let root = anonymous.login("root").await;
    let ann = anonymous.login("ann").await;
    root.run("LeaseGrant {ID: 1, TTL: 900}\nPut {key: secret, value: v, lease: 1}").await;
    // The member's own entries must not be counted below.
    cluster.wait_for_log(0, &["membership changed"]).await;
    let before = root.call("Status {}").await.expect("call succeeds")["raftIndex"].take();
    let attacks = "
        Range {key: app/z, range_end: t}
        RangeStream {key: r, range_end: t}
        DeleteRange {key: app/z, range_end: t}
        Txn {compare: [{key: secret, target: VALUE, value: v}]}
        Txn {success: [{request_txn: {compare: [{key: r, range_end: t}]}}]}
        Txn {success: [{request_txn: {failure: [{request_put: {key: secret}}]}}]}
        Txn {success: [{request_put: {key: app/k, lease: 1}}]}
        Put {key: w, prev_kv: true}
        LeaseRevoke {ID: 1}
        LeaseKeepAlive {ID: 1}
        LeaseTimeToLive {ID: 1, keys: true}
        Unlock {key: secret}
        UserGrantRole {user: ann, role: root}";
    ann.is_rejected(attacks, DENIED).await;
    let after = root.call("Status {}").await.expect("call succeeds")["raftIndex"].take();
    // The clock for long leases may have ticked once.
    let index = |index: Value| {
        index.as_str().and_then(|text| text.parse::<u64>().ok()).expect("index is a number")
    };
    assert!(index(after) <= index(before) + 1, "rejected writes reached the log");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_of_the_leases_in_a_transaction_are_limited() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    let root = anonymous.login("root").await;
    let ann = anonymous.login("ann").await;
    for id in 1..=110 {
        root.run(&format!("LeaseGrant {{ID: {id}, TTL: 900}}")).await;
        let permission = format!("{{permType: WRITE, key: p{id}}}");
        root.run(&format!("RoleGrantPermission {{name: app, perm: {permission}}}")).await;
    }
    let puts = |leases: usize| {
        let put = |id: usize| format!("{{request_put: {{key: app/{id}, lease: {id}}}}}");
        format!("Txn {{success: [{}]}}", (1..=leases).map(put).collect::<Vec<_>>().join(", "))
    };
    root.run(&puts(110)).await;
    ann.run(&puts(50)).await;
    ann.is_rejected(&puts(110), "request is too large").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_does_not_outlive_its_permission() {
    let mut cluster = unstarted(&balsa(), 1, "");
    cluster.start_all().await;
    let watch = async |caller: &Caller, key: &str| {
        let opened = caller.open(&format!("Watch {{create_request: {{key: {key}}}}}")).await;
        let mut responses = opened.expect("open watch");
        assert_eq!(
            next(&mut responses).await.expect("watch creation response")["canceled"],
            Value::Null
        );
        responses
    };
    let anonymous = Caller::at(&cluster, 0).await;
    let mut early = watch(&anonymous, "r").await;
    anonymous.run(USERS).await;
    assert_eq!(next(&mut early).await.unwrap_err(), "Unavailable: etcdserver: user name is empty");

    let root = anonymous.login("root").await;
    let ann = anonymous.login("ann").await;
    let mut lost = watch(&ann, "r").await;
    let mut kept = watch(&ann, "app/k").await;
    root.run("Put {key: r/1}").await;
    let mut observed = ann.open("Observe {name: r}").await.expect("open stream");
    next(&mut observed).await.expect("next response");
    root.run("RoleRevokePermission {role: app, key: r, range_end: s}").await;
    root.run("Put {key: r}\nPut {key: r/1}\nPut {key: app/k}").await;
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(next(&mut lost).await.expect("next response")["cancelReason"], reason);
    assert!(next(&mut observed).await.unwrap_err().ends_with(DENIED));
    assert!(next(&mut kept).await.expect("watch stays open")["events"].is_array());

    root.run("UserChangePassword {name: ann, password: new}").await;
    assert!(next(&mut kept).await.unwrap_err().starts_with("Unavailable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_holds_its_message_back_is_checked_again() {
    let mut cluster = unstarted(&balsa(), 1, "");
    cluster.start_all().await;
    let mut sockets = Vec::new();
    for path in [
        "balsa/v1/monitor/prefixes",
        "balsa/v1/monitor/members",
        "balsa/v1/monitor/timeline",
        "v3/cluster/member/list",
        "v3/maintenance/status",
        "v3/maintenance/hashkv",
        "v3/auth/user/list",
    ] {
        let mut socket =
            TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect to node");
        let headers = "Host: a\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 2";
        let head = format!("POST /{path} HTTP/1.1\r\n{headers}\r\n\r\n");
        socket.write_all(head.as_bytes()).await.expect("write to socket");
        // The node asks for the body once it has admitted the call.
        socket.read_u8().await.expect("read response");
        sockets.push((path, socket));
    }
    Caller::at(&cluster, 0).await.run(USERS).await;
    for (path, mut socket) in sockets {
        socket.write_all(b"{}").await.expect("write to socket");
        let mut response = String::new();
        socket.read_to_string(&mut response).await.expect("read file");
        assert!(response.contains("user name is empty"), "{path}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_password_and_its_user() {
    for (flags, why) in [("", INVALID), (HS256, "revision of auth store is old")] {
        let mut cluster = unstarted(&balsa(), 3, flags);
        cluster.start_all_stable().await;
        let anonymous = start_with_users(&mut cluster).await;
        let root = anonymous.login("root").await;
        for change in [
            "UserChangePassword {name: ann, password: pw}",
            "UserDelete {name: ann}\nUserAdd {name: ann, password: pw}\nUserGrantRole {user: ann, role: root}",
            "AuthDisable {}\nAuthEnable {}",
        ] {
            let token = anonymous.login("ann").await.token;
            let ann = Caller { token, ..Caller::at(&cluster, 1).await };
            ann.run(READ).await;
            root.run(change).await;
            Caller::at(&cluster, 1).await.run("AuthStatus {}").await;
            ann.is_rejected("Range {key: app/k}\nPut {key: w}\nUserList {}\nStatus {}", why).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_keeps_the_users_and_no_disk_has_a_token_or_a_password() {
    let mut cluster = unstarted(&balsa(), 1, "--audit-log-path=@/audit --log-level=debug");
    let root = start_with_users(&mut cluster).await.login("root").await;
    root.run("UserAdd {name: findable, password: unfindable}").await;
    root.run("Authenticate {name: findable, password: unfindable}").await;
    cluster.wait_for_log(0, &["ready to serve client requests"]).await;
    cluster.kill_node(0);
    let token = root.token.expect("user has a token");
    let files_with = |text: &str| {
        shell(cluster.directory(), &format!("grep -rlF --exclude='*ballast*' {text} ."))
    };
    assert_ne!(files_with("findable"), "");
    assert_eq!([files_with("unfindable"), files_with(&token[..32])], ["", ""]);

    cluster.process(0).start().expect("start process");
    cluster.wait_for_log_lines(0, &["ready to serve client requests"], 2).await;
    let anonymous = Caller::at(&cluster, 0).await;
    anonymous.is_rejected(READ, "user name is empty").await;
    anonymous.with_token(&token).is_rejected(READ, INVALID).await;
    anonymous.login("ann").await.run(READ).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_jwts_are_rejected() {
    let mut cluster = unstarted(&balsa(), 1, HS256);
    let anonymous = start_with_users(&mut cluster).await;
    let now = get_current_timestamp();
    let sign = |algorithm, secret: &[u8], (name, value): (&str, Value)| {
        let mut claims = json!({ "username": "root", "revision": 10, "exp": now + 900 });
        claims[name] = value;
        let key = EncodingKey::from_secret(secret).expect("parse the signing key");
        jsonwebtoken::encode(&Header::new(algorithm), &claims, &key).expect("sign the JWT")
    };
    let with = |name, value: Value| sign(Algorithm::HS256, SECRET, (name, value));
    let valid = with("iat", now.into());
    anonymous.with_token(&valid).run(READ).await;
    let none = BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
    let parts: Vec<&str> = valid.split('.').collect();
    for forged in [
        format!("{none}.{}.", parts[1]),
        format!("{}.{}.", parts[0], parts[1]),
        sign(Algorithm::HS256, &[7; 64], ("iat", now.into())),
        sign(Algorithm::HS384, SECRET, ("iat", now.into())),
        with("exp", (now - 1).into()),
        with("exp", "never".into()),
        with("nbf", (now + 900).into()),
        with("iat", (now + 900).into()),
        with("revision", 11.into()),
        with("revision", Value::Null),
        with("username", "".into()),
    ] {
        anonymous.with_token(&forged).is_rejected("Range {key: a}\nUserList {}", INVALID).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_says_who_did_what() {
    let mut cluster = unstarted(&balsa(), 1, "--audit-log-path=@/audit");
    let anonymous = start_with_users(&mut cluster).await;
    let ann = anonymous.login("ann").await;
    ann.run("Put {key: \"app/\\n\", value: hidden}\nMemberList {}").await;
    ann.is_rejected("Range {key: a, range_end: z}", DENIED).await;
    anonymous.is_rejected("Put {key: k}\nAuthenticate {name: root, password: hidden}", "").await;
    ann.is_rejected("Put {}", "key is not provided").await;
    cluster.process(0).stop(STEP_TIMEOUT).expect("stop node");
    let log = std::fs::read_to_string(cluster.directory().join("audit")).expect("read file");
    assert!(!log.contains("hidden"));
    let describe = |line| {
        let line: Value = serde_json::from_str(line).expect("parse audit line as JSON");
        assert!(line["from"].as_str().is_some_and(|from| from.starts_with("127.")), "{line}");
        let fields = ["user", "method", "allowed", "keys", "detail"].map(|name| line.get(name));
        fields.into_iter().flatten().map(Value::to_string).collect::<Vec<_>>().join(" ")
    };
    let lines: Vec<String> = log.lines().map(describe).collect();
    let expected = [
        r#""" "etcdserverpb.Auth/AuthEnable" true "enable authentication""#,
        r#""ann" "etcdserverpb.Auth/Authenticate" true"#,
        r#""ann" "etcdserverpb.KV/Put" true [{"access":"write","key":"app/\\n"}]"#,
        r#""ann" "etcdserverpb.Cluster/MemberList" true"#,
        r#""ann" "etcdserverpb.KV/Range" false [{"access":"read","key":"a","range_end":"z"}]"#,
        r#""" "etcdserverpb.KV/Put" false"#,
        r#""root" "etcdserverpb.Auth/Authenticate" false"#,
    ];
    assert_eq!(lines[lines.len() - expected.len()..], expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_behind_passes_on_no_change_of_members() {
    let mut cluster = unstarted(&balsa(), 3, "");
    let network = Network::new(&mut cluster).await;
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let behind = cluster.others(leader)[0];
    let id = cluster.id(leader).await;
    let change = format!("MemberUpdate {{ID: {id}, peerURLs: ['http://a:1']}}");

    network.partition(&[behind]);
    Caller::at(&cluster, leader).await.run(USERS).await;
    let anonymous = Caller::at(&cluster, behind).await;
    let resume = async {
        // This follows the change on the same connection.
        anonymous.run("Status {}\nStatus {}").await;
        network.heal();
    };
    tokio::join!(anonymous.is_rejected(&change, "user name is empty"), resume);
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_calls_cannot_use_up_the_limits_of_users() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    let root = anonymous.login("root").await;
    let long = "x".repeat(500_000);
    anonymous.is_rejected(&format!("Watch {{create_request: {{key: {long}}}}}"), "too large").await;

    let mut sockets = Vec::new();
    let mut watches = Vec::new();
    for path in ["kv/put", "auth/authenticate"].repeat(80) {
        let mut socket =
            TcpStream::connect(&cluster.endpoints()[0]).await.expect("connect to node");
        let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: 999999");
        // A write error means that the call was already rejected.
        let _ = socket.write_all(format!("{head}\r\n\r\n{{\"name\":\"{long}").as_bytes()).await;
        sockets.push(socket);
    }
    while let Ok(watch) = anonymous.open("Watch {}").await {
        watches.push(watch);
        assert!(watches.len() <= 1000);
    }
    root.run(&format!("Put {{key: k, value: {long}}}\nUserDelete {{name: nobody}}")).await;
    root.run("Watch {create_request: {key: k}}").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_jwt_of_a_deleted_user_has_the_limits_of_anonymous_calls() {
    let mut cluster = unstarted(&balsa(), 1, HS256);
    let anonymous = start_with_users(&mut cluster).await;
    let ann = anonymous.login("ann").await;
    anonymous.login("root").await.run("UserDelete {name: ann}").await;
    let long = "x".repeat(10_000);
    ann.is_rejected(&format!("Watch {{create_request: {{key: {long}}}}}"), "too large").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn few_anonymous_calls_wait_for_the_leader() {
    let mut cluster = unstarted(&balsa(), 3, "");
    cluster.start_all_stable().await;
    let anonymous = start_with_users(&mut cluster).await;
    (1..3).for_each(|node| cluster.process(node).pause().expect("pause node"));
    let call = |caller: Caller| async move { caller.call(READ).await };
    let mut calls: JoinSet<_> = std::iter::repeat_n(anonymous, 1100).map(call).collect();
    // The others keep waiting.
    loop {
        let response = calls.join_next().await.expect("a call is pending").expect("task panicked");
        if response.is_err_and(|error| error.contains("user name is empty")) {
            break;
        }
    }
    (1..3).for_each(|node| cluster.process(node).resume().expect("resume node"));
}
