//! Caches the encoded `GetTree` response beside a cached tree, so that repeated calls need not
//! encode it again. The pages count against the tree memory budget.

use std::sync::Arc;

use bbb_digest::Digest;
use bytes::Bytes;

use super::{Trees, memory::Reservation};

/// The encoded pages of a whole tree, which depend on nothing but its digest.
#[derive(Debug)]
pub struct CachedPages {
    /// The pages, in order.
    pub pages: Vec<Bytes>,
    /// The directories in the pages. The store may have lost some since the pages were cached.
    pub directories: Vec<Digest>,
    _directories_memory: Reservation,
}

impl Trees {
    /// The pages that were kept for `root`. Counts as a use of the cached tree.
    pub fn cached_pages(&self, root: Digest) -> Option<Arc<CachedPages>> {
        self.cache.subtrees.find_and_retain(&self.instance, root)?;
        self.cache.subtrees.pages(&self.instance, root)
    }

    /// Counts `page` against the budget until its last clone is dropped. Returns `None` instead of
    /// waiting for memory.
    pub async fn charge_page(&self, page: Bytes) -> Option<Bytes> {
        Some(self.reserve_now(page.len()).await?.holding(page))
    }

    /// Keeps pages from [`Self::charge_page`] until `root` is evicted, if there is memory for the
    /// list of their directories.
    pub async fn cache_pages(&self, root: Digest, pages: Vec<Bytes>, directories: Vec<Digest>) {
        if let Some(memory) = self.reserve_now(size_of_val(&*directories)).await {
            let cached = CachedPages { pages, directories, _directories_memory: memory };
            self.cache.subtrees.cache_pages(&self.instance, root, Arc::new(cached));
        }
    }

    async fn reserve_now(&self, bytes: usize) -> Option<Reservation> {
        let mut reservation = Reservation::default();
        let fits = self.grow(&mut reservation, bytes as u64, None).await.ok()?;
        fits.then_some(reservation)
    }
}
