//! The machine of a member: its namespaces, its volume, its CPU quota and its process.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use balsa_testkit::process::{Process, Spec};
use balsa_testkit::wait;

use crate::quota::Quota;
use crate::rows::{DiskFault, Fault, MEMBERS, Row};
use crate::volume::Volume;
use crate::{Result, shell};

/// The fields are dropped in this order.
pub(crate) struct Host {
    pub process: Process,
    pub quota: Option<Quota>,
    /// Keeps the namespaces while the member is down.
    holder: Process,
    pub volume: Volume,
    mount_point: PathBuf,
}

/// Where a member's clients reach it. That path has no faults.
pub(crate) fn endpoint(member: usize) -> String {
    format!("10.8.{member}.2:2379")
}

impl Host {
    /// Sets up a host, which takes its device from the router. The member does not run yet.
    pub(crate) fn new(member: usize, row: &Row, server: &Path, logs: &Path) -> Result<Host> {
        let name = format!("n{member}");
        let has = |kind: fn(&Fault) -> bool| row.faults.iter().any(|(fault, _)| kind(fault));
        let quota = has(|fault| matches!(fault, Fault::Cpu(_))).then(Quota::new).transpose()?;

        // With a journal, a sync takes either one flush or two.
        let has_journal = !has(|fault| matches!(fault, Fault::Disk(DiskFault::SlowFlush { .. })));
        let mount_point = env::temp_dir().join(&name);
        let volume = Volume::new(&mount_point.with_extension("img"), has_journal)?;

        let spec = |program: &str, args: Vec<OsString>, log| Spec {
            name: name.clone(),
            program: program.into(),
            args,
            env: Vec::new(),
            log,
        };
        let hold = ["--net", "--mount", "sh", "-c", "echo ready; exec sleep infinity"];
        let mut holder = Process::new(spec(
            "unshare",
            hold.map(Into::into).into(),
            mount_point.with_extension("log"),
        ));
        holder.start()?;
        wait::until_blocking("the namespaces", || holder.log_end() == "ready");

        let pid = holder.pid().expect("process is running");
        let mut args: Vec<OsString> =
            vec!["--net".into(), "--mount".into(), format!("--target={pid}").into()];
        args.extend([
            server.canonicalize()?.into(),
            "--data-dir".into(),
            mount_point.join("data").into(),
        ]);
        args.extend(flags(member).map(Into::into));
        let process = Process::new(spec("nsenter", args, logs.join(format!("{name}.log"))));

        shell(&format!(
            "ip link set peers{member} netns {pid}
             ip link add clients{member} up type veth peer name clients netns {pid}
             ip address add 10.8.{member}.1/24 dev clients{member}"
        ))?;
        let host = Host { process, quota, holder, volume, mount_point };
        host.shell(&format!(
            "ip address add 10.8.{member}.2/24 dev clients
             ip address add {}/24 dev peers{member}
             ip link set lo up; ip link set clients up; ip link set peers{member} up txqueuelen 10000
             ip route replace 10.9.0.0/24 dev peers{member} congctl cubic",
            peer_ip(member)
        ))?;
        host.mount_after("mkdir")?;
        Ok(host)
    }

    /// Starts the member, unless it is running.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.process.start()?;
        let pid = self.process.pid().expect("process is running");
        self.quota.as_ref().map_or(Ok(()), |quota| quota.add(pid))
    }

    /// Kills the member and mounts its volume again, as is needed after errors. Whatever has not
    /// reached the volume is lost, as after a power loss.
    pub(crate) fn reboot(&mut self) -> Result<()> {
        self.process.kill()?;
        self.mount_after("umount")
    }

    fn mount_after(&self, command: &str) -> Result<()> {
        let path = self.mount_point.display();
        self.shell(&format!(r#"{command} "{path}"; mount -t ext4 -o loop,noatime,noinit_itable "{path}.img" "{path}""#))
    }

    fn shell(&self, script: &str) -> Result<()> {
        let pid = self.holder.pid().expect("process is running");
        shell(&format!("nsenter --net --mount --target={pid} sh -ec '{script}'"))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // A process cannot end while it waits for its disk.
        self.volume.set_fault(None);
    }
}

fn peer_ip(member: usize) -> String {
    format!("10.9.0.{}", member + 1)
}

fn flags(member: usize) -> [String; 6] {
    let peer_url = |member| format!("http://{}:2380", peer_ip(member));
    let members: Vec<_> =
        (0..MEMBERS).map(|member| format!("n{member}={}", peer_url(member))).collect();
    [
        format!("--name=n{member}"),
        format!("--listen-client-urls=http://{}", endpoint(member)),
        format!("--advertise-client-urls=http://{}", endpoint(member)),
        format!("--listen-peer-urls={}", peer_url(member)),
        format!("--initial-advertise-peer-urls={}", peer_url(member)),
        format!("--initial-cluster={}", members.join(",")),
    ]
}
