//! The last step of a start: opens the peer port, and spawns the tasks that need it.

use std::sync::Arc;

use balsa_raft_core::Random;
use balsa_raft_net::{ApplicationService, PeerService};

use super::join::JoinTask;
use super::port::PeerPort;
use super::sole_voter::SoleVoterCheck;
use super::{StartReport, address, force_new_cluster, initial_members};
use crate::directory::Owner;
use crate::error::StartError;
use crate::identity::ClusterRecord;
use crate::joining::survey;
use crate::replica::{NodeMemberService, Replica};
use crate::settings::Settings;
use crate::watermark::Moment;

/// A node whose replica runs, and whose peer port is not open yet.
pub struct StartedNode<R> {
    /// The node.
    pub node: Replica<R>,
    /// What the node found when it started.
    pub report: StartReport,
    pub(super) settings: Settings,
    pub(super) port: PeerPort,
    pub(super) owner: Owner,
    pub(super) join_task: Option<JoinTask>,
    pub(super) record: ClusterRecord,
}

impl<R: Send + 'static> StartedNode<R> {
    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Opens the peer port. This is the last step of a start, because incoming calls are checked
    /// against the membership.
    ///
    /// `application` handles the application-specific calls that other members make to this node.
    ///
    /// # Errors
    ///
    /// [`StartError::Listen`] if the port cannot be opened, or [`StartError::Storage`] if the node
    /// has forced a new cluster but cannot record that on disk. The node is then shut down.
    pub async fn listen(
        self,
        application: Option<Arc<dyn ApplicationService>>,
    ) -> Result<Replica<R>, StartError> {
        let StartedNode { node, settings, port, owner, join_task, record, .. } = self;
        let listening = async {
            force_new_cluster::finish(&settings, &record)?;
            // The watermark has the times of the record, which is final only now.
            node.handle.write_watermark(Moment::Running).await;
            node.handle.spawn_until_ended(Arc::clone(&node.handle).follow_log());

            let runtime = node.runtime.handle();
            if node.handle.has_peer_port {
                let members = Arc::new(NodeMemberService(Arc::downgrade(&node.handle)));
                port.listen(PeerService::running(node.handle.links.own, members, application))
                    .await?;

                let listed =
                    settings.cluster.initial_members.iter().flat_map(|member| &member.peer_urls);
                let urls = listed.chain(&settings.cluster.join).cloned().collect();
                runtime.spawn(survey::contact_members(Arc::clone(&node.handle), urls));

                let membership = node.handle.workers.status().membership;
                if membership.members.is_empty() && settings.cluster.joins_by_itself() {
                    runtime.spawn(survey::stop_if_cluster_is_lost(
                        Arc::clone(&node.handle),
                        settings.cluster.join.clone(),
                        settings.data_dir.clone(),
                        record.clone(),
                    ));
                }
                if let Some(check) =
                    SoleVoterCheck::new(&settings, &record, &membership, owner.node)
                {
                    runtime.spawn(check.while_running(Arc::clone(&node.handle)));
                }

                let bootstrap = initial_members::Bootstrap::new(&settings, owner)?;
                match join_task {
                    Some(join_task) => runtime.spawn(join_task.finish(Arc::clone(&node.handle))),
                    None => runtime.spawn(
                        bootstrap.watch_for_other_cluster(runtime.clone(), node.workers.handle()),
                    ),
                };
            }
            runtime.spawn(Arc::clone(&node.handle.health).run(Random::new(settings.random()?)));
            Ok(())
        };

        match listening.await {
            Ok(()) => {
                if settings.listens_at_own_urls {
                    let addresses = &settings.cluster.addresses;
                    address::wait_until_address_is_recorded(&node.handle, addresses).await;
                }
                Ok(node)
            }
            Err(error) => Err(node.abandon(error).await),
        }
    }
}
