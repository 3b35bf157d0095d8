//! Loads the bucket's folder `state/` into the local index: the newest manifest, the writers'
//! registrations and the notices of retired packs. If the manifest is lost, it builds a substitute
//! from the remaining index pages. It also publishes notices.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use bbb_bucket_client::retry::Failure;
use futures::TryStreamExt as _;

use super::{
    entry::ENTRY_BYTES,
    index::Index,
    manifest::{MAX_BITS, Manifest, SeriesCoverage, SortedRun, encode_message, parse_message},
    names::{Ballot, StateListing, StateObject},
    retired::{RetirementNotice, RetirementNotices},
};

impl Index {
    /// Lists `state/` and applies it to the local index. If there is neither a manifest nor a
    /// substitute, applies nothing and returns the listing.
    pub(super) async fn load_state(&self) -> Result<Option<StateListing>, Failure> {
        let listing = self.context.list_state().await?;
        let Some((ballot, manifest)) = self.manifest(listing.newest_manifest()).await? else {
            return Ok(Some(listing));
        };
        if self.local().ballot != ballot {
            self.runs.read_ahead(&manifest.runs).await;
        }
        self.adopt(&listing, ballot, &manifest).await.map(|()| None)
    }

    /// Reads the manifest that is stored under `ballot`, its version. If that is missing, returns
    /// the local substitute, which has no ballot, or `None` if there is no substitute either.
    pub(super) async fn manifest(
        &self,
        ballot: Option<Ballot>,
    ) -> Result<Option<(Option<Ballot>, Arc<Manifest>)>, Failure> {
        let (known, manifest, is_substitute) = {
            let local = self.local();
            (local.ballot, Arc::clone(&local.manifest), local.has_substitute())
        };
        let read = match ballot {
            Some(_) if ballot == known => return Ok(Some((ballot, manifest))),
            Some(ballot) => self.context.read_manifest(ballot).await,
            None => Err(Failure::Missing),
        };
        match read {
            Err(Failure::Missing) => Ok(is_substitute.then_some((None, manifest))),
            read => Ok(Some((ballot, Arc::new(read?)))),
        }
    }

    /// Installs a substitute for a lost manifest. It names the runs that still have pages, to keep
    /// their last-use times, and one run that does not exist. So any node that builds on it treats
    /// the index as damaged, and deletes nothing before a rebuild.
    pub(super) async fn substitute_manifest(&self, listing: &StateListing) -> Result<(), Failure> {
        let mut manifest = Manifest::clone(&self.local().manifest);
        for (id, series) in &listing.series {
            if self.local().status(*id).is_none() && !manifest.is_closed(*id) {
                let end = self.context.read_pack_count(series.count.object).await?;
                manifest.series.insert(*id, SeriesCoverage { end, closed_at: 0 });
            }
        }
        let nonexistent = SortedRun { id: bbb_sync::random(), bits: 0, entries: 0 };
        manifest.runs = self.list_runs().await?.into_values().chain([nonexistent]).collect();
        if manifest.swept_at == 0 {
            manifest.swept_at = listing.newest;
        }
        let describe = || "the manifest of the index is missing or damaged".to_owned();
        self.on_loss(describe());
        self.adopt(listing, None, &Arc::new(manifest)).await?;
        self.on_damaged_run(nonexistent.id, describe);
        Ok(())
    }

    /// Publishes a notice in place of the notices `replaced`, and adopts it.
    pub(super) async fn publish_notice(
        self: &Arc<Self>,
        notice: &RetirementNotice,
        replaced: &[u64],
    ) -> Result<(), Failure> {
        let context = &self.context;
        let key = |id: &u64| context.names.state(StateObject::Retired(*id));
        context
            .store
            .put(&key(&bbb_sync::random()), encode_message(notice, "notice").into())
            .await?;
        // A node that then misses a replaced notice must list again.
        context.publish_change().await?;
        if !replaced.is_empty() {
            let keys: Vec<_> = replaced.iter().map(key).collect();
            context.store.delete_all(&keys).await;
            context.publish_change().await?;
        }
        self.force_sync().await
    }

    /// Applies a listing, its manifest and its notices to the local index. Starts a recovery if
    /// they reveal a loss.
    async fn adopt(
        &self,
        listing: &StateListing,
        ballot: Option<Ballot>,
        manifest: &Arc<Manifest>,
    ) -> Result<(), Failure> {
        let notices = self.read_notices(listing).await?;
        let is_recent = self.is_recent();
        let (has_notices, lost_series) = {
            let mut local = self.local();
            let now = listing.now(local.own, self.context.now_s());
            (local.retired.adopt(notices), local.adopt(listing, now, ballot, manifest, is_recent))
        };
        if let Some(id) = lost_series {
            self.on_loss(format!(
                "the series of packs {id:016x} has lost its registration or a pack"
            ));
        } else if !has_notices {
            self.on_loss("the notice of retired packs is missing".to_owned());
        }
        self.changed.notify_waiters();
        Ok(())
    }

    async fn read_notices(&self, listing: &StateListing) -> Result<RetirementNotices, Failure> {
        let mut notices = RetirementNotices::new();
        for object in &listing.objects {
            let StateObject::Retired(id) = object else { continue };
            let known = self.local().retired.published.get(id).cloned();
            let key = self.context.names.state(*object);
            let read =
                self.context.read_index_object(&key, |object| parse_message(object, "notice"));
            let notice = match known {
                Some(notice) => notice,
                None => match read.await {
                    // Either the notice was replaced, and the sync round lists again, or it is
                    // damaged, and the next sweep replaces it.
                    Err(Failure::Missing) => self.retired(),
                    notice => Arc::new(notice?),
                },
            };
            notices.insert(*id, notice);
        }
        Ok(notices)
    }

    /// Infers the sorted runs from a listing of the index pages.
    async fn list_runs(&self) -> Result<BTreeMap<u64, SortedRun>, Failure> {
        let names = &self.context.names;
        let mut runs = BTreeMap::new();
        let mut pages = pin!(self.context.store.list(names.folder("index")));
        while let Some(meta) = pages.try_next().await? {
            let Some(page) = names.parse_page(&meta.location) else { continue };
            let run =
                runs.entry(page.run).or_insert(SortedRun { id: page.run, bits: 0, entries: 0 });
            run.bits = run.bits.max(u32::BITS - page.number.leading_zeros()).min(MAX_BITS);
            run.entries += meta.size / ENTRY_BYTES as u64;
        }
        Ok(runs)
    }
}
