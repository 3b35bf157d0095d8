//! Decides which stored event stream a connection or a page refers to. Bazel may resume a stream on
//! another node, or start again with the same `--invocation_id`: the first continues a stream, the
//! second gets a new one. Also keeps one identity from adding to another's build.

use bbb_rows::{InvocationAttemptId, MAX_INVOCATION_ATTEMPTS};

use super::Builds;
use crate::{
    chunk,
    error::Error,
    fold::Fold,
    keys::{AttemptKey, BuildKey, StreamListing, StreamTag},
    proto::Chunk,
    sender::Sender,
};

impl Builds {
    /// The stream to which the first chunk of a connection belongs: the one that it resumes or
    /// repeats, or a new one. If the store does not answer soon, the invocation id is assumed to be
    /// unused.
    pub(crate) async fn stream_of(&self, key: &BuildKey, head: &Chunk) -> StreamTag {
        let build_id = head.stream.as_ref().map_or("", |stream| &stream.build_id);
        // Senders never share a stream, so none can replace another's chunks even if
        // `belongs_to_other_sender` has timed out.
        let first = match &head.sender {
            Some(sender) => {
                StreamTag::first(&format!("{}\0{}\0{build_id}", sender.identity, sender.scope))
            }
            None => StreamTag::first(build_id),
        };
        let choose = async {
            let listings = self.list(key).await?;
            if let Some(related) =
                listings.iter().rfind(|attempt| attempt.stream.has_same_build_id(&first))
                && !self.begins_another_attempt(head, related).await?
            {
                return Ok(Some(related.stream.clone()));
            }
            Ok(listings.last().map(|latest| first.after(&latest.stream)))
        };
        self.store.unless_slow(choose).await.flatten().unwrap_or(first)
    }

    /// Whether the invocation id belongs to a build to which `sender` may not add. If the store
    /// does not answer soon, the id is assumed to be unused, because a refusal would fail every
    /// build during an outage.
    pub(crate) async fn belongs_to_other_sender(&self, key: &BuildKey, sender: &Sender) -> bool {
        let check = async {
            let listings = self.list(key).await?;
            let Some(attempt) = listings.first() else { return Ok(false) };
            // Maintenance may have merged the listed chunk into a new object. The build still
            // exists then, so it is listed again.
            let first_chunk = match self.first_chunk(attempt).await {
                Err(error) if error.is_not_found() => match self.list(key).await?.first() {
                    Some(attempt) => self.first_chunk(attempt).await?,
                    None => return Ok(false),
                },
                chunk => chunk?,
            };
            Ok(!sender.may_add_to(first_chunk.and_then(|chunk| chunk.sender).as_ref()))
        };
        self.store.unless_slow(check).await.unwrap_or(false)
    }

    /// The key of the attempt with this [`InvocationAttemptId`]. `None` if no stored attempt has
    /// its start time.
    pub(super) async fn find_attempt(&self, id: &str) -> Result<Option<AttemptKey>, Error> {
        let InvocationAttemptId { invocation, start_ms } = InvocationAttemptId::parse(id.trim());
        let build = BuildKey::new(invocation);
        if start_ms.is_none() {
            return Ok(Some(AttemptKey::latest(build)));
        }
        for listing in self.list(&build).await?.into_iter().rev().take(MAX_INVOCATION_ATTEMPTS) {
            if self.start_of(&listing).await? == start_ms {
                return Ok(Some(AttemptKey { build, stream: Some(listing.stream) }));
            }
        }
        Ok(None)
    }

    /// Whether both start times are known and differ.
    async fn begins_another_attempt(
        &self,
        head: &Chunk,
        stored: &StreamListing,
    ) -> Result<bool, Error> {
        let Some(start_ms) = start_ms(head) else { return Ok(false) };
        Ok(self.start_of(stored).await?.is_some_and(|stored_ms| stored_ms != start_ms))
    }

    async fn first_chunk(&self, listing: &StreamListing) -> Result<Option<Chunk>, Error> {
        let Some(head) = listing.chunks.first() else { return Ok(None) };
        let object = self.store.get(&head.meta.location).await?;
        Ok(bbb_sync::spawn_blocking(move || chunk::decode_next(&mut &*object)).await?)
    }

    async fn start_of(&self, listing: &StreamListing) -> Result<Option<u64>, Error> {
        let Some(head) = listing.chunks.first() else { return Ok(None) };
        let object = self.store.get(&head.meta.location).await?;
        let read = move || chunk::decode_next(&mut &*object).as_ref().and_then(start_ms);
        Ok(bbb_sync::spawn_blocking(read).await?)
    }
}

/// When the attempt began, if the chunk has its first event.
fn start_ms(chunk: &Chunk) -> Option<u64> {
    let first = chunk.events.first().filter(|_| chunk.first_sequence == 1)?;
    let mut fold = Fold::new(0);
    fold.apply(Chunk { first_sequence: 1, events: vec![first.clone()], ..Chunk::default() });
    Some(fold.build().start_ms)
}
