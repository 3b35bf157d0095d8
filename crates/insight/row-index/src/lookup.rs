//! The typed queries by which the web UI reads rows: by invocation, digest or target. Those with a
//! `limit` return the latest rows from before the time `before`, latest first.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{Arc, Mutex},
};

use bbb_row_archive::{LookupKey, blocking};
use bbb_rows::{
    ActionRow, AnyRow, ConflictRow, DiscardedRunRow, EvictionRow, MissRow, RecheckRow, RowTable,
    StoredRow, TargetRow, TestRow, Timestamp, TransferRow,
};
use bbb_sync::lock;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    batches,
    error::Result,
    index::{RowIndex, Snapshot},
};

/// The most rows of one table that are returned for a build. A larger build loses its earliest
/// rows.
pub const MAX_ROWS_OF_BUILD: usize = 250_000;

const CONCURRENT_BATCHES: usize = 8;

impl RowIndex {
    /// The action rows of an invocation, earliest first.
    pub async fn actions_of(&self, id: &str) -> Result<Vec<ActionRow>> {
        self.of_build(id).await
    }

    /// What `map` keeps of all action rows of an invocation, in any order. Only a few batches are
    /// in memory at once. After a failed read, `map` sees the rows again and its earlier results
    /// are dropped.
    pub async fn map_actions_of<T: Send + 'static>(
        &self,
        id: &str,
        mut map: impl FnMut(ActionRow) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>> {
        self.fold_actions_of(id, move |mapped: &mut Vec<T>, row| mapped.extend(map(row))).await
    }

    /// As [`Self::map_actions_of`], for a caller that keeps only sums.
    pub async fn fold_actions_of<T: Default + Send + 'static>(
        &self,
        id: &str,
        add: impl FnMut(&mut T, ActionRow) + Send + 'static,
    ) -> Result<T> {
        let add = Arc::new(Mutex::new(add));
        self.with_snapshot(|snapshot| {
            fold_actions(snapshot, LookupKey::Invocation(id.into()), Arc::clone(&add))
        })
        .await
    }

    /// The test rows of an invocation, earliest first.
    #[cfg(test)]
    pub(crate) async fn tests_of(&self, id: &str) -> Result<Vec<TestRow>> {
        self.of_build(id).await
    }

    /// The transfer rows of an invocation, earliest first.
    pub async fn transfers_of(&self, id: &str) -> Result<Vec<TransferRow>> {
        self.of_build(id).await
    }

    /// The rows that explain the misses of an invocation, earliest first.
    pub async fn misses_of(&self, id: &str) -> Result<Vec<MissRow>> {
        self.of_build(id).await
    }

    /// The requests for an action, given as `hash` or `hash/size`, in all instances, with the miss
    /// reasons that `bbb-misses` has found.
    pub async fn action_requests(
        &self,
        digest: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<ActionRow>> {
        self.with_final_reasons(hash_key(digest), before, limit).await
    }

    /// The discarded attempts of an action, in all instances.
    pub async fn discarded_runs(
        &self,
        digest: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<DiscardedRunRow>> {
        self.latest(Some(hash_key(digest)), before, limit).await
    }

    /// The actions of a shape: a hash of instance, target, mnemonic and output paths.
    pub async fn of_shape(
        &self,
        shape: u64,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<ActionRow>> {
        self.latest(Some(LookupKey::Shape(shape.cast_signed())), before, limit).await
    }

    /// The actions of a target, with the miss reasons that `bbb-misses` has found.
    pub async fn target_actions(
        &self,
        label: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<ActionRow>> {
        self.with_final_reasons(LookupKey::Target(label.trim().into()), before, limit).await
    }

    /// The builds of a top-level target.
    pub async fn target_history(
        &self,
        label: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<TargetRow>> {
        self.latest(Some(LookupKey::Target(label.trim().into())), before, limit).await
    }

    /// The results of a test.
    pub async fn test_history(
        &self,
        label: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<TestRow>> {
        self.latest(Some(LookupKey::Target(label.trim().into())), before, limit).await
    }

    /// The recorded removals of a blob or result.
    pub async fn evictions(
        &self,
        digest: &str,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<EvictionRow>> {
        self.latest(Some(hash_key(digest)), before, limit).await
    }

    /// The conflicts of one action, or of all.
    pub async fn conflicts(
        &self,
        action: Option<&str>,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<ConflictRow>> {
        self.latest(action.map(hash_key), before, limit).await
    }

    /// The latest cached results that rechecks did not reproduce.
    pub async fn rechecks(&self, limit: usize) -> Result<Vec<RecheckRow>> {
        self.latest(None, None, limit).await
    }

    /// Action rows whose `miss_reason` is the one in the table `misses`, where that has a row.
    async fn with_final_reasons(
        &self,
        key: LookupKey,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<ActionRow>> {
        let mut rows: Vec<ActionRow> = self.latest(Some(key.clone()), before, limit).await?;
        let runs = rows.iter().filter(|row| row.outcome.ran()).count();
        if runs > 0 {
            let misses: Vec<MissRow> = self.latest(Some(key), before, runs).await?;
            let reasons: HashMap<_, _> =
                misses.iter().map(|miss| ((miss.ts.0, &*miss.action), miss.reason)).collect();
            for row in rows.iter_mut().filter(|row| row.outcome.ran()) {
                let reason = reasons.get(&(row.ts.0, &*row.action)).copied();
                row.miss_reason = reason.unwrap_or(row.miss_reason);
            }
        }
        Ok(rows)
    }

    async fn of_build<R: StoredRow>(&self, id: &str) -> Result<Vec<R>> {
        let mut rows =
            self.latest(Some(LookupKey::Invocation(id.into())), None, MAX_ROWS_OF_BUILD).await?;
        rows.reverse();
        Ok(rows)
    }

    async fn latest<R: StoredRow>(
        &self,
        key: Option<LookupKey>,
        before: Option<Timestamp>,
        limit: usize,
    ) -> Result<Vec<R>> {
        let limit = limit.min(MAX_ROWS_OF_BUILD);
        let rows = self
            .with_snapshot(|snapshot| latest(snapshot, R::TABLE, key.clone(), before, limit))
            .await?;
        Ok(rows.into_iter().filter_map(R::of).collect())
    }
}

/// Reads batches, latest first, until no further one can hold one of the `limit` latest rows.
async fn latest(
    snapshot: Snapshot,
    table: RowTable,
    key: Option<LookupKey>,
    before: Option<Timestamp>,
    limit: usize,
) -> Result<Vec<AnyRow>> {
    let wanted = key.clone();
    let batches =
        snapshot.session.run(move |db| batches::find(db, table, wanted.as_ref(), before)).await?;
    // Without a key, each read yields a whole batch, and the first is usually enough.
    let concurrency = if key.is_some() { CONCURRENT_BATCHES } else { 1 };
    let mut reads = stream::iter(batches.clone())
        .map(|batch| snapshot.rows(batch, key.clone()))
        .buffered(concurrency);
    let mut rows = Vec::new();
    for batch in batches {
        if rows.len() >= limit {
            rows = keep_latest(rows, limit).await?;
            if rows.last().is_none_or(|oldest| oldest.ts() >= batch.last) {
                return Ok(rows);
            }
        }
        let found = reads.try_next().await?.unwrap_or_default();
        rows.extend(
            found.into_iter().rev().filter(|row| before.is_none_or(|before| row.ts() < before)),
        );
    }
    keep_latest(rows, limit).await
}

async fn fold_actions<T: Default + Send + 'static>(
    snapshot: Snapshot,
    key: LookupKey,
    add: Arc<Mutex<impl FnMut(&mut T, ActionRow) + Send + 'static>>,
) -> Result<T> {
    let wanted = key.clone();
    let batches =
        snapshot.session.run(move |db| batches::find(db, RowTable::Actions, Some(&wanted), None));
    let reads = stream::iter(batches.await?).map(|batch| snapshot.rows(batch, Some(key.clone())));
    let keep = |mut folded: T, rows: Vec<AnyRow>| {
        let add = Arc::clone(&add);
        blocking(move || {
            rows.into_iter().filter_map(ActionRow::of).for_each(|row| lock(&add)(&mut folded, row));
            Ok(folded)
        })
    };
    reads.buffered(CONCURRENT_BATCHES).try_fold(T::default(), keep).await
}

async fn keep_latest(mut rows: Vec<AnyRow>, limit: usize) -> Result<Vec<AnyRow>> {
    blocking(move || {
        rows.sort_by_cached_key(|row| Reverse(row.ts()));
        rows.truncate(limit);
        Ok(rows)
    })
    .await
}

fn hash_key(digest: &str) -> LookupKey {
    LookupKey::Hash(digest.split('/').next().unwrap_or_default().trim().to_ascii_lowercase())
}
