//! Test hooks for `bbb-bucket`: they trigger checkpoints, merges and garbage collection on demand,
//! and expose the state of a node's index.

use std::{sync::Arc, time::Duration};

use bbb_bucket_client::retry::Failure;
use bbb_bucket_layout::keys::ObjectKind;
use bbb_digest::{Digest, InstanceName};
use bytes::Bytes;
use object_store::path::Path;

use crate::{
    Packs,
    commit::{Claim, CommitOutcome},
    dormant,
    entry::{ENTRY_BYTES, Entry, KeySpace},
    items::ItemStore,
    manifest::Manifest,
    merge,
    names::ObjectNames,
    pack::{PackHead, PackInput},
    sweep, times,
};

/// A write that a node has given up takes effect within this time or never.
pub const MAX_WRITE_DELAY: Duration = times::MAX_WRITE_DELAY;

/// One node's index.
#[derive(Debug)]
pub struct Internals(Arc<ItemStore>);

impl Packs {
    /// For tests.
    pub fn internals(&self) -> Internals {
        Internals(Arc::clone(&self.items))
    }
}

#[expect(missing_docs, reason = "each is named after what it calls or reads")]
impl Internals {
    pub async fn checkpoint(&self) -> Result<(), Failure> {
        merge::checkpoint(&self.0.index).await.map(drop)
    }

    pub async fn merge_runs(&self) -> Result<(), Failure> {
        merge::merge_runs(&self.0.index).await
    }

    pub async fn sweep(&self) -> Result<(), Failure> {
        sweep::sweep(&self.0).await
    }

    pub async fn make_dormant(&self, series: u64) -> Result<(), Failure> {
        dormant::make_dormant(&self.0.context, series).await
    }

    pub fn tail_len(&self) -> usize {
        self.0.index.local().tail_len()
    }

    pub fn run_count(&self) -> usize {
        self.0.index.local().manifest.runs.len()
    }

    pub fn is_rebuilt(&self) -> bool {
        self.0.index.last_rebuilt_run_id() != 0
    }

    pub fn is_closed(&self, series: u64) -> bool {
        self.0.index.local().manifest.is_closed(series)
    }

    /// Takes two claims, and then writes a manifest for each. Returns which of them were chosen.
    pub async fn commit_twice(&self) -> Result<Vec<bool>, Failure> {
        let context = &self.0.context;
        let mut chosen = Vec::new();
        for claim in [Claim::take(context).await?, Claim::take(context).await?] {
            let manifest = Manifest { swept_at: context.now_s(), ..Manifest::default() };
            let commit = claim.ok_or(Failure::Conflict)?.write(manifest).await?;
            chosen.push(matches!(commit, CommitOutcome::Chosen(_)));
        }
        Ok(chosen)
    }

    /// Writes an entry of a kind that this release does not know.
    pub async fn append_unknown(&self) -> Result<(), Failure> {
        self.0.writer.append(vec![PackInput::new(unknown(), "from a later release".into())]).await
    }

    /// The index entry written by [`Self::append_unknown`], in its `Debug` form.
    pub async fn stored_unknown(&self) -> Result<Option<String>, Failure> {
        let stored = self.0.index.look_up_stored(&[unknown().key]).await?;
        Ok(stored[0].map(|entry| format!("{entry:?}")))
    }
}

fn unknown() -> Entry {
    Entry { last_used: 0, ..Entry::decode(&[b'?'; ENTRY_BYTES]) }
}

/// If `object` is a pack, a test of whether it has an entry of the default instance.
pub fn entries_in(key: &Path, object: &Bytes) -> Option<impl Fn(ObjectKind, Digest) -> bool> {
    let id = ObjectNames::new(&Path::default()).parse_pack(key)?;
    let entries = PackHead::parse(id, object).ok()?.entries;
    Some(move |kind, digest| {
        let key = KeySpace::new(kind, &InstanceName::default()).key(digest);
        entries.iter().any(|entry| entry.key == key)
    })
}
