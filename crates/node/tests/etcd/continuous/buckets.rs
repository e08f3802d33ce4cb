//! Archives in a real S3 server, SeaweedFS. These need a `kvctl` with the feature `s3`.

use std::fs;
use std::time::Duration;

use balsa_testkit::binaries::build_with_script;
use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, Process, Spec};
use balsa_testkit::wait::until_blocking;
use tempfile::TempDir;

use super::Archive;
use super::archives::{interrupt_recording, restore_deleted_prefix};
use crate::programs::{QUICK, etcd, run, servers};

const OUTAGE: Duration = Duration::from_secs(60);

/// The server and its clients both take these from the environment.
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "recorder"), ("AWS_SECRET_ACCESS_KEY", "recorder-secret")];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs SeaweedFS, and needs the full build of kvctl; run by `make test-long`"]
async fn a_deleted_prefix_is_restored_from_a_bucket() {
    let server = SeaweedFs::start();
    for (number, program) in servers().iter().enumerate() {
        let source = Cluster::start_on(program, 1, &QUICK).await;
        restore_deleted_prefix(&source, &server.archive(&format!("cluster/{number}"))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 2 minutes, and needs the full build of kvctl; run by `make test-long`"]
async fn a_bucket_that_is_down_for_a_minute_leaves_no_gap() {
    let mut server = SeaweedFs::start();
    let source = Cluster::start_on(&etcd(), 1, &QUICK).await;
    let archive = server.archive("");

    let outage = async |is_down| {
        if is_down {
            server.process.kill().expect("kill SeaweedFS");
            tokio::time::sleep(OUTAGE).await;
        } else {
            server.process.start().expect("start SeaweedFS");
        }
    };
    interrupt_recording(&source, &archive, outage).await;
}

struct SeaweedFs {
    process: Process,
    endpoint: String,
    ports: Vec<u16>,
    // Removed after the process is killed.
    _directory: TempDir,
}

impl SeaweedFs {
    /// Starts a server with the bucket `backups`.
    fn start() -> SeaweedFs {
        let directory = TempDir::new().expect("create temp dir");
        let address = ports::address();
        let mut flags = format!(
            "server -dir={} -ip={ip} -ip.bind={ip} -volume.max=20 -master.volumeSizeLimitMB=64 -s3 \
             -master.telemetry=false -s3.port.iceberg=0 -s3.port={}",
            directory.path().display(),
            address.port(),
            ip = address.ip(),
        );
        let mut ports = vec![address.port()];
        let plain = ["master", "volume", "filer"].map(|part| format!("{part}.port"));
        let grpc = ["master", "volume", "filer", "s3"].map(|part| format!("{part}.port.grpc"));
        for flag in plain.iter().chain(&grpc) {
            let port = ports::address().port();
            flags += &format!(" -{flag}={port}");
            ports.push(port);
        }

        let mut process = Process::new(Spec {
            name: "SeaweedFS".to_owned(),
            program: build_with_script("seaweedfs"),
            args: flags.split_whitespace().map(Into::into).collect(),
            env: CREDENTIALS.map(|(name, value)| (name.into(), value.into())).into(),
            log: directory.path().join("log"),
        });
        process.start().expect("start SeaweedFS");

        let endpoint = format!("http://{address}");
        let [(_, user), (_, secret)] = CREDENTIALS;
        let create = format!(
            "curl --silent --show-error --fail --max-time 20 --aws-sigv4 aws:amz:us-east-1:s3 \
             --user {user}:{secret} --request PUT {endpoint}/backups"
        );
        until_blocking("the bucket", || {
            process.check().expect("SeaweedFS is running");
            run(directory.path(), &create)
        });
        SeaweedFs { process, endpoint, ports, _directory: directory }
    }

    fn archive(&self, prefix: &str) -> Archive {
        let server = [("AWS_ENDPOINT", self.endpoint.as_str()), ("AWS_ALLOW_HTTP", "true")];
        let variables = server.into_iter().chain(CREDENTIALS);
        let variables = variables.map(|(name, value)| (name, value.to_owned())).collect();
        Archive { location: format!("s3://backups/{prefix}"), variables }
    }
}

impl Drop for SeaweedFs {
    /// It leaves a Unix socket behind for most of its ports.
    fn drop(&mut self) {
        let is_ours = |name: &str| {
            name.starts_with("seaweedfs-")
                && self.ports.iter().any(|port| name.ends_with(&format!("-{port}.sock")))
        };
        for entry in fs::read_dir("/tmp").into_iter().flatten().flatten() {
            if is_ours(&entry.file_name().to_string_lossy()) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}
