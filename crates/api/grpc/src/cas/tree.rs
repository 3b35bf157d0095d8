//! `GetTree`: the directories of a tree, in pages.
//!
//! The pages of a complete tree are kept. Its directories are still checked in every call.

use std::{collections::HashSet, sync::Arc};

use bbb_access::Caller;
use bbb_digest::Digest;
use bbb_reapi::{
    Directory, Invalid, NodeProperties, proto::reapi::GetTreeRequest, requested_function,
    required_digest,
};
use bbb_store::{CasExt as _, MAX_MESSAGE_BYTES, Stores, Walk};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};
use tonic::Status;

use super::page_token::{PageToken, PageTokens};
use crate::{
    Budget, ServiceContext, caller,
    context::{instance, undecodable},
    status::{IntoStatus as _, internal, not_found},
    wire::{Message, Request, Response, digest_field, spooled, streaming},
};

/// The maximum number of directories per page.
const MAX_PAGE: usize = 1_000;

/// The maximum page size in bytes. A page with a single directory may exceed it.
const MAX_PAGE_BYTES: usize = 2 << 20;

type DirectoryEntry = (Digest, Arc<Directory>);

/// Handles `GetTree`.
pub(super) async fn answer(context: Arc<ServiceContext>, request: Request) -> Response {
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
struct Position {
    stores: Stores,
    replies: Budget,
    root: Digest,
    /// Holds its memory until the last page is sent.
    walk: Walk,
    tokens: PageTokens,
    next: usize,
    page_size: usize,
    ended: bool,
    /// The pages so far, while they are worth keeping and fit in memory.
    to_keep: Option<Vec<Bytes>>,
}

async fn pages(
    context: &ServiceContext,
    caller: &Caller,
    request: &GetTreeRequest,
) -> Result<impl Stream<Item = Result<Message, Status>> + use<>, Status> {
    let root = root(request).map_err(|error| error.into_status())?;
    let page_size = match usize::try_from(request.page_size) {
        Ok(0) => MAX_PAGE,
        Ok(size) => size.min(MAX_PAGE),
        Err(_) => return Err(Invalid::new("page_size", "is negative").into_status()),
    };
    let token = PageToken::parse(root, &request.page_token).map_err(|error| error.into_status())?;
    let stores = context.stores(caller, &instance(&request.instance_name)?)?;
    let wants_all = token.is_none() && page_size == MAX_PAGE;
    if wants_all && let Some(kept) = stores.trees.kept_pages(root) {
        let missing = stores.cas.find_missing(&kept.directories).await;
        if missing.map_err(|error| error.into_status())?.is_empty() {
            return Ok(send_kept(kept.pages.clone(), context.replies.clone()).left_stream());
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
    let is_whole = wants_all && missing.is_empty();
    let tokens = PageTokens::new(root, &walk.directories, &missing);
    let next = token.map_or(0, |token| tokens.resume_at(token));
    walk.directories.retain(|(digest, _)| !missing.contains(digest));
    let position = Position {
        stores,
        replies: context.replies.clone(),
        root,
        walk,
        tokens,
        next,
        page_size,
        ended: false,
        to_keep: is_whole.then(Vec::new),
    };
    let pages = stream::try_unfold(position, |mut position| async move {
        if position.ended {
            Ok(None)
        } else {
            position.page().await.map(|page| Some((page, position)))
        }
    });
    Ok(pages.right_stream())
}

/// Kept pages count as replies too, because a slow reader holds them after their eviction.
fn send_kept(pages: Vec<Bytes>, replies: Budget) -> impl Stream<Item = Result<Message, Status>> {
    stream::iter(pages).then(move |page| {
        let replies = replies.clone();
        async move {
            let memory = replies.reserve_reply(page.len() as u64).await?;
            Ok(Message::encoded(memory.holding(page)))
        }
    })
}

fn root(request: &GetTreeRequest) -> Result<Digest, Invalid> {
    let root = request.root_digest.as_ref();
    let function = requested_function(request.digest_function, root)?;
    required_digest(function, "root_digest", root)
}

impl Position {
    /// The next `GetTreeResponse`.
    async fn page(&mut self) -> Result<Message, Status> {
        let start = self.next.min(self.walk.directories.len());
        let end = self.walk.directories.len().min(start + self.page_size);
        let entries = self.walk.directories[start..end].to_vec();
        let memory = self.replies.reserve_reply(page_bytes(&entries)).await?;
        let encoded = bbb_sync::spawn_blocking(move || encode_page(&entries)).await;
        let (mut page, taken, noncanonical) =
            encoded.map_err(|error| internal(format!("encoding a tree: {error}")))?;
        for digest in noncanonical {
            let bytes = self.stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await;
            put_bytes(1, &bytes.map_err(|error| error.into_status())?, &mut page);
        }
        self.next = start + taken;
        self.ended = self.next >= self.walk.directories.len();
        if !self.ended {
            put_bytes(2, self.tokens.of(self.next).text(self.root).as_bytes(), &mut page);
        }
        page.shrink_to_fit();
        let page = Bytes::from(page);
        self.keep(page.clone()).await;
        Ok(Message::encoded(memory.holding(page)))
    }

    /// Collects the pages, and hands them to the tree cache after the last one.
    async fn keep(&mut self, page: Bytes) {
        let Some(mut pages) = self.to_keep.take() else { return };
        let Some(page) = self.stores.trees.charge_page(page).await else { return };
        pages.push(page);
        if self.ended {
            let directories = self.walk.directories.iter().map(|(digest, _)| *digest).collect();
            self.stores.trees.keep_pages(self.root, pages, directories).await;
        } else {
            self.to_keep = Some(pages);
        }
    }
}

/// The approximate size of the page that starts with these directories.
fn page_bytes(entries: &[DirectoryEntry]) -> u64 {
    let sizes = || entries.iter().map(|(digest, _)| digest.size_bytes());
    sizes().sum::<u64>().min(MAX_PAGE_BYTES as u64).max(sizes().next().unwrap_or(0))
}

/// Encodes directories until the page is full. Returns the page, the number of directories
/// consumed, and the digests of non-canonical ones, whose stored bytes the caller must append.
fn encode_page(entries: &[DirectoryEntry]) -> (Vec<u8>, usize, Vec<Digest>) {
    let mut page = Vec::with_capacity(64 << 10);
    let mut noncanonical = Vec::new();
    let mut encoded = Vec::new();
    let mut noncanonical_bytes = 0;
    for (taken, (digest, directory)) in entries.iter().enumerate() {
        if page.len() + noncanonical_bytes > 0
            && page.len() + noncanonical_bytes + digest.size_bytes() as usize > MAX_PAGE_BYTES
        {
            return (page, taken, noncanonical);
        }
        encoded.clear();
        encode(directory, &mut encoded);
        if Digest::of(digest.function(), &encoded) == *digest {
            put_bytes(1, &encoded, &mut page);
        } else {
            noncanonical_bytes += digest.size_bytes() as usize;
            noncanonical.push(*digest);
        }
    }
    (page, entries.len(), noncanonical)
}

/// Writes a `Directory` in its canonical form.
fn encode(directory: &Directory, buffer: &mut Vec<u8>) {
    let mut node = Vec::with_capacity(256);
    for file in &directory.files {
        node.clear();
        put_bytes(1, file.name.as_str().as_bytes(), &mut node);
        digest_field(2, &file.digest, &mut node);
        if file.is_executable {
            encode_key(4, WireType::Varint, &mut node);
            encode_varint(1, &mut node);
        }
        put_properties(6, file.properties, &mut node);
        put_bytes(1, &node, buffer);
    }
    for below in &directory.directories {
        node.clear();
        put_bytes(1, below.name.as_str().as_bytes(), &mut node);
        digest_field(2, &below.digest, &mut node);
        put_bytes(2, &node, buffer);
    }
    for link in &directory.symlinks {
        node.clear();
        put_bytes(1, link.name.as_str().as_bytes(), &mut node);
        put_bytes(2, link.target.as_bytes(), &mut node);
        put_properties(4, link.properties, &mut node);
        put_bytes(3, &node, buffer);
    }
    put_properties(5, directory.properties, buffer);
}

fn put_properties(field: u32, properties: NodeProperties, buffer: &mut Vec<u8>) {
    if let Some(message) = properties.to_proto() {
        put_bytes(field, &message.encode_to_vec(), buffer);
    }
}

fn put_bytes(field: u32, bytes: &[u8], buffer: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, buffer);
    encode_varint(bytes.len() as u64, buffer);
    buffer.extend_from_slice(bytes);
}
