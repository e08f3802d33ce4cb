//! Sends the same requests to etcd and to Balsa, as each kind of caller. Answers, codes and
//! messages must be equal, except for [`is_known_difference`].

use std::path::Path;

use serde_json::Value;

use super::{Caller, HS256, METHODS, USERS, lines, unstarted};
use crate::harness::{balsa, etcd_tools};

/// What exists before each caller begins. Lease 1 has a key of `ann`, and lease 2 has another key.
const DATA: &str = "
    LeaseGrant {ID: 1, TTL: 1000}
    LeaseGrant {ID: 2, TTL: 2000}
    Put {key: app/election/1, value: v, lease: 1}
    Put {key: secret/2, value: v, lease: 2}";

const REQUESTS: &str = include_str!("requests.txt");

/// A caller, its request, and the answer.
type Answer = (&'static str, &'static str, Result<Value, String>);

#[test]
fn each_method_of_etcd_is_among_the_requests() {
    for method in METHODS.iter().filter(|method| !method.full_name().starts_with("balsa.")) {
        assert!(REQUESTS.contains(&format!("\n{} ", method.name())), "{}", method.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_simple_tokens_all_callers_get_the_answers_of_etcd() {
    compare("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_jwts_all_callers_get_the_answers_of_etcd() {
    compare(HS256).await;
}

async fn compare(flags: &str) {
    let etcd = answers(&etcd_tools().join("etcd"), flags).await;
    let balsa = answers(&balsa(), flags).await;
    let (mut wrong, mut known) = (Vec::new(), 0);
    for ((caller, line, etcd), (.., balsa)) in etcd.iter().zip(&balsa).filter(|(a, b)| a != b) {
        match balsa {
            Err(error) if is_known_difference(caller, line, error) => known += 1,
            _ => wrong.push(format!("{caller}: {line}\n   etcd: {etcd:?}\n  balsa: {balsa:?}")),
        }
    }
    println!("{} requests, {known} with a known difference", etcd.len());
    assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// Whether Balsa refuses a request with this error on purpose, while etcd answers otherwise.
fn is_known_difference(caller: &str, line: &str, error: &str) -> bool {
    let method = line.split(' ').next().unwrap_or_default();
    match (caller, method) {
        // These methods are not implemented yet.
        ("root" | "before", "Snapshot" | "Hash" | "Downgrade") => {
            error.starts_with("Unimplemented")
        }
        // After a change of the password, etcd accepts a JWT for all that is not about keys.
        ("old password", _) if error.ends_with("revision of auth store is old") => true,
        // etcd ends this stream without a reason.
        (_, "Observe") => error.starts_with("Unknown: etcdserver: "),
        _ => false,
    }
}

async fn answers(program: &Path, flags: &str) -> Vec<Answer> {
    let mut answers = Vec::new();
    for name in
        ["before", "root", "ann", "nobody", "anonymous", "wrong token", "old password", "old roles"]
    {
        let mut cluster = unstarted(program, 1, flags);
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
            answers.push((name, line, caller.call(line).await.map(|answer| masked(line, answer))));
        }
    }
    answers
}

/// Removes what differs between two runs.
fn masked(line: &str, mut answer: Value) -> Value {
    if line.starts_with("Status") || line.starts_with("Member") {
        return Value::Null;
    }
    let message = match answer.get_mut("rangeResponse") {
        Some(inner) => inner,
        None => &mut answer,
    };
    message["header"] = message["header"]["revision"].take();
    message["token"] = message["token"].is_string().into();
    if line.starts_with("LeaseTimeToLive") {
        message["TTL"].take();
    }
    answer
}
