//! Every repair ends, once the fault has passed (docs/adr/0027-repairs.md).

use std::time::Duration;

use super::machine::Machine;
use super::property;
use super::world::World;

/// This allows for a copy of the state that times out once, and for the longest backoff. It is far
/// shorter than the rest before the scrub's first pass, which therefore cannot help.
const DEADLINE: Duration = Duration::from_secs(150);

/// Checks that a machine with damage becomes intact, or tells the operator what to do. The cluster
/// must have an intact leader, or need none for the repair.
pub async fn check_repair_ends(world: &World, machine: &Machine) {
    let has_ended = || machine.is_intact() || machine.complaint().is_some();
    if !world.wait_for(DEADLINE, has_ended).await {
        let damage = machine.node().and_then(|node| node.client.cluster().replica().damage());
        let what = format!("it {}, and knows of {damage:?}", machine.describe());
        world.fail(machine.id, property::REPAIRS_END, what);
        std::future::pending().await
    }
}
