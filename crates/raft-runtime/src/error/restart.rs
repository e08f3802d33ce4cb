//! Decides whether a program should start its node again by itself after an error.

use super::{NodeError, StartError};
use crate::config::ClusterConfig;

/// How a node goes on after an error that needs no operator. In most cases the next start then
/// begins again with an empty directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    /// Start the node again.
    AtOnce,
    /// Call [`replace_member`](crate::Settings::replace_member) first. Its outcome says whether to
    /// start the node again.
    AfterReplacement,
}

impl NodeError {
    /// How a node with these settings goes on; `None` if the program should report the error.
    pub fn restart(&self, cluster: &ClusterConfig) -> Option<Restart> {
        if matches!(self, NodeError::ClusterLost)
            || (cluster.read_replica && self.restarts_read_replica())
        {
            return Some(Restart::AtOnce);
        }
        let is_replaceable = cluster.replace_if_damaged && self.may_need_replacement();
        is_replaceable.then_some(Restart::AfterReplacement)
    }
}

impl StartError {
    /// How a node with these settings goes on; `None` if the program should report the error.
    pub fn restart(&self, cluster: &ClusterConfig) -> Option<Restart> {
        match self {
            StartError::Ended(error) => error.restart(cluster),
            StartError::SetAside => Some(Restart::AtOnce),
            error => {
                let is_replaceable = cluster.replace_if_damaged && error.may_need_replacement();
                is_replaceable.then_some(Restart::AfterReplacement)
            }
        }
    }
}
