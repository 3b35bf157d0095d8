//! Remembers how many bytes were in use when the bucket became full. `space.rs` evicts down to
//! percentages of this baseline, so all nodes need the same number, or their evictions would add
//! up.
//!
//! If the bucket refuses all writes, its index does not change, and every node derives the same
//! baseline from the index. If it accepts small writes, deleted packs leave the index, but then the
//! baseline can be stored too: in `upkeep/baseline`, as decimal digits.

use bbb_bucket_client::{
    retry::{Failure, unless_full},
    store::ReadRange,
};
use bbb_sync::read_confirmed;
use object_store::path::Path;

use super::{context::Context, times::JOB_GRACE_S};

const MAX_OBJECT_BYTES: u64 = 32;

/// The highest usage that this node has measured or read since the bucket became full.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    bytes: u64,
}

impl Baseline {
    /// Returns the most bytes that any node has found in use, and stores that number if the bucket
    /// allows.
    pub(super) async fn update(
        &mut self,
        context: &Context,
        used_bytes: u64,
    ) -> Result<u64, Failure> {
        let stored = read_confirmed(Some(self.bytes), || read(context)).await?;
        self.bytes = self.bytes.max(used_bytes).max(stored.unwrap_or(0));
        unless_full(context.store.put(&key(context), format!("{}\n", self.bytes).into()).await)?;
        Ok(self.bytes)
    }

    /// Call when the bucket has space again.
    pub(super) async fn delete(self, context: &Context) {
        let _ignored_once_old = context.store.delete(&key(context)).await;
    }
}

async fn read(context: &Context) -> Result<Option<u64>, Failure> {
    let stored =
        match context.store.get(&key(context), ReadRange::All, MAX_OBJECT_BYTES, None).await {
            Err(Failure::Missing) => return Ok(None),
            stored => stored?,
        };
    // Every eviction step rewrites the object, so an old one was left by a node that stopped.
    let age_s = i64::from(context.now_s()) - stored.meta.last_modified.timestamp();
    Ok(parse(&stored.bytes).filter(|_| age_s < JOB_GRACE_S.into()))
}

fn parse(object: &[u8]) -> Option<u64> {
    str::from_utf8(object).ok()?.trim().parse().ok()
}

fn key(context: &Context) -> Path {
    context.names.folder("upkeep").join("baseline")
}

#[cfg(test)]
mod tests {
    #[test]
    fn reads_the_sample_of_format_1() {
        let sample = include_bytes!("../../../../tests/released/baseline-1.txt");
        assert_eq!(super::parse(sample), Some(2_000_000));
    }
}
