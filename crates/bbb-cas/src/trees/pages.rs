//! Keeps the encoded pages of `GetTree` with a cached tree, within the same memory budget.

use std::sync::Arc;

use bbb_digest::Digest;
use bytes::Bytes;

use super::{Trees, memory::Reservation};

impl Trees {
    /// The pages that were kept for `root`.
    pub fn kept_pages(&self, root: Digest) -> Option<Arc<[Bytes]>> {
        self.cache.index.pages(&self.instance, root)
    }

    /// Counts `page` against the budget until its last clone is dropped. Returns `None` instead of
    /// waiting for memory.
    pub async fn charge_page(&self, page: Bytes) -> Option<Bytes> {
        let mut reservation = Reservation::default();
        let fits = self.grow(&mut reservation, page.len() as u64, None).await.ok()?;
        fits.then(|| reservation.holding(page))
    }

    /// Keeps pages from [`Self::charge_page`] until `root` is evicted. They must describe the whole
    /// tree, and so depend on nothing but its digest.
    pub fn keep_pages(&self, root: Digest, pages: Arc<[Bytes]>) {
        self.cache.index.keep_pages(&self.instance, root, pages);
    }
}
