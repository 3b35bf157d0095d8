//! Tests of the reader, on objects that `samples` makes.

mod big;
mod damage;

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::{ObjectClients, budget::BufferBudget, store::BucketClient};
use bbb_bucket_layout::keys::{ObjectKeys, ObjectKind};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_store::{Blob, Error, ReadOptions, Result, conformance};
use bbb_test_bucket::{Faults, TestBucket};
use bytes::Bytes;
use object_store::{ObjectStoreExt as _, memory::InMemory, path::Path};

use crate::{Format1, samples};

const MIB: usize = 1 << 20;
const DEADLINE: Duration = Duration::from_secs(50);

/// How a blob is stored: the size of the pieces that are zstd frames.
type Form = Option<usize>;
const PLAIN: Form = None;
const FRAME_PER_CHUNK: Form = Some(MIB);
const ONE_FRAME: Form = Some(usize::MAX);
const UNALIGNED_FRAMES: Form = Some(700_001);

/// A reader with the least memory, the faulty store below it, and the memory below that.
struct Rig {
    reader: Arc<Format1>,
    faulty: Arc<TestBucket>,
    memory: Arc<InMemory>,
}

impl Rig {
    fn new() -> Self {
        let memory = Arc::new(InMemory::new());
        let faulty = TestBucket::new(Arc::clone(&memory), /* seed */ 7);
        let store = BucketClient::new(ObjectClients::basic(Arc::clone(&faulty) as _), DEADLINE);
        let budget = Arc::new(BufferBudget::new(0, DEADLINE));
        let reader = Format1::new(&Arc::new(store), &ObjectKeys::new(&"prefix".into()), &budget);
        Self { reader, faulty, memory }
    }

    fn key(&self, kind: ObjectKind, digest: Digest) -> Path {
        self.reader.keys.entry(kind, &InstanceName::default(), digest)
    }

    /// Stores a new blob that compresses to about a third.
    async fn add(&self, len: usize, form: Form) -> (Digest, Bytes) {
        let noise = conformance::data(len.div_ceil(3));
        let mut bytes = noise.chunks(32).collect::<Vec<_>>().join(&[b' '; 64][..]);
        bytes.resize(len, b' ');
        let digest = Digest::of(Function::Sha256, &bytes);
        self.write(digest, &bytes, form).await;
        (digest, bytes.into())
    }

    async fn write(&self, digest: Digest, bytes: &[u8], form: Form) {
        let object = samples::blob_object(digest, bytes, form).unwrap();
        self.memory.put(&self.key(ObjectKind::Blob, digest), object.into()).await.unwrap();
    }

    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        self.reader.get_blob(&InstanceName::default(), digest, wanted).await
    }

    async fn read(&self, digest: Digest, wanted: ReadOptions) -> Result<Bytes> {
        conformance::read_all(self.get(digest, wanted).await?).await
    }

    fn damaged(&self) -> u64 {
        self.reader.store.counters.stats().damaged
    }
}
