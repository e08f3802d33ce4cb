//! Fencing: makes an etcd or Balsa cluster reject writes, so that its revision stops changing.
//!
//! A fence is the alarm `CORRUPT`, raised for a member that does not exist. It blocks all writes,
//! compactions and lease expiries, and survives restarts. Reads, watches, lease renewals, snapshots
//! and changes to users still work.
//!
//! Each fence uses its own random member id. So a cutover that fails can clear its own fence
//! without clearing the fence of a concurrent cutover.

use balsa_kv_statemachine::Alarm;
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::{AlarmRequest, AlarmType};

use crate::cluster::{Cluster, Connection, Connector, call, random_id};
use crate::error::Error;

/// Whether the alarm `CORRUPT` for this member id is a fence.
pub fn is_fence_id(member: u64) -> bool {
    Alarm::fence(member as u32).member.0 == member
}

/// Fences a cluster, and returns its last revision. Afterwards, a snapshot from any of the
/// connector's endpoints contains every acknowledged write.
///
/// # Errors
///
/// If an endpoint does not respond. The text says whether the cluster may be fenced.
pub async fn fence(connector: &dyn Connector) -> Result<i64, Error> {
    let cluster = Cluster::source(connector);
    let mut connections = Vec::new();
    let mut ids = Vec::new();
    for endpoint in connector.endpoints() {
        let connection = cluster.connect_to(endpoint).await?;
        ids.push(connection.header().await?.cluster_id);
        connections.push(connection);
    }

    ids.dedup();
    if ids.len() != 1 {
        return Err(Error::Rejected("the endpoints must belong to one cluster".to_owned()));
    }

    let raise = async {
        Fence::new().raise(&connections[0]).await?;
        let mut revision = 0;
        for connection in &connections {
            revision = connection.header().await?.revision;
        }
        Ok(revision)
    };
    raise.await.map_err(|error: Error| {
        Error::Unavailable(format!("{error}. The cluster may be fenced: try again, or unfence it"))
    })
}

/// Clears all fences of a cluster, and returns their number. Other alarms stay.
///
/// # Errors
///
/// If no endpoint responds.
pub async fn unfence(connector: &dyn Connector) -> Result<usize, Error> {
    let connection = Cluster::source(connector).connect().await?;
    let (fences, _) = corruption_alarms(&connection).await?;
    for fence in &fences {
        fence.clear(&connection).await?;
    }
    Ok(fences.len())
}

/// A fence, identified by the made-up member id of its alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fence(u64);

impl Fence {
    pub(crate) fn new() -> Fence {
        Fence(Alarm::fence(random_id() as u32).member.0)
    }

    pub(crate) async fn raise(self, connection: &Connection) -> Result<(), Error> {
        alarm(connection, AlarmAction::Activate, self.0).await.map(drop)
    }

    pub(crate) async fn clear(self, connection: &Connection) -> Result<(), Error> {
        alarm(connection, AlarmAction::Deactivate, self.0).await.map(drop)
    }
}

/// Lists the `CORRUPT` alarms of a cluster. Returns the fences, and separately the ids of members
/// that are really corrupt.
pub(crate) async fn corruption_alarms(
    connection: &Connection,
) -> Result<(Vec<Fence>, Vec<u64>), Error> {
    let members = alarm(connection, AlarmAction::Get, 0).await?.into_iter();
    let (fences, corrupt): (Vec<u64>, _) = members.partition(|id| is_fence_id(*id));
    Ok((fences.into_iter().map(Fence).collect(), corrupt))
}

/// Raises, clears or lists the alarm `CORRUPT`, depending on `action`. Returns the member ids of
/// the alarms in the response.
async fn alarm(
    connection: &Connection,
    action: AlarmAction,
    member_id: u64,
) -> Result<Vec<u64>, Error> {
    let request =
        AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
    let response = call(connection.0.maintenance().alarm(request)).await?;
    Ok(response.alarms.iter().map(|alarm| alarm.member_id).collect())
}
