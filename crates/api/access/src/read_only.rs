//! The layer through which the `Gate` gives readers their stores: it passes reads on and refuses
//! writes.

use std::{fmt, sync::Arc};

use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_store::{
    ActionCache, ActionResult, Blob, Cas, Error, ReadOptions, Records, Result, Section, Source,
    SourceStream, Stores,
};

/// The same stores, with every write refused. Trees need no layer, because they only read.
pub(crate) fn read_only(stores: Stores) -> Stores {
    Stores {
        cas: Arc::new(ReadOnly(stores.cas)),
        action_cache: Arc::new(ReadOnly(stores.action_cache)),
        records: Arc::new(ReadOnly(stores.records)),
        trees: stores.trees,
    }
}

#[derive(Debug)]
struct ReadOnly<S: ?Sized>(Arc<S>);

fn refusal() -> Error {
    Error::Denied("this client may only read the cache".to_owned())
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for ReadOnly<dyn Cas> {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        self.0.get(digest, wanted).await
    }

    async fn put(&self, _: Digest, _: Source) -> Result<()> {
        Err(refusal())
    }

    async fn put_verified(&self, _: Digest, _: SourceStream) -> Result<()> {
        Err(refusal())
    }

    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.0.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.0.verifies_reads()
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Records for ReadOnly<dyn Records> {
    async fn get_message(
        &self,
        section: Section,
        key: Digest,
    ) -> Result<Option<Arc<ActionResult>>> {
        self.0.get_message(section, key).await
    }

    async fn put_message(&self, _: Section, _: Digest, _: ActionResult) -> Result<()> {
        Err(refusal())
    }

    async fn delete_message(&self, _: Section, _: Digest) -> Result<()> {
        Err(refusal())
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl ActionCache for ReadOnly<dyn ActionCache> {
    async fn get(&self, action: Digest) -> Result<Option<Arc<ActionResult>>> {
        self.0.get(action).await
    }

    async fn put(&self, _: Digest, _: ActionResult) -> Result<()> {
        Err(refusal())
    }
}

impl<S: fmt::Display + ?Sized> fmt::Display for ReadOnly<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "read-only {}", self.0)
    }
}
