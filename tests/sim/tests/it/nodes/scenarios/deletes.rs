//! Deletes on a disk that could not take the deletion of all keys. Machine 1 is the only voter.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use balsa_kv_statemachine::{DeleteRangeRequest, KeyRange, KvError};
use balsa_sim::nodes::operator::read_replica;
use tokio::time::sleep;

use super::{A_WHILE, Scene, joining, scenario};

#[test]
fn a_delete_is_rejected_if_its_space_is_used_up_while_it_is_measured() {
    scenario(joining(1, 1), async |scene| {
        scene.start_with_long_keys().await;
        let client = &scene.ready(1).await.client;
        assert_eq!(client.delete(long_key(0)).await, Ok(true));

        let mut delete = pin!(client.delete(long_key(1)));
        assert!(delete.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        scene.keep_free(4 << 20).await;
        assert_eq!(delete.await, Err(KvError::TooLarge.into()));
    });
}

#[test]
fn deletes_at_read_replicas_share_the_free_space() {
    let replicas = vec![read_replica(2, 1), read_replica(3, 1)];
    scenario([joining(1, 1), replicas].concat(), async |scene| {
        scene.start_with_long_keys().await;
        let delete = async |number, first, end| {
            let range = KeyRange::between(long_key(first), long_key(end));
            let request = DeleteRangeRequest { range, prev_kv: false };
            let response = scene.ready(number).await.client.delete_range(request).await;
            response.map(|response| response.deleted)
        };

        // Either would fit, but not both.
        let too_large = || Err(KvError::TooLarge.into());
        assert_eq!(tokio::join!(delete(2, 0, 12), delete(3, 12, 24)), (too_large(), too_large()));
        assert_eq!(tokio::join!(delete(2, 0, 3), delete(3, 3, 6)), (Ok(3), Ok(3)));
    });
}

/// A key whose delete writes 2 MiB.
fn long_key(number: u64) -> String {
    format!("{number:02}{}", "k".repeat(1 << 19))
}

impl Scene<'_> {
    /// Puts 24 long keys, and leaves room to delete about two thirds of them.
    async fn start_with_long_keys(&self) {
        self.machine(1).leave_free(300 << 20);
        self.start(&Vec::from_iter(1..=self.world.machines.len() as u64));
        self.wait_for_voters(1).await;

        let client = &self.ready(1).await.client;
        for number in 0..24 {
            client.put(long_key(number), "").await.expect("put");
            sleep(Duration::from_secs(1)).await;
        }
        self.keep_free(82 << 20).await;
    }

    async fn keep_free(&self, bytes: u64) {
        // The first time, the voter reacts with a snapshot, which changes the free space.
        for _ in 0..2 {
            self.machine(1).leave_free(bytes);
            sleep(A_WHILE).await;
        }
    }
}
