//! The *baseline* of a full bucket: the bytes that were in use when it became full. The steps of `space.rs` keep shares
//! of it.
//!
//! A bucket that takes no write keeps its index, from which every node derives the same baseline. One that takes small
//! writes loses the deleted packs from its index, but it also takes `upkeep/baseline`, with the number in decimal digits.

use bbb_bucket_client::{
    retry::{Failure, unless_full},
    store::Part,
};
use object_store::path::Path;

use super::{context::Context, times::GRACE_S};

const MAX_OBJECT_BYTES: u64 = 32;

/// What this node knows of the baseline.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    bytes: u64,
}

impl Baseline {
    /// Returns the most bytes that any node has found in use, and stores that number if the bucket allows.
    pub(super) async fn update(
        &mut self,
        context: &Context,
        used_bytes: u64,
    ) -> Result<u64, Failure> {
        self.bytes = self.bytes.max(used_bytes).max(read(context).await?.unwrap_or(0));
        unless_full(context.store.put(&key(context), format!("{}\n", self.bytes).into()).await)?;
        Ok(self.bytes)
    }

    /// Call when the bucket has space again.
    pub(super) async fn delete(self, context: &Context) {
        let _ignored_once_old = context.store.delete(&key(context)).await;
    }
}

async fn read(context: &Context) -> Result<Option<u64>, Failure> {
    let stored = match context.store.get(&key(context), Part::All, MAX_OBJECT_BYTES, None).await {
        Err(Failure::Missing) => return Ok(None),
        stored => stored?,
    };
    // Every step rewrites the object, so an old one was left by a node that stopped.
    let age_s = i64::from(context.now_s()) - stored.meta.last_modified.timestamp();
    Ok(parse(&stored.bytes).filter(|_| age_s < GRACE_S.into()))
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
