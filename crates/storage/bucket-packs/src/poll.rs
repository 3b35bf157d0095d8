//! Polls the bucket for the packs that other nodes have written, and adds their entries to the
//! local index. Each writer numbers its packs consecutively (a series), so a poll reads pack heads
//! until one is absent. `index.rs` calls this in each sync round.

use bbb_bucket_client::{retry::Failure, stats::add};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};

use super::{
    entry::{PackId, SeriesId},
    index::Index,
    inventory::{PackInventory, confirm_absent},
    local_index::Freshness,
    pack_set::PackSet,
};

/// How many series are read at once, and how many packs of each.
const CONCURRENT_SERIES: usize = 32;
const MAX_PACKS_AT_ONCE: u32 = 32;

impl Index {
    /// Reads the series that may have new packs, except those already read in a sync round later
    /// than number `after`. Returns the packs that are absent although they were written.
    pub(super) async fn poll(
        &self,
        freshness: Freshness,
        after: u64,
    ) -> Result<Vec<PackId>, Failure> {
        let reads: Vec<_> =
            self.local().series_to_poll(freshness, after).map(|id| self.poll_series(id)).collect();
        let lost: Vec<_> = stream::iter(reads).buffered(CONCURRENT_SERIES).try_collect().await?;
        Ok(lost.into_iter().flatten().collect())
    }

    /// Retires the `lost` packs and the absent ones after them, so that the rest of their series
    /// can be read.
    pub(super) async fn retire_gaps(&self, lost: &[PackId]) -> Result<(), Failure> {
        let Some(first) = lost.first() else { return Ok(()) };
        let ends: Vec<_> = lost.iter().map(|id| self.local().known_end(id.series)).collect();
        let inventory = PackInventory::list(&self.context).await?;
        let absent = inventory.absent(
            lost.iter()
                .zip(ends)
                .flat_map(|(id, end)| (id.number..end).map(|number| PackId { number, ..*id })),
        );
        let lost: PackSet = lost.iter().copied().collect();
        confirm_absent(&self.context, &absent, &lost).await?;
        self.on_lost_packs(
            absent.union(&lost),
            format!("{} is missing", self.context.names.pack(*first)),
        );
        Ok(())
    }

    /// Reads the new packs of one series, in growing batches. Returns the first lost pack, or
    /// `None` on reaching the end.
    async fn poll_series(&self, series: SeriesId) -> Result<Option<PackId>, Failure> {
        if self.writer_has_no_more(series).await {
            self.local().mark_polled(series);
            return Ok(None);
        }
        // Without the writer's count, a deleted pack would look like the end of the series.
        let count = self.local().unread_pack_count(series);
        if let Some(count) = count {
            let number = self.context.read_pack_count(count.object).await?;
            self.local().record_pack_count(PackId { series, number }, count);
        }
        let mut ahead = 1;
        loop {
            self.local().skip_retired(series);
            let Some((next, known)) = self.local().next_pack(series) else { return Ok(None) };
            let count = known.saturating_add(1).max(ahead).min(MAX_PACKS_AT_ONCE);
            let ids = (0..count).map(|step| PackId { series, number: next.number + step });
            let heads = join_all(ids.clone().map(|id| self.context.read_head(id))).await;
            for (id, head) in ids.zip(heads) {
                let is_retired = self.retired().packs.contains(id);
                match head {
                    Ok(Ok(head)) => self.add(id, head.entries),
                    Ok(Err(damage)) => self.skip_damaged(id, &damage.0),
                    Err(Failure::Missing) if is_retired => self.add(id, Vec::new()),
                    Err(Failure::Missing) if id.number - next.number < known => {
                        return Ok(Some(id));
                    }
                    Err(Failure::Missing) => {
                        self.local().mark_polled(series);
                        return Ok(None);
                    }
                    Err(failure) => return Err(failure),
                }
            }
            ahead = count * 2;
        }
    }

    /// Whether the writer confirms that it has started no pack that the local index lacks. That
    /// saves the request to the bucket.
    async fn writer_has_no_more(&self, series: SeriesId) -> bool {
        let Some(announcer) = self.announcer.get() else { return false };
        if !self.local().is_followed(series) {
            return false;
        }
        let begun = announcer.begun(series).await;
        begun.zip(self.local().next_pack(series)).is_some_and(|(end, (next, _))| end <= next.number)
    }

    /// Skips a damaged pack, so that the rest of its series stays readable.
    fn skip_damaged(&self, id: PackId, problem: &str) {
        add(&self.context.store.counters.damaged, 1);
        let key = self.context.names.pack(id);
        tracing::warn!(
            id = "pack_unreadable", %key, problem,
            "A pack in the bucket is unreadable; its blobs and results count as missing. If this repeats, look for a program that changes objects in the bucket"
        );
        self.add(id, Vec::new());
    }
}
