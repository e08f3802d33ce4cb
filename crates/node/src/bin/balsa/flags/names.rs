//! Makes the library's errors and log messages name this binary's flags.

use balsa_node::config::NodeSettingNames;
use balsa_node::{Node, NodeBuilder, replica};

/// The builder from which every command of the binary starts.
pub(crate) fn node_builder() -> NodeBuilder {
    Node::builder().setting_names(&FLAGS).with_etcd_addressing()
}

/// The flag names that the library's errors use to refer to settings.
pub(crate) const FLAGS: NodeSettingNames = NodeSettingNames {
    replica: replica::SettingNames {
        name: "--name",
        cluster_token: "--initial-cluster-token",
        initial_members: "--initial-cluster",
        advertise_peer: "--initial-advertise-peer-urls",
        listen_peer: "--listen-peer-urls",
        join: "--join",
        read_replica: "--read-replica",
        relocate: "--relocate",
        join_existing: "--initial-cluster-state existing",
        force_new_cluster: "--force-new-cluster",
        force_from_epoch: "--force-from-epoch",
        peer_tls: "--peer-cert-file and --peer-key-file",
        catch_up_log_bytes: "--catch-up-log-bytes",
        application: None,
        approve_restore: |directory| {
            format!("run `balsa approve-restore --data-dir {directory} --yes`")
        },
        add_member: |member| {
            format!("kvctl member add {} --peer-urls={}", member.name, member.peer_urls.join(","))
        },
        credential: "root's current password with --root-password-file",
        add_learner: |member| {
            let urls = member.peer_urls.join(",");
            format!("kvctl member add {} --learner --peer-urls={urls}", member.name)
        },
    },
    data_dir: "--data-dir",
    bump_revision: "--bump-revision 1000000000 --mark-compacted",
    unchecked_file: "--skip-hash-check",
    from_etcd_data_dir: "--from-data-dir",
    etcd_wal_dir: "--wal-dir",
    convert_etcd_data: |directory| {
        format!(
            "`balsa restore --from-data-dir {directory} --data-dir NEW --name NAME \
             --initial-cluster MEMBERS`"
        )
    },
};
