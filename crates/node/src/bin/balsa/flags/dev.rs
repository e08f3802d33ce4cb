//! The flags of `balsa dev`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::args::{FlagError, parse_args};
use super::table::{Flag, Kind, implemented};
use super::values::Values;

/// The difference between the port numbers of consecutive nodes.
const PORT_DISTANCE: u16 = 10;
/// The maximum number of nodes. More would only be slower on one machine.
const MAX_NODES: u16 = 9;
/// The maximum number of read replicas.
const MAX_READ_REPLICAS: u16 = 16;

const NODES: Flag = implemented("nodes", Kind::Number, "3", "number of nodes: odd, at most 9");
const READ_REPLICAS: Flag = implemented(
    "read-replicas",
    Kind::Number,
    "0",
    "number of additional read replicas, at most 16",
);
const BASE_PORT: Flag =
    implemented("base-port", Kind::Number, "2379", "client port of the first node");
const HOST: Flag =
    implemented("host", Kind::Text, "127.0.0.1", "IP address that all nodes listen on");
const DATA_DIR: Flag =
    implemented("data-dir", Kind::Text, "balsa-dev", "directory for the nodes' data and logs");
const DEMO: Flag = implemented(
    "demo",
    Kind::Bool,
    "false",
    "add sample data and a light load; the default directory is then balsa-demo",
);
const FORCE_NEW_CLUSTER: Flag = implemented(
    "force-new-cluster",
    Kind::Bool,
    "false",
    "after a majority has lost its data: continue with the newest data that is left",
);

pub(crate) const DEV_FLAGS: &[Flag] =
    &[NODES, READ_REPLICAS, BASE_PORT, HOST, DATA_DIR, DEMO, FORCE_NEW_CLUSTER];

/// The settings of `balsa dev`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DevConfig {
    /// The number of voters: odd, 9 at most.
    pub nodes: u16,
    /// The number of read replicas, which are numbered after the voters.
    pub read_replicas: u16,
    /// The first node's client port. Its peer port is the next one.
    pub base_port: u16,
    /// The address that all nodes listen on.
    pub host: IpAddr,
    /// The directory for the data of all nodes.
    pub data_dir: PathBuf,
    /// Whether to add sample data and a light load.
    pub is_demo: bool,
    /// Whether to start the cluster even if a majority of the voters have lost their data.
    pub force_new_cluster: bool,
}

impl DevConfig {
    /// Parses the command line after `balsa dev`; `None` if it asks for help.
    pub(crate) fn read(
        line: impl IntoIterator<Item = String>,
    ) -> Result<Option<DevConfig>, FlagError> {
        let line = parse_args(line, DEV_FLAGS, 0)?;
        if line.help {
            return Ok(None);
        }

        let values = Values::verbatim(line.flags);

        let nodes = values.get(NODES);
        let count =
            nodes.text.parse().ok().filter(|count: &u16| count % 2 == 1 && *count <= MAX_NODES);
        let nodes = count.ok_or_else(|| nodes.invalid("it must be an odd number, at most 9"))?;

        let replicas = values.get(READ_REPLICAS);
        let count = replicas.text.parse().ok().filter(|count| *count <= MAX_READ_REPLICAS);
        let read_replicas = count.ok_or_else(|| replicas.invalid("it must be from 0 to 16"))?;

        let port = values.get(BASE_PORT);
        let last_port =
            |base: &u16| base.checked_add((nodes + read_replicas - 1) * PORT_DISTANCE + 1);
        let base = port.text.parse().ok().filter(|base| *base > 0 && last_port(base).is_some());
        let base_port =
            base.ok_or_else(|| port.invalid("all ports must be between 1 and 65535"))?;

        let host = values.get(HOST);
        let host = host.text.parse().map_err(|_| host.invalid("it is not an IP address"))?;

        let is_demo = values.get(DEMO).switch()?;
        let has_directory = values.is_given(DATA_DIR);
        let data_dir = if is_demo && !has_directory { "balsa-demo" } else { values.text(DATA_DIR) };
        if data_dir.is_empty() || data_dir.starts_with('-') {
            return Err(values.get(DATA_DIR).invalid("it must name a directory"));
        }

        Ok(Some(DevConfig {
            nodes,
            read_replicas,
            base_port,
            host,
            data_dir: data_dir.into(),
            is_demo,
            force_new_cluster: values.get(FORCE_NEW_CLUSTER).switch()?,
        }))
    }

    /// Returns the flags that produce these settings. Flags with their default values are left out.
    pub(crate) fn to_flags(&self) -> Vec<String> {
        let mut words = Vec::new();
        for (flag, value) in [
            (NODES, self.nodes.to_string()),
            (READ_REPLICAS, self.read_replicas.to_string()),
            (BASE_PORT, self.base_port.to_string()),
            (HOST, self.host.to_string()),
            (DATA_DIR, self.data_dir.display().to_string()),
            (DEMO, self.is_demo.to_string()),
            (FORCE_NEW_CLUSTER, self.force_new_cluster.to_string()),
        ] {
            // With `--demo` the default directory differs, so always include the flag.
            if value != flag.default || (flag == DATA_DIR && self.is_demo) {
                words.push(flag.to_string());
                words.extend((flag.kind != Kind::Bool).then_some(value));
            }
        }
        words
    }

    /// The same settings with `--force-new-cluster`.
    pub(crate) fn forced(&self) -> DevConfig {
        DevConfig { force_new_cluster: true, ..self.clone() }
    }

    /// The same settings with higher base ports, in steps of 1,000.
    pub(crate) fn on_other_ports(&self) -> impl Iterator<Item = DevConfig> {
        let highest = u16::MAX - self.members() * PORT_DISTANCE;
        let ports = (self.base_port..highest).step_by(1000).skip(1);
        ports.map(|base_port| DevConfig { base_port, ..self.clone() })
    }

    /// Every name that a node can have, up to the maximum numbers of voters and read replicas.
    pub(crate) fn all_names() -> impl Iterator<Item = String> {
        (0..MAX_NODES + MAX_READ_REPLICAS).map(|node| name(node, MAX_NODES))
    }

    /// The number of voters and read replicas.
    pub(crate) fn members(&self) -> u16 {
        self.nodes + self.read_replicas
    }

    /// A node's name: `n1` for the first voter, and `r1` for the first read replica.
    pub(crate) fn name(&self, node: u16) -> String {
        name(node, self.nodes)
    }

    /// The index of the node with this name, or `None` if these settings have no such node.
    pub(crate) fn index_of(&self, name: &str) -> Option<u16> {
        (0..self.members()).find(|node| self.name(*node) == name)
    }

    /// A node's client port. The first node is 0.
    pub(crate) fn client_port(&self, node: u16) -> u16 {
        self.base_port + node * PORT_DISTANCE
    }

    /// A node's peer port.
    pub(crate) fn peer_port(&self, node: u16) -> u16 {
        self.client_port(node) + 1
    }

    /// The URL of a node's peer port.
    pub(crate) fn peer_url(&self, node: u16) -> String {
        format!("http://{}", SocketAddr::new(self.host, self.peer_port(node)))
    }
}

fn name(node: u16, voters: u16) -> String {
    match node.checked_sub(voters) {
        Some(replica) => format!("r{}", replica + 1),
        None => format!("n{}", node + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Option<DevConfig>, FlagError> {
        DevConfig::read(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn the_ports_follow_those_of_etcd() {
        let settings =
            read("").expect("the defaults are valid").expect("the flags do not ask for help");
        assert_eq!(settings.nodes, 3);
        assert_eq!((settings.client_port(0), settings.peer_port(0)), (2379, 2380));
        assert_eq!((settings.client_port(2), settings.peer_port(2)), (2399, 2400));
    }

    #[test]
    fn the_last_of_duplicate_flags_counts() {
        let settings = read("--nodes 3 --nodes=5")
            .expect("the flags are valid")
            .expect("the flags do not ask for help");
        assert_eq!(settings.nodes, 5);
        assert_eq!(read("-h"), Ok(None));
    }

    #[test]
    fn invalid_clusters_are_rejected() {
        for line in [
            "--nodes 2",
            "--nodes 11",
            "--nodes 0",
            "--nodes x",
            "--read-replicas 17",
            "--read-replicas 1 --base-port 65514",
            "--base-port 0",
            "--base-port 65515",
            "--host localhost",
            "--name a",
            "--data-dir=",
            "--data-dir --demo",
        ] {
            assert!(read(line).is_err(), "{line}");
        }
        assert!(read("--base-port 65514").is_ok());
    }
}
