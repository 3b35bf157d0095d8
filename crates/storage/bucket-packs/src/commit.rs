//! Commits a new manifest, the root object of the bucket's index. The protocol is safe among any
//! number of nodes and needs no conditional writes, which some object stores lack.
//!
//! A node writes a claim with a ballot above all that it has seen, lists the bucket's folder
//! `state/`, edits the newest manifest, writes the result under its ballot, and lists again. If it
//! then sees no higher ballot, its manifest is *chosen*: a node with a higher claim lists after
//! that, so it and all later manifests build on this one. This is one round of Paxos, with the
//! bucket as the only acceptor.
//!
//! Readers use the newest manifest, chosen or not, since each is a correct checkpoint. Objects that
//! a manifest no longer needs may be deleted only once it is chosen. Names are never reused, so a
//! delayed delete does no harm.

use bbb_bucket_client::retry::Failure;
use bbb_sync::Backoff;

use super::{
    context::Context,
    index::Index,
    manifest::Manifest,
    names::{Ballot, StateListing, StateObject},
    times::SYNC_LEASE,
};

/// How often a commit tries to claim a ballot under contention.
const MAX_CLAIMS: u32 = 4;

/// How an attempt to replace the manifest ended.
#[derive(Debug)]
pub(super) enum CommitOutcome {
    Chosen(Manifest),
    /// Nothing was written, so no manifest names the caller's new run.
    Declined,
    /// Another node has claimed since. It may or may not build on the caller's manifest.
    Contested,
}

/// The right to write one manifest.
#[derive(Debug)]
pub(super) struct Claim<'a> {
    context: &'a Context,
    ballot: Ballot,
    /// The newest manifest after the claim.
    parent: Option<Ballot>,
}

impl<'a> Claim<'a> {
    /// Returns `None` if another node has claimed at the same time.
    pub(super) async fn take(context: &'a Context) -> Result<Option<Self>, Failure> {
        let counter = context.list_state().await?.highest_ballot().counter + 1;
        let ballot = Ballot { counter, random: bbb_sync::random() };
        context.store.put(&context.names.state(StateObject::Claim(ballot)), "\n".into()).await?;
        let listing = context.list_state().await?;
        let parent = listing.newest_manifest();
        Ok((listing.highest_ballot() == ballot).then_some(Self { context, ballot, parent }))
    }

    pub(super) async fn write(self, manifest: Manifest) -> Result<CommitOutcome, Failure> {
        let Self { context, ballot, .. } = self;
        let key = context.names.state(StateObject::Manifest(ballot));
        context.store.put(&key, manifest.to_bytes().into()).await?;
        let (listing, ()) = futures::try_join!(context.list_state(), context.publish_change())?;
        if listing.highest_ballot() != ballot {
            return Ok(CommitOutcome::Contested);
        }
        self.delete_outdated(&listing, &manifest).await;
        Ok(CommitOutcome::Chosen(manifest))
    }

    /// Deletes the state objects that a chosen manifest makes obsolete. The next commit repeats any
    /// delete that fails.
    async fn delete_outdated(&self, listing: &StateListing, manifest: &Manifest) {
        let outdated = listing.objects.iter().filter(|object| match object {
            StateObject::Claim(ballot) | StateObject::Manifest(ballot) => *ballot < self.ballot,
            StateObject::Series(id)
            | StateObject::Suspect(id)
            | StateObject::Dormant(id)
            | StateObject::Ended(id) => manifest.is_closed(*id),
            StateObject::Retired(_) => false,
        });
        let keys: Vec<_> = outdated.map(|object| self.context.names.state(*object)).collect();
        self.context.store.delete_all(&keys).await;
    }
}

/// Applies `edit` to the newest manifest and commits the result. `edit` declines by returning
/// `None`.
pub(super) async fn commit(
    index: &Index,
    edit: impl FnOnce(&Manifest) -> Option<Manifest>,
) -> Result<CommitOutcome, Failure> {
    // This node's own jobs need not compete. The semaphore is never closed.
    let _permit = index.commit_lock.acquire().await;
    for attempt in 0..MAX_CLAIMS {
        let Some(claim) = Claim::take(&index.context).await? else {
            tokio::time::sleep(Backoff::new(SYNC_LEASE / 4, SYNC_LEASE).jittered(attempt)).await;
            continue;
        };
        // The parent is gone if a higher ballot has been chosen since.
        let parent = index.manifest(claim.parent).await?;
        let Some(manifest) = parent.and_then(|(_, parent)| edit(&parent)) else { break };
        return claim.write(manifest).await;
    }
    Ok(CommitOutcome::Declined)
}
