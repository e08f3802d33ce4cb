//! Compares Balsa with etcd on generated spellings: of the flags of the server and of `etcdutl`, of
//! JSON requests, and of HTTP probes.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use balsa_testkit::etcd::spellings::Speller;
use balsa_testkit::etcd::tools;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use base64::Engine as _;
use base64::prelude::{
    BASE64_STANDARD, BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::programs::{QUICK, default_member, etcd, servers, succeed};

#[tokio::test(flavor = "multi_thread")]
async fn the_flags_of_the_server_have_the_same_effect_in_every_spelling() {
    let mut spell = Speller::seeded();
    for _ in 0..4 {
        let operations = spell.random.between(2, 40);
        let quota = spell.random.between(1 << 28, 1 << 32);
        let is_extensive = spell.random.one_in(2);
        let settings = [
            ("max-txn-ops", spell.integer(operations)),
            ("quota-backend-bytes", spell.integer(quota)),
            ("max-request-bytes", spell.integer(4096)),
            ("snapshot-count", spell.integer(5000)),
            ("auth-token-ttl", spell.integer(60)),
            ("grpc-keepalive-interval", spell.minutes(90)),
            ("watch-progress-notify-interval", spell.minutes(2)),
            ("auto-compaction-retention", spell.minutes(5)),
            ("metrics", spell.pick(&[if is_extensive { "extensive" } else { "basic" }])),
            (
                "cors",
                spell.pick(&["http://a:1", "http://a:1,https://b:2", "https://b:2, http://a:1"]),
            ),
            ("feature-gates", format!("InitialCorruptCheck={}", spell.boolean(false))),
            ("log-outputs", spell.pick(&["stderr", "default", "stdout,stderr"])),
        ];
        let switches =
            [("enable-grpc-gateway", spell.boolean(true)), ("pre-vote", spell.boolean(false))];

        let mut args = Vec::new();
        let mut variables: Vec<(OsString, OsString)> = Vec::new();
        for (at, (name, value)) in switches.iter().chain(&settings).enumerate() {
            let flag = spell.pick(&["-", "--"]) + name;
            match spell.random.below(3) {
                0 => {
                    let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
                    variables.push((variable.into(), value.into()));
                }
                1 if at >= switches.len() => args.extend([flag, value.clone()]),
                _ => args.push(format!("{flag}={value}")),
            }
        }

        for program in servers() {
            let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
            let spec = cluster.process(0).spec_mut();
            spec.args.extend(args.iter().map(Into::into));
            spec.env.extend(variables.clone());
            cluster.start_all().await;

            let endpoint = &cluster.endpoints()[0];
            let range = r#"{"request_range":{"key":"YQ=="}}"#;
            let txn =
                |count| format!(r#"{{"success":[{}]}}"#, vec![range; count as usize].join(","));
            let put = |bytes: usize| {
                format!(r#"{{"key":"YQ==","value":"{}"}}"#, "AAAA".repeat(bytes / 3))
            };
            let mut statuses = Vec::new();
            for (path, body) in [
                ("txn", txn(operations)),
                ("txn", txn(operations + 1)),
                ("put", put(3000)),
                ("put", put(5000)),
            ] {
                statuses.push(ask(endpoint, &post(&format!("kv/{path}"), &body), false).await.0);
            }
            let status = cluster.status(0).await.expect("get the status");
            let found = (statuses, status.db_size_quota as u64);
            assert_eq!(
                found,
                (vec![200, 400, 200, 400], quota),
                "{program:?} {args:?} {variables:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdutl_accepts_every_spelling_of_its_flags() {
    let cluster = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let directory = cluster.directory();
    let client = format!("etcdctl --endpoints {}", cluster.endpoints()[0]);
    succeed(
        directory,
        &format!("{client} put a b; {client} snapshot save db; ln -s $(command -v balsa) etcdutl"),
    );

    let mut spell = Speller::seeded();
    for round in 0..40 {
        let format = spell.pick(&["simple", "json", "table", "fields"]);
        let mut options = vec![spell.option("write-out", Some('w'), &format)];
        if spell.random.one_in(3) {
            options.push(spell.option("write-out", Some('w'), "json"));
        }
        let restores = round % 8 == 0;
        if restores {
            let bump = spell.integer(1000);
            options.push(spell.option("bump-revision", None, &bump));
            options.push(vec![format!("--mark-compacted={}", spell.boolean(true))]);
            options.push(vec![format!("--skip-hash-check={}", spell.boolean(false))]);
            options.push(spell.option("data-dir", None, "restored"));
        }
        let group = spell.pick(&["snapshot", "snap"]);
        let command = spell.pick(if restores { &["restore", "res"] } else { &["status", "st"] });
        let line = spell.line(&[&group, &command, "db"], if restores { 2 } else { 0 }, options);

        let run = |program: &Path| {
            let output = Command::new(program).args(&line).current_dir(directory).output();
            let output = output.expect("run etcdutl");
            let has_restored = std::fs::remove_dir_all(directory.join("restored")).is_ok();
            let printed = String::from_utf8(output.stdout);
            (output.status.success(), has_restored, printed)
        };
        assert_eq!(run(&directory.join("etcdutl")), run(&tools().join("etcdutl")), "{line:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn json_requests_have_the_same_result_in_every_spelling() {
    let mut json = Json(Speller::seeded());
    let requests: Vec<String> = (0..600).map(|_| json.request()).collect();

    let mut results = Vec::new();
    for program in servers() {
        let node = default_member(&program).await;
        let mut found = Vec::new();
        for request in &requests {
            let (status, body) = ask(&node.endpoints()[0], request, false).await;
            let mut body: Value = serde_json::from_str(&body).expect("the response is JSON");
            let fields = body.as_object_mut().expect("the response is an object");
            // The messages about invalid JSON differ, and so do the terms.
            fields.remove("message");
            fields.get_mut("header").and_then(|header| header.as_object_mut()?.remove("raft_term"));
            found.push((status, body));
        }
        results.push(found);
    }

    for (request, (balsa, etcd)) in requests.iter().zip(results[0].iter().zip(&results[1])) {
        assert_eq!(balsa, etcd, "{request}");
    }
    let accepted = results[1].iter().filter(|(status, _)| *status == 200).count();
    assert!((200..500).contains(&accepted), "etcd has accepted {accepted} requests");
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_get_the_same_response_in_every_spelling() {
    let [balsa, etcd] = servers();
    let (balsa, etcd) = tokio::join!(default_member(&balsa), default_member(&etcd));

    let mut spell = Speller::seeded();
    for _ in 0..200 {
        let path = spell.pick(&[
            "/health",
            "/livez",
            "/readyz",
            "/version",
            "/metrics",
            "/%68ealth",
            "/readyz/non%5flearner",
            "/Health",
        ]);
        let target = spell.pick(&["", "", "http://localhost:2379"])
            + &path
            + &spell.pick(&["", "", "?", "?a=b&", "?serializable=true"]);
        let method = spell.pick(&["GET", "GET", "GET", "HEAD", "OPTIONS"]);
        let mut lines =
            vec![format!("{method} {target} {}", spell.pick(&["HTTP/1.0", "HTTP/1.1"]))];
        lines.push(spell.pick(&[
            "Host: localhost",
            "host:127.0.0.1:2379",
            "HOST:  [::1]:2379 ",
            "Host:",
        ]));
        lines.push(spell.pick(&["Connection: close", "connection:Close", "Connection: TE, close"]));
        for _ in 0..spell.random.below(3) {
            lines.push(spell.pick(&[
                "User-Agent: kube-probe/1.34",
                "Accept: */*",
                "Content-Length: 0",
                "Accept-Encoding: identity",
                "X-Empty:",
                "Upgrade: h2c",
                "X-Name: größe",
            ]));
        }
        let end = spell.pick(&["\r\n", "\n"]);
        let request = lines.join(&end) + &end + &end;

        let expected = ask(&etcd.endpoints()[0], &request, false).await;
        // A half-closed connection is served only for a second, which a stalled process may miss.
        let half_closes = method != "OPTIONS" && spell.random.one_in(2);
        let mut found = ask(&balsa.endpoints()[0], &request, half_closes).await;
        if found.0 == 0 && half_closes {
            found = ask(&balsa.endpoints()[0], &request, true).await;
        }
        assert_eq!(found.0, expected.0, "{request:?}, half-closed: {half_closes}");
        if !matches!(&*path, "/version" | "/metrics") {
            assert_eq!(found.1, expected.1, "{request:?}");
        }
    }
}

/// Generates requests. Now and then, a value is one that etcd rejects.
struct Json(Speller);

impl Json {
    fn request(&mut self) -> String {
        let (path, body) = match self.0.random.below(4) {
            0 => ("kv/put", self.put()),
            1 => ("kv/range", self.range()),
            2 => {
                let id = self.0.random.between(1, i64::MAX as u64);
                let fields = vec![("TTL", self.integer(6000)), ("ID", self.integer(id))];
                ("lease/grant", self.object(fields))
            }
            _ => {
                let compare = vec![
                    ("key", self.bytes()),
                    ("result", self.variant(&["EQUAL", "GREATER", "LESS"])),
                    ("target", self.variant(&["VERSION", "CREATE", "MOD"])),
                    ("mod_revision", self.integer(20)),
                    ("version", self.0.pick(&["null", "null", "null", "null", "1"])),
                ];
                let (put, range) = (self.put(), self.range());
                let [compare, success, failure] =
                    [compare, vec![("request_put", put)], vec![("request_range", range)]]
                        .map(|fields| format!("[{}]", self.object(fields)));
                (
                    "kv/txn",
                    self.object(vec![
                        ("compare", compare),
                        ("success", success),
                        ("failure", failure),
                    ]),
                )
            }
        };
        post(path, &body)
    }

    fn put(&mut self) -> String {
        let fields =
            vec![("key", self.bytes()), ("value", self.bytes()), ("prev_kv", self.boolean())];
        self.object(fields)
    }

    fn range(&mut self) -> String {
        let limit = self.0.random.between(1, 3);
        let fields = vec![
            ("key", self.bytes()),
            ("range_end", "\"AA==\"".to_owned()),
            ("limit", self.integer(limit)),
            ("min_mod_revision", self.integer(0)),
            ("sort_order", self.variant(&["NONE", "ASCEND", "DESCEND"])),
            ("count_only", self.boolean()),
        ];
        self.object(fields)
    }

    fn object(&mut self, mut fields: Vec<(&str, String)>) -> String {
        if self.0.random.one_in(4) {
            fields.push(("unknown", self.0.pick(&["null", "[{\"a\":1e9}]", "\"}\""])));
        }
        self.0.random.shuffle(&mut fields);
        let fields = fields.iter().map(|(name, value)| {
            let mut words = name.split('_');
            let first = words.next().expect("a name has a word").to_owned();
            let camel =
                words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..]);
            let name = self.0.pick(&[name, &*camel, &name.replace('e', "\\u0065")]);
            format!("\"{name}\"{}{value}", self.0.pick(&[":", ": ", "\r\n\t: "]))
        });
        format!("{{{}}}", Vec::from_iter(fields).join(","))
    }

    fn integer(&mut self, number: u64) -> String {
        let quoted = self.0.pick(&[".0", "", "", "e0", ".000E+0", ".0e-0"]);
        let quote = self.0.pick(&["", "\""]);
        let valid = format!("{quote}{number}{quoted}{quote}");
        self.or_odd(
            valid,
            &[
                "1.5",
                "\"+1\"",
                "\"01\"",
                "\" 1\"",
                "\"\"",
                "\"0x1\"",
                "1e19",
                "\"1e-1\"",
                "600e1",
                "\"0.6e4\"",
                "true",
                "[1]",
            ],
        )
    }

    fn bytes(&mut self) -> String {
        let length = self.0.random.between(1, 5);
        let bytes: Vec<u8> =
            (0..length).map(|_| [0xff, 0xfb, b'a'][self.0.random.below(3) as usize]).collect();
        let engines =
            [BASE64_STANDARD, BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE, BASE64_URL_SAFE_NO_PAD];
        let mut text = self.0.random.pick(&engines).expect("there are engines").encode(bytes);
        // etcd counts line breaks when it looks for padding, so it rejects other numbers of them.
        text.insert_str(1, &self.0.pick(&["", "", "\\r\\n\\r\\n"]));
        let valid = format!("\"{}\"", text.replace('/', &self.0.pick(&["/", "\\/"])));
        self.or_odd(
            valid,
            &["\"Y\"", "\"YR==\"", "\"Y Q==\"", "\"+_==\"", "\"YQ==YQ==\"", "97", "null", "[97]"],
        )
    }

    fn boolean(&mut self) -> String {
        let valid = self.0.pick(&["true", "false", "null"]);
        self.or_odd(valid, &["1", "\"true\"", "{}"])
    }

    fn variant(&mut self, names: &[&str]) -> String {
        let number = self.0.random.below(names.len() as u64);
        let valid = self.0.pick(&[
            format!("\"{}\"", names[number as usize]),
            format!("{number}"),
            format!("{number}.0"),
        ]);
        self.or_odd(valid, &["\"1\"", "\"ascend\"", "0.5", "4294967296", "null", "false"])
    }

    fn or_odd(&mut self, valid: String, odd: &[&str]) -> String {
        if self.0.random.one_in(8) { self.0.pick(odd) } else { valid }
    }
}

fn post(path: &str, body: &str) -> String {
    format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Returns the status and the body of the response. The status is 0 if there is no response.
async fn ask(endpoint: &str, request: &str, half_closes: bool) -> (u16, String) {
    let exchange = async {
        let mut stream = TcpStream::connect(endpoint).await?;
        stream.write_all(request.as_bytes()).await?;
        if half_closes {
            stream.shutdown().await?;
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    let response = timeout(STEP_TIMEOUT, exchange).await.expect("the server responds in time");
    let response = response.unwrap_or_else(|error| panic!("{request:?}: {error}"));
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    (head.split(' ').nth(1).map_or(0, |status| status.parse().expect("a status")), body.to_owned())
}
