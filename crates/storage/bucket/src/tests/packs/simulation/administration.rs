//! What people and their tools do to the simulated bucket, and what must hold a minute after the
//! nodes have noticed.

use std::slice::from_ref;

use bbb_bucket_layout::keys::ObjectKind;
use bbb_bucket_packs::internals::entries_in;
use bbb_digest::{Digest, Function};
use bytes::Bytes;
use object_store::{ObjectStoreExt as _, path::Path};

use super::*;
use crate::tests::packs::quota::Counting;

impl Simulation {
    pub(super) async fn administer(&mut self, node: &Node) {
        match below(8) {
            0 => {
                let Ok(command) = self.world.try_maintenance().await else { return };
                let repair = async move { drop(command.check(true, &drop).await) };
                node.group.spawn_until_stop("repair", repair);
            }
            1 if self.has_deletions => {
                let quota_bytes = self.world.stored_bytes().await + below(1000) as u64;
                let counting = [Counting::Exact, Counting::Every(up_to(MINUTE))][below(2)];
                self.world.quota.set(quota_bytes, counting);
                self.is_disturbed = true;
            }
            2 | 3 => self.world.quota.lift(),
            4 => {
                let job = self.start().await;
                self.write_blobs(&job).await;
                sleep(up_to(MINUTE)).await;
                job.group.shut_down(MINUTE).await;
            }
            _ if self.has_deletions => self.delete_objects().await,
            _ => {}
        }
    }

    async fn delete_objects(&mut self) {
        let folder = ["", "v1", "v2/packs", "v2/packs", "v2/index", "v2/state"][below(6)];
        let one_in = [1, 2, 8][below(3)];
        self.is_disturbed = true;
        for meta in self.world.list(folder).await {
            if below(one_in) == 0 {
                if let Ok(object) = self.world.server.get(&meta.location).await {
                    self.withdraw_promises(&meta.location, &object.bytes().await.unwrap());
                }
                self.world.server.delete(&meta.location).await.unwrap();
            }
        }
    }

    /// Withdraws the promises for what has an entry in `key`, if that is a pack.
    fn withdraw_promises(&mut self, key: &Path, object: &Bytes) {
        let Some(has) = entries_in(key, object) else { return };
        let deleted = self.blobs.extract_if(.., |(blob, _)| {
            blob.bytes.len() > MAX_CHUNK_BYTES || has(ObjectKind::Blob, blob.digest)
        });
        self.deleted.extend(deleted.map(|(blob, _)| blob));
        for (action, outcomes) in &mut self.results {
            if has(ObjectKind::Result, Digest::of(Function::Blake3, action.as_bytes())) {
                outcomes.acknowledged = None;
            }
        }
    }

    /// Has one node notice the deletions. A minute later, no node may drop the upload of a deleted
    /// blob.
    pub(super) async fn recover(&mut self) {
        for (key, pack) in self.world.quota.take_deleted_packs() {
            self.withdraw_promises(&key, &pack);
        }
        join_all(self.deleted.iter().map(|blob| self.nodes[0].read(blob))).await;
        sleep(MINUTE).await;
        for blob in self.deleted.iter().rev().take(8) {
            let node = &self.nodes[below(self.nodes.len())];
            node.put_all(from_ref(blob)).await;
            assert!(node.read(blob).await.is_ok(), "the upload of a deleted blob was dropped");
        }
        // Only a sweep finds the packs that a crashed node wrote after a deleted one.
        sleep(20 * MINUTE).await;
        self.is_disturbed = false;
    }
}
