//! The machine of a member: its namespaces, its volumes, its CPU quota and its process.

use std::env;
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use balsa_testkit::process::{Process, Spec};
use balsa_testkit::wait;

use crate::quota::Quota;
use crate::rows::{DiskFault, Fault, Operation, Row};
use crate::volume::Volume;
use crate::{Result, dns, shell};

/// The fields are dropped in this order.
pub(crate) struct Host {
    pub process: Process,
    pub quota: Option<Quota>,
    /// Keeps the namespaces while the member is down.
    holder: Process,
    /// Each with its mount point. The first holds the data directory.
    volumes: Vec<(Volume, PathBuf)>,
    /// Whether it has its second address.
    pub has_moved: bool,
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
        let mut quota = None;
        if has(|fault| matches!(fault, Fault::Cpu(_))) {
            quota = Some(Quota::new("cpu")?);
        } else if row.operation == Some(Operation::LittleMemory) {
            quota.insert(Quota::new("memory")?).limit_memory(256)?;
        }

        // A server reads its limits when it starts.
        let mut script: Vec<_> = quota.iter().map(Quota::command_to_enter).collect();
        if row.operation == Some(Operation::FewFiles) {
            script.push("ulimit -n 1024".to_owned());
        }
        script.push(r#"exec "$0" "$@""#.to_owned());

        // A slow flush must delay a sync of the log by the stated time, and no longer. With a
        // journal, a sync takes either one flush or two. On a shared volume, it would also wait
        // for the flushes of the database, which etcd syncs much more often than Balsa does.
        let has_slow_flushes =
            has(|fault| matches!(fault, Fault::Disk(DiskFault::SlowFlush { .. })));
        let directories: &[&str] = if has_slow_flushes { &["data", "wal"] } else { &["data"] };
        let mut volumes = Vec::new();
        let mut directory_flags: Vec<OsString> = Vec::new();
        for directory in directories {
            let mount_point = env::temp_dir().join(format!("{name}-{directory}"));
            let volume = Volume::new(&mount_point.with_extension("img"), !has_slow_flushes)?;
            directory_flags.push(format!("--{directory}-dir").into());
            directory_flags.push(mount_point.join(directory).into());
            volumes.push((volume, mount_point));
        }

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
            env::temp_dir().join(format!("{name}.log")),
        ));
        holder.start()?;
        wait::until_blocking("the namespaces", || holder.log_end() == "ready");

        let pid = holder.pid().expect("process is running");
        let mut args: Vec<OsString> =
            vec!["--net".into(), "--mount".into(), format!("--target={pid}").into()];
        args.extend(["sh", "-ec", &script.join("; ")].map(Into::into));
        args.push(server.canonicalize()?.into());
        args.extend(directory_flags);
        args.extend(flags(member, row).into_iter().map(Into::into));
        let process = Process::new(spec("nsenter", args, logs.join(format!("{name}.log"))));

        shell(&format!(
            "ip link set peers{member} netns {pid}
             ip link add clients{member} up type veth peer name clients netns {pid}
             ip address add 10.8.{member}.1/24 dev clients{member}"
        ))?;
        let mut host = Host { process, quota, holder, volumes, has_moved: false };
        host.shell(&format!(
            r#"ip address add 10.8.{member}.2/16 dev clients
             ip link set lo up; ip link set clients up; ip link set peers{member} up txqueuelen 10000
             printf "nameserver %s\n" {} >"$TMPDIR/resolv.conf"
             mount --bind "$TMPDIR/resolv.conf" /etc/resolv.conf"#,
            dns::SERVERS.join(" ")
        ))?;
        host.take_address(member, false)?;
        host.mount_after("mkdir")?;
        Ok(host)
    }

    /// Starts the member, unless it is running.
    pub(crate) fn start(&mut self) -> Result<()> {
        Ok(self.process.start()?)
    }

    /// Gives the host its first or its second address on the network of the members.
    pub(crate) fn take_address(&mut self, member: usize, has_moved: bool) -> Result<()> {
        self.has_moved = has_moved;
        self.shell(&format!(
            "ip address flush dev peers{member}
             ip address add {}/16 dev peers{member}
             ip route replace 10.9.0.0/16 dev peers{member} congctl cubic
             echo 0 >/proc/sys/net/ipv4/ip_forward",
            peer_ip(member, has_moved)
        ))
    }

    /// Resets the connections that the member has opened to its peers. Fails if there are none, or
    /// if the kernel cannot do that.
    pub(crate) fn break_outgoing_connections(&self) -> Result<()> {
        self.shell("ss --kill --tcp --numeric dport = :2380 | grep ESTAB")
    }

    /// Begins or ends a fault of all volumes.
    pub(crate) fn set_disk_fault(&self, fault: Option<DiskFault>) {
        self.volumes.iter().for_each(|(volume, _)| volume.set_fault(fault));
    }

    /// Whether a fault has delayed or failed a request to any volume.
    pub(crate) fn has_disk_fault_taken_effect(&self) -> bool {
        self.volumes.iter().any(|(volume, _)| volume.has_taken_effect())
    }

    /// Fills the data directory's volume until only the blocks that are reserved for root are left.
    pub(crate) fn fill_volume(&self) -> Result<()> {
        let path = self.volumes[0].1.display();
        self.shell(&format!(r#"cd "{path}"; fallocate -l $(($(stat -fc "%a * %S" .))) other"#))
    }

    /// Kills the member and mounts its volumes again, as is needed after errors. Whatever has not
    /// reached a volume is lost, as after a power loss.
    pub(crate) fn reboot(&mut self) -> Result<()> {
        self.process.kill()?;
        self.mount_after("umount")
    }

    fn mount_after(&self, command: &str) -> Result<()> {
        self.volumes.iter().try_for_each(|(_, mount_point)| {
            let path = mount_point.display();
            self.shell(&format!(r#"{command} "{path}"; mount -t ext4 -o loop,noatime,noinit_itable "{path}.img" "{path}""#))
        })
    }

    pub(crate) fn shell(&self, script: &str) -> Result<()> {
        let pid = self.holder.pid().expect("process is running");
        shell(&format!("nsenter --net --mount --target={pid} sh -ec '{script}'"))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // A process cannot end while it waits for its disk.
        self.set_disk_fault(None);
    }
}

/// The router looks only at the last byte.
pub(crate) fn peer_ip(member: usize, has_moved: bool) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, has_moved.into(), member as u8 + 1)
}

pub(crate) fn host_name(member: usize) -> String {
    format!("n{member}.test")
}

fn flags(member: usize, row: &Row) -> Vec<String> {
    let has_tls_and_names = row.operation.is_some();
    let scheme = if has_tls_and_names { "https" } else { "http" };
    let host = |member| {
        if has_tls_and_names { host_name(member) } else { peer_ip(member, false).to_string() }
    };
    let peer_url = |member| format!("{scheme}://{}:2380", host(member));
    let members: Vec<_> =
        (0..row.members).map(|member| format!("n{member}={}", peer_url(member))).collect();
    let mut flags = vec![
        format!("--name=n{member}"),
        format!("--listen-client-urls=http://{}", endpoint(member)),
        format!("--advertise-client-urls=http://{}", endpoint(member)),
        format!("--listen-peer-urls={scheme}://0.0.0.0:2380"),
        format!("--initial-advertise-peer-urls={}", peer_url(member)),
        format!("--initial-cluster={}", members.join(",")),
    ];
    if row.operation == Some(Operation::RenewalDuringSnapshot) {
        flags.extend(["--snapshot-count=100", "--snapshot-catchup-entries=100"].map(String::from));
    }
    if has_tls_and_names {
        let directory = env::temp_dir().display().to_string();
        flags.extend([
            format!("--peer-cert-file={directory}/n{member}.pem"),
            format!("--peer-key-file={directory}/n{member}.key"),
            format!("--peer-trusted-ca-file={directory}/ca.pem"),
            "--peer-client-cert-auth".to_owned(),
        ]);
    }
    flags
}
