//! Large blobs that are assembled from the chunks of cached ones.

use std::assert_matches;
use std::collections::HashMap;

use bbb_digest::Function;
use bbb_dyn_async::dyn_async;
use bbb_store::{BucketIndex, Error, LocalStore as _, ReadOptions};

use super::{prelude::*, rig::Rig};
use crate::reuse_chunks::ReuseChunks;

/// An index that knows only lists of chunks, which may be wrong.
#[derive(Debug)]
struct ChunkLists(HashMap<Digest, Vec<Digest>>);

#[dyn_async]
impl BucketIndex for ChunkLists {
    async fn catch_up(&self, _: &InstanceName, _: &[Digest]) -> Result<()> {
        Ok(())
    }

    async fn chunks(&self, _: &InstanceName, digest: Digest) -> Result<Option<Vec<Digest>>> {
        Ok(self.0.get(&digest).cloned())
    }

    async fn read_order(&self, _: &InstanceName, digests: &[Digest]) -> Result<Vec<usize>> {
        Ok((0..digests.len()).collect())
    }

    async fn find_by_hash(
        &self,
        _: &InstanceName,
        _: Function,
        _: &[u8],
    ) -> Result<Option<Digest>> {
        Ok(None)
    }
}

#[tokio::test]
async fn a_wrong_list_of_intact_chunks_fails_the_read() {
    // Each letter stands for a chunk that is filled with it.
    let content =
        |letters: &[u8]| letters.iter().map(|it| vec![*it; 2 << 20]).collect::<Vec<_>>().concat();
    let digest = |letters: &[u8]| Digest::of(Function::Sha256, &content(letters));
    let list = |letters: &[u8]| letters.chunks(1).map(digest).collect();
    let (cached, wanted) = (digest(b"abc"), digest(b"cba"));
    for listed in [b"cba", b"cab"] {
        let rig = Rig::new(1 << 30);
        let layer = ReuseChunks {
            instance: InstanceName::default(),
            inner: rig.remote.clone(),
            local: rig.local.clone().local_cache(&InstanceName::default()),
            index: Arc::new(ChunkLists([(cached, list(b"abc")), (wanted, list(listed))].into())),
            origins: Arc::new(ChunkOrigins::new(1 << 20)),
        };
        rig.cas.put(cached, bytes::Bytes::from(content(b"abc")).into()).await.unwrap();
        layer.origins.remember(cached, &layer).await;
        let read = layer.get(wanted, ReadOptions::ALL).await.unwrap().into_bytes().await;
        match listed {
            b"cba" => assert!(read.unwrap() == content(b"cba")),
            _ => assert_matches!(read, Err(Error::Mismatch { .. })),
        }
    }
}
