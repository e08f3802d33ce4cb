//! The methods that the node builders of `balsa-raft` and `balsa-node` have in common.

/// Expands to the methods of a builder that has its [`Settings`](crate::Settings) in the field
/// `settings`.
///
/// This is a macro rather than a trait, so that users need no import to call the methods, and find
/// them on the builder's own page. The caller must import the types that the methods name, which
/// the links in their documentation need too.
#[doc(hidden)]
#[macro_export]
macro_rules! builder_methods {
    () => {
        /// The member's name, which must be unique in its cluster; `default` by default.
        pub fn name(mut self, name: impl Into<String>) -> Self {
            self.settings.name = name.into();
            self
        }

        /// The directory for all data; `default.balsa` by default. It is created if it does not
        /// exist, and only one node at a time can use it.
        pub fn data_dir(mut self, data_dir: impl Into<DataDir>) -> Self {
            self.settings.data_dir = data_dir.into();
            self
        }

        /// The address at which the other members reach this node, such as `10.0.0.1:2380`.
        ///
        /// The node also listens on this address, unless [`NetworkConfig`] sets other listen
        /// addresses. If the node is the cluster's only voter, its address may change from one
        /// start to the next.
        ///
        /// A node with an address, an empty data directory, and neither [`join`](Self::join) nor
        /// [`initial_members`](Self::initial_members) bootstraps a cluster that others can join.
        pub fn address(self, address: impl Display) -> Self {
            self.cluster(|cluster| cluster.addresses = vec![address.to_string()])
        }

        /// Lists the [members of a new cluster](ClusterConfig::initial_members), each with its name
        /// and its address. The node listens on its own address in this list, unless
        /// [`NetworkConfig`] sets other listen addresses.
        pub fn initial_members(
            self,
            members: impl IntoIterator<Item = (impl Into<String>, impl Display)>,
        ) -> Self {
            let members = members.into_iter().map(|(name, url)| InitialMember::new(name, [url]));
            self.cluster(|cluster| cluster.initial_members.extend(members))
        }

        /// [Joins](ClusterConfig::join) the cluster that has a member at one of these addresses.
        pub fn join(self, addresses: impl IntoIterator<Item = impl Display>) -> Self {
            let addresses = addresses.into_iter().map(|address| address.to_string());
            self.cluster(|cluster| cluster.join.extend(addresses))
        }

        /// [Joins](Self::join) as a [read replica](ClusterConfig::read_replica), which serves
        /// clients but never votes.
        pub fn read_replica(self) -> Self {
            self.cluster(|cluster| cluster.read_replica = true)
        }

        /// Changes the settings for bootstrapping, joining or repairing a cluster.
        pub fn cluster(mut self, change: impl FnOnce(&mut ClusterConfig)) -> Self {
            self.settings.cluster.change(change);
            self
        }

        /// Changes the timing or the limits of the protocol.
        pub fn raft(mut self, change: impl FnOnce(&mut RaftConfig)) -> Self {
            change(&mut self.settings.raft);
            self
        }

        /// Changes the stores of the log and the snapshots, or the disk reserve.
        pub fn storage(mut self, change: impl FnOnce(&mut StorageConfig)) -> Self {
            change(&mut self.settings.storage);
            self
        }

        /// Changes the listen addresses, TLS or the whole transport between members.
        pub fn network(mut self, change: impl FnOnce(&mut NetworkConfig)) -> Self {
            change(&mut self.settings.network);
            self
        }

        /// Sets an observer, a token that cancels the start, or a simulated environment.
        pub fn runtime(mut self, change: impl FnOnce(&mut RuntimeConfig)) -> Self {
            change(&mut self.settings.runtime);
            self
        }
    };
}
