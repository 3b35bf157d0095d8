//! Handles `GetTree`: streams all directories below a root, in pages.
//!
//! The encoded pages of a complete tree are cached. Every call still checks that the directories
//! exist in the CAS.

use std::{collections::HashSet, sync::Arc};

use bbb_access::Caller;
use bbb_digest::Digest;
use bbb_reapi::{Directory, Invalid, ToProto as _, proto::reapi::GetTreeRequest};
use bbb_store::{CasExt as _, MAX_MESSAGE_BYTES, Stores, Walk};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use prost::Message as _;
use tonic::Status;

use super::page_token::{PageToken, PageTokens};
use crate::{
    Budget, ServiceContext, caller,
    context::{instance, request_digest, undecodable},
    status::{IntoStatus as _, internal, not_found},
    wire::{Message, Request, Response, spooled, streaming},
};

/// The maximum number of directories per page.
const MAX_PAGE: usize = 1_000;

/// The maximum page size in bytes. A directory that is larger gets a page of its own.
const MAX_PAGE_BYTES: usize = 2 << 20;

type DirectoryEntry = (Digest, Arc<Directory>);

/// `GetTreeResponse` with encoded directories, because a client must get the bytes that each digest
/// names.
#[derive(Clone, PartialEq, prost::Message)]
struct TreePage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    directories: Vec<Bytes>,
    #[prost(string, tag = "2")]
    next_page_token: String,
}

/// Handles `GetTree`.
pub(super) async fn handle(context: Arc<ServiceContext>, request: Request) -> Response {
    let caller = caller::of(request.extensions());
    context
        .wire
        .one_message(request, async |message, deadline| {
            let request = GetTreeRequest::decode(message).map_err(undecodable)?;
            let pages = pages(&context, &caller, &request).await?;
            Ok(spooled(streaming(pages, deadline), &context.replies))
        })
        .await
}

/// The pagination state of one call.
struct Pagination {
    stores: Stores,
    replies: Budget,
    root: Digest,
    /// The tree's directories, whose memory stays reserved until the last page is sent.
    walk: Walk,
    tokens: PageTokens,
    /// The index in `walk.directories` at which the next page starts.
    next: usize,
    page_size: usize,
    ended: bool,
    /// The pages so far, while they are worth caching and fit in memory.
    to_cache: Option<Vec<Bytes>>,
}

async fn pages(
    context: &ServiceContext,
    caller: &Caller,
    request: &GetTreeRequest,
) -> Result<impl Stream<Item = Result<Message, Status>> + use<>, Status> {
    let root =
        request_digest(request.digest_function, "root_digest", request.root_digest.as_ref())?;
    let page_size = match usize::try_from(request.page_size) {
        Ok(0) => MAX_PAGE,
        Ok(size) => size.min(MAX_PAGE),
        Err(_) => return Err(Invalid::new("page_size", "is negative").into_status()),
    };
    let token = PageToken::parse(root, &request.page_token).map_err(|error| error.into_status())?;
    let stores = context.stores(caller, &instance(&request.instance_name)?)?;
    let wants_all = token.is_none() && page_size == MAX_PAGE;
    if wants_all && let Some(cached) = stores.trees.cached_pages(root) {
        let missing = stores.cas.find_missing(&cached.directories).await;
        if missing.map_err(|error| error.into_status())?.is_empty() {
            return Ok(send_cached(cached.pages.clone(), context.replies.clone()).left_stream());
        }
    }
    let mut walk = stores.trees.walk(root).await.map_err(|error| error.into_status())?;
    // A cached directory may have been evicted from the store. The check also counts as a use.
    let digests: Vec<Digest> = walk.directories.iter().map(|(digest, _)| *digest).collect();
    let missing = stores.cas.find_missing(&digests).await;
    let mut missing: HashSet<Digest> =
        missing.map_err(|error| error.into_status())?.into_iter().collect();
    missing.extend(&walk.missing);
    if missing.contains(&root) {
        return Err(not_found(format!("root directory {root} is not stored here")));
    }
    let is_complete = wants_all && missing.is_empty();
    let tokens = PageTokens::new(root, &walk.directories, &missing);
    let next = token.map_or(0, |token| tokens.resume_at(token));
    walk.directories.retain(|(digest, _)| !missing.contains(digest));
    let pagination = Pagination {
        stores,
        replies: context.replies.clone(),
        root,
        walk,
        tokens,
        next,
        page_size,
        ended: false,
        to_cache: is_complete.then(Vec::new),
    };
    let pages = stream::try_unfold(pagination, |mut pagination| async move {
        if pagination.ended {
            Ok(None)
        } else {
            pagination.page().await.map(|page| Some((page, pagination)))
        }
    });
    Ok(pages.right_stream())
}

/// Sends cached pages. They count against the reply budget too, because a slow reader holds them
/// after their eviction.
fn send_cached(pages: Vec<Bytes>, replies: Budget) -> impl Stream<Item = Result<Message, Status>> {
    stream::iter(pages).then(move |page| {
        let replies = replies.clone();
        async move {
            let memory = replies.reserve_reply(page.len() as u64).await?;
            Ok(Message::encoded(memory.holding(page)))
        }
    })
}

impl Pagination {
    /// The next `GetTreeResponse`.
    async fn page(&mut self) -> Result<Message, Status> {
        let start = self.next.min(self.walk.directories.len());
        let end = self.walk.directories.len().min(start + self.page_size);
        let entries = self.walk.directories[start..end].to_vec();
        let memory = self.replies.reserve_reply(page_bytes(&entries)).await?;
        let encoded = bbb_sync::spawn_blocking(move || encode_page(&entries)).await;
        let failed = |error| internal(format!("encoding a tree: {error}"));
        let (mut page, noncanonical) = encoded.map_err(failed)?;
        for digest in noncanonical {
            let bytes = self.stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await;
            page.directories.push(bytes.map_err(|error| error.into_status())?);
        }
        self.next = start + page.directories.len();
        self.ended = self.next >= self.walk.directories.len();
        if !self.ended {
            page.next_page_token = self.tokens.of(self.next).text(self.root);
        }
        let encoded = bbb_sync::spawn_blocking(move || Bytes::from(page.encode_to_vec())).await;
        let encoded = encoded.map_err(failed)?;
        self.cache_page(encoded.clone()).await;
        Ok(Message::encoded(memory.holding(encoded)))
    }

    /// Collects the pages, and hands them to the tree cache after the last one.
    async fn cache_page(&mut self, page: Bytes) {
        let Some(mut pages) = self.to_cache.take() else { return };
        let Some(page) = self.stores.trees.charge_page(page).await else { return };
        pages.push(page);
        if self.ended {
            let directories = self.walk.directories.iter().map(|(digest, _)| *digest).collect();
            self.stores.trees.cache_pages(self.root, pages, directories).await;
        } else {
            self.to_cache = Some(pages);
        }
    }
}

/// The approximate size of the page that starts with these directories.
fn page_bytes(entries: &[DirectoryEntry]) -> u64 {
    let sizes = || entries.iter().map(|(digest, _)| digest.size_bytes());
    sizes().sum::<u64>().min(MAX_PAGE_BYTES as u64).max(sizes().next().unwrap_or(0))
}

/// Encodes directories until the page is full. Also returns the digests of non-canonical ones,
/// whose stored bytes the caller must add to the page.
fn encode_page(entries: &[DirectoryEntry]) -> (TreePage, Vec<Digest>) {
    let mut page = TreePage::default();
    let mut noncanonical = Vec::new();
    let mut page_bytes = 0;
    for (digest, directory) in entries {
        let size_bytes = digest.size_bytes() as usize;
        if page_bytes > 0 && page_bytes + size_bytes > MAX_PAGE_BYTES {
            break;
        }
        page_bytes += size_bytes;
        let encoded = directory.to_proto().encode_to_vec();
        if Digest::of(digest.function(), &encoded) == *digest {
            // The field's key takes one byte.
            page_bytes += 1 + prost::length_delimiter_len(size_bytes);
            page.directories.push(encoded.into());
        } else {
            noncanonical.push(*digest);
        }
    }
    (page, noncanonical)
}
