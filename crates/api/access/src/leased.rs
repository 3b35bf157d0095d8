//! Restricts an external worker to the blobs of its leased action. With the lease's [`Ticket`], the
//! `Gate` gives it a CAS in which it can upload outputs but read only that action's inputs, and no
//! action cache.

use std::{fmt, sync::Arc};

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_reapi::Action;
use bbb_store::{
    Blob, Cas, CasExt as _, DenyAll, Error, MAX_MESSAGE_BYTES, ReadOptions, Result, Source,
    SourceStream, Stores, TreeError,
};
use quick_cache::{Weighter, sync::Cache};
use tokio::sync::OnceCell;

use crate::ticket::{BlobKey, Ticket};

/// Enough for the keys of a million inputs.
const CACHE_BYTES: u64 = 16 << 20;

/// The sorted keys of an action's command, directories and files.
type InputKeys = Arc<[BlobKey]>;

/// The inputs of the actions whose workers have read something lately.
#[derive(Debug)]
pub(crate) struct InputsCache(Cache<(InstanceName, Digest), InputKeys, InputsWeight>);

#[derive(Clone, Debug)]
struct InputsWeight;

impl Weighter<(InstanceName, Digest), InputKeys> for InputsWeight {
    fn weight(&self, _: &(InstanceName, Digest), inputs: &InputKeys) -> u64 {
        (256 + size_of_val::<[BlobKey]>(inputs)) as u64
    }
}

impl InputsCache {
    pub(crate) fn new() -> Arc<Self> {
        // With an estimate of only 32 items the cache has a single shard, so that one large action
        // may use most of its memory.
        Arc::new(Self(Cache::with_weighter(32, CACHE_BYTES, InputsWeight)))
    }

    /// `stores` as the worker with `ticket` sees them. `trees` needs no restriction, because no
    /// call for workers reads it.
    pub(crate) fn leased(self: &Arc<Self>, stores: Stores, ticket: Arc<Ticket>) -> Stores {
        Stores {
            action_cache: Arc::new(DenyAll),
            records: Arc::new(DenyAll),
            trees: Arc::clone(&stores.trees),
            cas: Arc::new(LeasedCas {
                stores,
                ticket,
                cache: Arc::clone(self),
                inputs: OnceCell::new(),
            }),
        }
    }
}

#[derive(Debug)]
struct LeasedCas {
    stores: Stores,
    ticket: Arc<Ticket>,
    cache: Arc<InputsCache>,
    inputs: OnceCell<InputKeys>,
}

impl LeasedCas {
    async fn may_read(&self, digest: Digest) -> Result<bool> {
        let key = BlobKey::from(digest);
        if digest == self.ticket.action || self.ticket.image_layers.contains(&key) {
            return Ok(true);
        }
        Ok(self.inputs.get_or_try_init(|| self.inputs()).await?.binary_search(&key).is_ok())
    }

    async fn inputs(&self) -> Result<InputKeys> {
        let Ticket { instance, action: digest, .. } = &*self.ticket;
        let placeholder =
            match self.cache.0.get_value_or_guard_async(&(instance.clone(), *digest)).await {
                Ok(inputs) => return Ok(inputs),
                Err(placeholder) => placeholder,
            };
        let unreadable = |what: String| Error::Unreadable { digest: *digest, what };
        let action = self.stores.cas.get_bytes(*digest, MAX_MESSAGE_BYTES).await?;
        let action =
            Action::decode(digest.function(), &action).map_err(|it| unreadable(it.to_string()))?;
        let walk =
            self.stores.trees.walk(action.input_root).await.map_err(|error| match error {
                TreeError::Storage(error) => error,
                invalid @ TreeError::Invalid { .. } => unreadable(invalid.to_string()),
            })?;
        let digests = walk.digests().chain(walk.missing.iter().copied()).chain([action.command]);
        let mut keys: Vec<_> = digests.map(BlobKey::from).collect();
        keys.sort_unstable();
        let inputs = InputKeys::from(keys);
        // An incomplete tree is not cached, because the client may upload the missing directories
        // again.
        if walk.missing.is_empty() {
            let _ = placeholder.insert(Arc::clone(&inputs));
        }
        Ok(inputs)
    }
}

#[dyn_async]
#[deny(clippy::missing_trait_methods)]
impl Cas for LeasedCas {
    async fn get(&self, digest: Digest, wanted: ReadOptions) -> Result<Blob> {
        if !self.may_read(digest).await? {
            return Err(Error::Denied(format!(
                "the blob {digest} is no input of the leased action"
            )));
        }
        self.stores.cas.get(digest, wanted).await
    }

    async fn put(&self, digest: Digest, source: Source) -> Result<()> {
        self.stores.cas.put(digest, source).await
    }

    async fn put_verified(&self, digest: Digest, stream: SourceStream) -> Result<()> {
        self.stores.cas.put_verified(digest, stream).await
    }

    /// Answers for any digest, because the digests of outputs are not known in advance.
    async fn find_missing(&self, digests: &[Digest]) -> Result<Vec<Digest>> {
        self.stores.cas.find_missing(digests).await
    }

    fn verifies_reads(&self) -> bool {
        self.stores.cas.verifies_reads()
    }
}

impl fmt::Display for LeasedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leased {}", self.stores.cas)
    }
}
