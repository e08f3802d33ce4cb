//! Performs the routine operations. Their members have host names and mutual TLS.

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::client::Connection;
use balsa_testkit::process::Watches;
use balsa_testkit::process::certificates::{Ca, expire_in};
use balsa_testkit::process::{STEP_TIMEOUT, connect};
use balsa_testkit::{Random, wait};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::dns::NameServers;
use crate::host::{Host, endpoint, host_name, peer_ip};
use crate::rows::{FOLLOWER, LEADER, MEMBERS, Operation};
use crate::run::is_ready;
use crate::{Result, shell};

/// The time between two steps of an operation.
const STEP: Duration = Duration::from_secs(5);
/// When an operation on certificates breaks the members' connections, unless its steps take longer.
const RECONNECT_AFTER: Duration = Duration::from_secs(16);

pub(crate) struct Operator {
    operation: Operation,
    /// Whether the server reads its trusted CAs only when it starts, as etcd does.
    needs_restart_for_ca: bool,
    ca: Ca,
    dns: NameServers,
    /// They stay open until the run ends.
    watches: Vec<Watches>,
}

impl Operator {
    /// Issues the certificates and starts the name servers, once the hosts exist.
    pub(crate) fn new(operation: Operation, server: &Path) -> Result<Operator> {
        let ca = Ca::new(&env::temp_dir(), "ca");
        for member in 0..MEMBERS {
            let file = format!("n{member}");
            let name = host_name(member);
            let [old, new] = [false, true].map(|has_moved| peer_ip(member, has_moved).to_string());
            match operation {
                Operation::ExpiredCertificates => ca.issue_with(&file, &[&name], expire_in::<15>),
                // Both servers reject a peer whose address is neither in DNS nor in its certificate.
                Operation::StaleDns => ca.issue(&file, &[&name, &old, &new]),
                _ => ca.issue(&file, &[&name]),
            }
        }
        let needs_restart_for_ca = server.ends_with("etcd");
        Ok(Operator {
            operation,
            needs_restart_for_ca,
            ca,
            dns: NameServers::start()?,
            watches: Vec::new(),
        })
    }

    /// Performs the operation, and fails if it has no effect.
    ///
    /// TLS checks a certificate only when a connection is opened. An operation on certificates
    /// therefore ends by breaking all connections between the members.
    pub(crate) async fn perform(&mut self, hosts: &mut [Host]) -> Result<()> {
        use Operation::*;
        let start = Instant::now();
        self.perform_steps(hosts).await?;
        if let RenewedCertificates
        | RenewalDuringSnapshot
        | WrongCertificates
        | ExpiredCertificates
        | RenewedCa
        | ReplacedCa = self.operation
        {
            sleep_until(start + RECONNECT_AFTER).await;
            hosts.iter().try_for_each(Host::break_outgoing_connections)?;
        }
        Ok(())
    }

    async fn perform_steps(&mut self, hosts: &mut [Host]) -> Result<()> {
        match self.operation {
            // The router does that.
            Operation::Firewall => {}
            Operation::SharedDisk => hosts.iter().try_for_each(Host::fill_volume)?,
            Operation::Move | Operation::StaleDns => self.move_members(hosts).await?,
            Operation::SlowDns => {
                self.stop_name_servers(1, &hosts[FOLLOWER])?;
                hosts[FOLLOWER].process.kill()?;
                hosts[FOLLOWER].start()?;
            }
            Operation::DeadDns => {
                self.stop_name_servers(2, &hosts[FOLLOWER])?;
                self.renew(0..MEMBERS, host_name).await;
            }
            Operation::RenewedCertificates => self.renew(0..MEMBERS, host_name).await,
            Operation::RenewalDuringSnapshot => {
                self.renew_during_snapshot(&mut hosts[FOLLOWER]).await?
            }
            Operation::WrongCertificates => self.renew(0..MEMBERS, |_| host_name(LEADER)).await,
            Operation::ExpiredCertificates => {
                let has_expired =
                    r#"openssl x509 -checkend 0 -in "$TMPDIR/n2.pem" | grep "will expire""#;
                wait_for_script("the expiry", has_expired).await;
                self.renew([LEADER], host_name).await;
            }
            Operation::RenewedCa => {
                self.ca.renew("ca");
                sleep(STEP).await;
                self.renew(0..MEMBERS, host_name).await;
            }
            Operation::ReplacedCa => {
                let old = std::mem::replace(&mut self.ca, Ca::new(&env::temp_dir(), "new-ca"));
                self.ca.write("ca.pem", old.pem() + &self.ca.pem());
                if self.needs_restart_for_ca {
                    restart_one_by_one(hosts).await?;
                }
                sleep(STEP).await;
                self.renew(0..MEMBERS, host_name).await;
                sleep(STEP).await;
                self.ca.write("ca.pem", self.ca.pem());
            }
            Operation::FewFiles => {
                expect_in_proc(&hosts[LEADER], "limits", " 1024 ")?;
                timeout(3 * STEP, self.connect_watchers(800))
                    .await
                    .map_err(|_| "watchers wait")??;
            }
            Operation::LittleMemory => {
                expect_in_proc(&hosts[LEADER], "cgroup", "balsa-faults-")?;
                self.watches = Watches::open_many(&endpoint(LEADER), 50_000, 1).await;
            }
        }
        Ok(())
    }

    /// Repairs the name servers and the certificates.
    pub(crate) async fn repair(&self, hosts: &[Host]) {
        self.dns.change(|zone| {
            zone.dead_servers = 0;
            zone.addresses = std::array::from_fn(|member| peer_ip(member, hosts[member].has_moved));
        });
        if [Operation::WrongCertificates, Operation::ExpiredCertificates].contains(&self.operation)
        {
            self.renew(0..MEMBERS, host_name).await;
        }
    }

    /// With stale records the leader stays, or no member could find another.
    async fn move_members(&self, hosts: &mut [Host]) -> Result<()> {
        let is_stale = self.operation == Operation::StaleDns;
        for member in (0..MEMBERS).rev().filter(|member| !is_stale || *member != LEADER) {
            let host = &mut hosts[member];
            tokio::task::block_in_place(|| host.process.stop(STEP_TIMEOUT))?;
            host.take_address(member, true)?;
            if !is_stale {
                self.dns.change(|zone| zone.addresses[member] = peer_ip(member, true));
            }
            host.start()?;
            sleep(STEP).await;
        }
        Ok(())
    }

    async fn renew_during_snapshot(&self, follower: &mut Host) -> Result<()> {
        follower.process.kill()?;
        let mut random = Random::new(1);
        for megabyte in 0..30 {
            let value = (0..125_000).flat_map(|_| random.bits().to_le_bytes()).collect();
            let put =
                PutRequest { key: format!("large{megabyte}").into(), value, ..Default::default() };
            Connection::new(&endpoint(LEADER)).put(put, STEP_TIMEOUT).await?;
        }
        sleep(STEP).await;
        follower.start()?;
        sleep(STEP).await;
        self.renew(0..MEMBERS, host_name).await;

        let log = follower.process.spec().log.display();
        let is_installed = format!("grep -E 'snapshot installed|applied snapshot' '{log}'");
        shell(&format!("! {is_installed}"))?;
        wait_for_script("the snapshot", &is_installed).await;
        Ok(())
    }

    fn stop_name_servers(&self, count: usize, host: &Host) -> Result<()> {
        let lookup = format!("timeout 1 getent ahosts {}", host_name(LEADER));
        host.shell(&lookup)?;
        self.dns.change(|zone| zone.dead_servers = count);
        host.shell(&format!("! {lookup}"))
    }

    /// Replaces the certificates of these members, and waits until they present the new ones.
    async fn renew(&self, members: impl IntoIterator<Item = usize>, name: fn(usize) -> String) {
        let members = Vec::from_iter(members);
        for &member in &members {
            self.ca.issue(&format!("n{member}"), &[&name(member)]);
        }
        for member in members {
            let port = endpoint(member).replace(":2379", ":2380");
            let is_presented = format!(
                r#"openssl s_client -connect {port} -servername {} </dev/null | openssl x509 | cmp - "$TMPDIR/n{member}.pem""#,
                host_name(member)
            );
            wait_for_script("the new certificate", &is_presented).await;
        }
    }

    async fn connect_watchers(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let channel = connect(&endpoint(LEADER)).await;
            let mut watch = Watches::open(channel, Default::default()).await?;
            watch.next().await?;
            self.watches.push(watch);
        }
        Ok(())
    }
}

async fn restart_one_by_one(hosts: &mut [Host]) -> Result<()> {
    for (member, host) in hosts.iter_mut().enumerate().rev() {
        tokio::task::block_in_place(|| host.process.stop(STEP_TIMEOUT))?;
        host.start()?;
        wait::until("a ready member", async || is_ready(member).await.then_some(())).await;
    }
    Ok(())
}

async fn wait_for_script(what: &str, script: &str) {
    wait::until(what, async || {
        sleep(STEP / 10).await;
        shell(script)
    })
    .await;
}

fn expect_in_proc(host: &Host, file: &str, text: &str) -> Result<()> {
    let pid = host.process.pid().expect("process is running");
    let has_limit = fs::read_to_string(format!("/proc/{pid}/{file}"))?.contains(text);
    if has_limit { Ok(()) } else { Err("the limit did not take effect".into()) }
}
