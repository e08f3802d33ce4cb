//! `balsa dev --demo`: sample data and a light load, so that the console has something to show.
//!
//! The load uses the JSON gateway like any other client, so it appears in the members' metrics.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const SERVICES: [&str; 5] = ["cart", "checkout", "inventory", "payments", "search"];
/// The last key of the sample data to be written. If this key exists, the sample data is complete.
const README: &str = "/README";
/// How many jobs stay in the queue.
const QUEUE_LENGTH: u64 = 40;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes the sample data unless it exists, and starts one client for each member.
pub(crate) async fn start(members: &[SocketAddr]) -> io::Result<()> {
    let mut gateway = Gateway::connect(members[0]).await?;

    if gateway.call("kv/range", json!({ "key": base64(README) })).await?["kvs"].is_null() {
        // Create users and roles, but leave authentication off. Errors are ignored, because an
        // interrupted start may have created them already.
        for (user, role, prefix) in [("deployer", "config", "/config"), ("worker", "jobs", "/jobs")]
        {
            let key = base64(format!("{prefix}/"));
            let range_end = base64(format!("{prefix}0"));
            let perm = json!({ "permType": "READWRITE", "key": key, "range_end": range_end });

            for (path, request) in [
                ("auth/role/add", json!({ "name": role })),
                ("auth/role/grant", json!({ "name": role, "perm": perm })),
                ("auth/user/add", json!({ "name": user, "options": { "no_password": true } })),
                ("auth/user/grant", json!({ "user": user, "role": role })),
            ] {
                let _ = gateway.call(path, request).await;
            }
        }

        for (key, value) in sample_data() {
            gateway.put(&key, value, &Value::Null).await?;
        }
    }

    for (number, &member) in members.iter().enumerate() {
        tokio::spawn(async move {
            // Reconnect after any error, since users are invited to kill members and revoke leases.
            loop {
                let _ = run_client(member, number).await;
                sleep(Duration::from_secs(1)).await;
            }
        });
    }
    Ok(())
}

/// Simulates an application: registers services under a lease, then keeps reading configuration
/// keys and adding and deleting jobs.
async fn run_client(member: SocketAddr, number: usize) -> io::Result<()> {
    let mut gateway = Gateway::connect(member).await?;
    let lease = gateway.call("lease/grant", json!({ "TTL": 30 })).await?["ID"].take();

    for (index, service) in SERVICES.iter().enumerate() {
        let key = format!("/services/{service}/instance-{number}");
        let address = format!("10.0.{index}.{}:8080", 10 + number);
        gateway.put(&key, json!({ "address": address, "weight": 100 }).to_string(), &lease).await?;
    }
    gateway.put(&format!("/locks/worker-{number}"), "", &lease).await?;

    let job = |step: u64| format!("/jobs/worker-{number}/{:04}", step % 10_000);
    for step in QUEUE_LENGTH.. {
        let service = SERVICES[step as usize % SERVICES.len()];
        for name in ["settings.json", "features", "limits", "overrides"] {
            let key = base64(format!("/config/{service}/{name}"));
            gateway.call("kv/range", json!({ "key": key })).await?;
        }

        let task = json!({ "id": step, "service": service, "action": "reindex" });
        gateway.put(&job(step), task.to_string(), &lease).await?;
        gateway.call("kv/deleterange", json!({ "key": base64(job(step - QUEUE_LENGTH)) })).await?;

        if step % 10 == 0 {
            let status = json!({ "worker": number, "completed": step - QUEUE_LENGTH });
            gateway.put(&format!("/status/worker-{number}"), status.to_string(), &lease).await?;
            gateway.call("lease/keepalive", json!({ "ID": lease })).await?;
        }

        // The rate swings, so that the charts move.
        let swing = (step as f64 / 40.0 + number as f64 / 2.0).sin();
        sleep(Duration::from_secs_f64(0.15 + 0.08 * swing)).await;
    }
    Ok(())
}

/// The sample keys, with values in various formats. Some keys are listed several times, so that
/// they have a history.
fn sample_data() -> Vec<(String, Vec<u8>)> {
    let mut data = Vec::new();
    let mut add = |key: &str, value: &[u8]| data.push((key.to_owned(), value.to_vec()));

    for (index, service) in SERVICES.iter().enumerate() {
        for (replicas, timeout_ms, level) in [(2, 500, "info"), (4, 500, "debug"), (6, 800, "info")]
        {
            let settings = json!({
                "service": service,
                "replicas": replicas + index,
                "log_level": level,
                "database": { "host": format!("{service}.db.internal"), "pool_size": 4 * replicas },
                "http": { "port": 8080, "timeout_ms": timeout_ms, "compression": true },
                "regions": ["eu-west", "us-east"],
            });
            add(&format!("/config/{service}/settings.json"), settings.to_string().as_bytes());
        }

        add(&format!("/config/{service}/features"), b"new-pricing=on\ndark-launch=off\n");
        add(&format!("/secrets/{service}/database-password"), b"correct horse battery staple");

        for replica in 1..=8 {
            let name = format!("{service}-7d9f8-{replica}");
            add(&format!("/registry/pods/shop/{name}"), &pod(&name, service, replica));
        }
    }

    let routes =
        "routes:\n  - path: /cart\n    service: cart\n  - path: /pay\n    service: payments\n";
    add("/config/gateway/routes.yaml", routes.as_bytes());
    add(
        "/config/gateway/bloom-filter",
        &(0..=255).map(|n: u8| n.wrapping_mul(73)).collect::<Vec<_>>(),
    );

    for user in 0..300 {
        let profile = json!({ "id": user, "plan": if user % 7 == 0 { "team" } else { "free" } });
        add(&format!("/users/{user:05}"), profile.to_string().as_bytes());
    }

    add(README, b"This is sample data. Turn on editing and change anything, or kill a member.\n");
    data
}

/// Encodes a pod as a Kubernetes API server stores it. The field numbers come from Kubernetes'
/// `.proto` files.
fn pod(name: &str, service: &str, node: u32) -> Vec<u8> {
    let text = |number, text: &str| field(number, &[text.into()]);
    let label = field(11, &[text(1, "app"), text(2, service)]);
    let metadata = field(1, &[text(1, name), text(3, "shop"), label]);
    let container = field(2, &[text(1, service), text(2, &format!("example.com/{service}:1.4.2"))]);
    let spec = field(2, &[container, text(3, "Always"), text(10, &format!("node-{node}"))]);
    let status = field(3, &[text(1, "Running"), text(6, &format!("10.244.{node}.17"))]);
    let kind = field(1, &[text(1, "v1"), text(2, "Pod")]);
    [b"k8s\0".to_vec(), kind, field(2, &[metadata, spec, status])].concat()
}

/// A length-delimited protobuf field with a number below 16.
fn field(number: u8, parts: &[Vec<u8>]) -> Vec<u8> {
    let content = parts.concat();
    let mut bytes = vec![number << 3 | 2];
    let mut length = content.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    [bytes, vec![length as u8], content].concat()
}

fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// A connection to the JSON gateway of a member.
struct Gateway(BufReader<TcpStream>);

impl Gateway {
    async fn connect(member: SocketAddr) -> io::Result<Gateway> {
        Ok(Gateway(BufReader::new(TcpStream::connect(member).await?)))
    }

    async fn put(&mut self, key: &str, value: impl AsRef<[u8]>, lease: &Value) -> io::Result<()> {
        let request = json!({ "key": base64(key), "value": base64(value), "lease": lease });
        self.call("kv/put", request).await.map(drop)
    }

    /// Calls an API method through the gateway. If the method streams its response, the response is
    /// discarded.
    async fn call(&mut self, path: &str, request: Value) -> io::Result<Value> {
        timeout(REQUEST_TIMEOUT, self.exchange(path, &request.to_string())).await?
    }

    async fn exchange(&mut self, path: &str, body: &str) -> io::Result<Value> {
        let head =
            format!("POST /v3/{path} HTTP/1.1\r\nhost: demo\r\ncontent-length: {}", body.len());
        self.0.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;

        let head = self.read_through("\r\n\r\n").await?.to_ascii_lowercase();
        let length =
            head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        if length.is_some() {
            self.0.read_exact(&mut body).await?;
        } else {
            self.read_through("\r\n0\r\n\r\n").await?;
        }

        if head.starts_with("http/1.1 200") {
            Ok(serde_json::from_slice(&body).unwrap_or_default())
        } else {
            Err(io::Error::other(String::from_utf8_lossy(&body)))
        }
    }

    async fn read_through(&mut self, end: &str) -> io::Result<String> {
        let mut text = String::new();
        while !text.ends_with(end) {
            if self.0.read_line(&mut text).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(text)
    }
}
