//! Replaces the manifest, safely among any number of nodes and without conditional writes.
//!
//! A node writes a claim with a ballot above all that it has seen, lists the state, edits the newest manifest, writes
//! the result under its ballot, and lists again. If it then sees no higher ballot, its manifest is *chosen*: a node
//! with a higher claim lists after that, so it and all later manifests build on this one. This is one round of Paxos,
//! with the bucket as the only acceptor.
//!
//! Readers use the newest manifest, chosen or not, since each is a correct checkpoint. Only a chosen one allows deleting
//! what it no longer needs. Names are never reused, so a delete that arrives late does no harm.

use super::{
    context::Context,
    manifest::Manifest,
    names::{Ballot, Listing, StateObject},
};
use crate::retry::Failure;

/// How an attempt to replace the manifest ended.
#[derive(Debug)]
pub(super) enum Commit {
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

    pub(super) async fn write(self, manifest: Manifest) -> Result<Commit, Failure> {
        let Self { context, ballot, .. } = self;
        let key = context.names.state(StateObject::Manifest(ballot));
        context.store.put(&key, manifest.to_bytes().into()).await?;
        let (listing, ()) = futures::try_join!(context.list_state(), context.publish_change())?;
        if listing.highest_ballot() != ballot {
            return Ok(Commit::Contested);
        }
        self.delete_outdated(&listing, &manifest).await;
        Ok(Commit::Chosen(manifest))
    }

    /// Deletes the state that a chosen manifest makes unnecessary. The next commit finds what this leaves.
    async fn delete_outdated(&self, listing: &Listing, manifest: &Manifest) {
        let outdated = listing.objects.iter().filter(|object| match object {
            StateObject::Claim(ballot) | StateObject::Manifest(ballot) => *ballot < self.ballot,
            StateObject::Series(id)
            | StateObject::Suspect(id)
            | StateObject::Dormant(id)
            | StateObject::Ended(id) => manifest.is_closed(*id),
        });
        let keys: Vec<_> = outdated.map(|object| self.context.names.state(*object)).collect();
        self.context.store.delete_all(&keys).await;
    }
}

/// Replaces the newest manifest by what `edit` makes of it, unless that is `None`.
pub(super) async fn commit(
    context: &Context,
    edit: impl FnOnce(&Manifest) -> Option<Manifest>,
) -> Result<Commit, Failure> {
    let Some(claim) = Claim::take(context).await? else { return Ok(Commit::Declined) };
    let Some(parent) = claim.parent else { return Ok(Commit::Declined) };
    let parent = match context.read_manifest(parent).await {
        // A higher ballot has been chosen since.
        Err(Failure::Missing) => return Ok(Commit::Declined),
        parent => parent?,
    };
    match edit(&parent) {
        Some(manifest) => claim.write(manifest).await,
        None => Ok(Commit::Declined),
    }
}
