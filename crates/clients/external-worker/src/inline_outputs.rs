//! [`InlineOutputs`]: the small outputs of a task, which are sent inline with the report of its
//! outcome. That saves a round trip and a write to the bucket.

use std::sync::Arc;

use bbb_digest::Digest;
use bbb_store::{Cas, CasExt as _, Result};
use bbb_work_wire::{MAX_INLINE_OUTPUT_BYTES, MAX_INLINE_OUTPUTS};
use bytes::Bytes;

#[derive(Default)]
pub(crate) struct InlineOutputs {
    blobs: Vec<InlineOutput>,
}

struct InlineOutput {
    digest: Digest,
    /// The content, until it is first sent. If the outcome must be sent again on another stream, it
    /// comes from `local`.
    bytes: Option<Bytes>,
    local: Arc<dyn Cas>,
}

impl InlineOutputs {
    /// Adds an output that `local` has too. Returns false if there is no room.
    pub(crate) fn add(&mut self, digest: Digest, bytes: &Bytes, local: &Arc<dyn Cas>) -> bool {
        let taken_bytes: u64 = self.blobs.iter().map(|it| it.digest.size_bytes()).sum();
        let fits = self.blobs.len() < MAX_INLINE_OUTPUTS
            && taken_bytes + digest.size_bytes() <= MAX_INLINE_OUTPUT_BYTES;
        if fits {
            self.blobs.push(InlineOutput {
                digest,
                bytes: Some(bytes.clone()),
                local: Arc::clone(local),
            });
        }
        fits
    }

    /// The outputs' contents, for one report. Fails if a repeated report needs one that the local
    /// cache has evicted.
    pub(crate) fn contents(&mut self) -> impl Future<Output = Result<Vec<Bytes>>> + use<> {
        let reads = self.blobs.iter_mut().map(|blob| {
            let (digest, bytes, local) = (blob.digest, blob.bytes.take(), Arc::clone(&blob.local));
            async move {
                match bytes {
                    Some(bytes) => Ok(bytes),
                    None => local.get_bytes(digest, MAX_INLINE_OUTPUT_BYTES).await,
                }
            }
        });
        futures::future::try_join_all(reads.collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::{Function, InstanceName};
    use bbb_disk::{Disk, DiskSettings};
    use bbb_lifecycle::TaskGroup;

    use super::*;

    #[tokio::test]
    async fn outputs_that_fit_are_sent_again_from_the_cache() {
        let folder = tempfile::tempdir().unwrap();
        let tasks = TaskGroup::new("disk");
        let disk = Disk::open(DiskSettings::new(folder.path(), 1 << 30), &tasks).unwrap();
        let local = disk.cas(&InstanceName::default());
        let blobs = [200 << 10, 100 << 10, 5].map(|len| Bytes::from(vec![7; len]));
        let digests = blobs.each_ref().map(|it| Digest::of(Function::Sha256, it));
        let mut inline_outputs = InlineOutputs::default();
        let fits = [0, 1, 2].map(|at| inline_outputs.add(digests[at], &blobs[at], &local));
        assert_eq!(fits, [true, false, true]);
        let expected = [&blobs[0], &blobs[2]];
        assert!(inline_outputs.contents().await.unwrap().iter().eq(expected));
        assert!(inline_outputs.contents().await.is_err());
        for at in [0, 2] {
            local.put(digests[at], blobs[at].clone().into()).await.unwrap();
        }
        assert!(inline_outputs.contents().await.unwrap().iter().eq(expected));
    }
}
