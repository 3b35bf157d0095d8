//! `/tree/…`, and the inputs of an action: lists a directory of the CAS with as many of its
//! descendants as fit on a page. Deeper directories are links.

use std::ops::Range;

use bbb_action_diff::{TreeEntry, TreeNode};
use bbb_digest::Digest;
use bbb_html::{Nav, Page, Url, copy_button, empty, format, paging};
use bbb_reapi::Tree;
use bbb_store::{CasExt, MAX_MESSAGE_BYTES};
use futures::future::join_all;
use maud::{Html, html};
use serde::Serialize;

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::error::{Error, Result};
use crate::listings::{file_name, first_non_empty};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::urls;

const MAX_ENTRIES: usize = 500;
/// Subdirectories are read in rounds, breadth first.
const MAX_ROUNDS: usize = 12;
const READS_PER_ROUND: usize = 16;
/// A larger `Directory` message is unlikely to fit, and is read only when the visitor opens it.
const MAX_SUBDIRECTORY_BYTES: u64 = 32 << 10;
/// A listing with more entries starts with its directories closed.
const MAX_OPEN_ENTRIES: usize = 40;

#[derive(Serialize)]
pub(crate) struct DirectoryListing {
    /// Breadth first.
    entries: Vec<ListedEntry>,
    /// The number of entries directly in the directory.
    total: usize,
    offset: usize,
    /// The parameter `offset` of the next page.
    next: Option<usize>,
}

#[derive(Serialize)]
struct ListedEntry {
    path: String,
    #[serde(flatten)]
    node: TreeNode,
    url: Option<Url>,
    /// The indices of a directory's entries, if they are listed.
    #[serde(skip)]
    children: Option<Range<usize>>,
}

/// Where directories are read: in the CAS, or in one `Tree` message, which the query parameter
/// `packed` names.
struct DirectorySource<'a> {
    address: &'a AddressedBlob,
    tree_message: Option<(Digest, Tree)>,
    /// The action whose secrets are masked in the files, as `hash/size`. May be empty.
    action: &'a str,
}

pub(super) async fn page(request: PageRequest) -> PageResult {
    let address = AddressedBlob::of(&request)?;
    let action = request.url.get("action").unwrap_or_default();
    let listing = DirectoryListing::read(&request, &address, address.digest, action).await?;
    request.respond(&listing, |listing| {
        let path = request.url.get("name").unwrap_or_default();
        Page::new(Nav::Builds, first_non_empty([file_name(path), "Directory"]))
            .meta(html! { @if path.contains('/') { code { (path) } } })
            .action(copy_button("Copy digest", &digest_text(&address.digest)))
            .body(listing.draw(&request.url))
    })
}

impl DirectoryListing {
    pub(crate) async fn read(
        request: &PageRequest,
        address: &AddressedBlob,
        root: Digest,
        action: &str,
    ) -> Result<Self> {
        let source = DirectorySource::open(address, request.url.get("packed"), action).await?;
        let offset: usize = request.parsed("offset")?.unwrap_or(0);
        let parent = request.url.get("name").unwrap_or_default();
        let top = source.list(root).await?;
        let total = top.len();
        let shown = top.into_iter().skip(offset).take(MAX_ENTRIES);
        let entries = shown.map(|entry| source.entry(parent, entry)).collect();
        let next = offset.checked_add(MAX_ENTRIES).filter(|&next| next < total);
        let mut listing = Self { entries, total, offset, next };
        listing.expand(&source).await;
        Ok(listing)
    }

    /// Adds descendants. A directory that cannot be read stays a link, whose page gives the cause.
    async fn expand(&mut self, source: &DirectorySource<'_>) {
        let mut visited = 0;
        for _ in 0..MAX_ROUNDS {
            let unvisited = self.entries.iter().enumerate().skip(visited);
            let round: Vec<_> = unvisited
                .filter_map(|(index, entry)| Some((index, entry.small_directory()?)))
                .take(READS_PER_ROUND.min(MAX_ENTRIES - self.entries.len()))
                .collect();
            let lists = join_all(round.iter().map(|&(_, digest)| source.list(digest))).await;
            for ((index, _), list) in round.into_iter().zip(lists) {
                visited = index + 1;
                let start = self.entries.len();
                if let Some(list) = list.ok().filter(|list| start + list.len() <= MAX_ENTRIES) {
                    let parent = self.entries[index].path.clone();
                    self.entries[index].children = Some(start..start + list.len());
                    self.entries.extend(list.into_iter().map(|entry| source.entry(&parent, entry)));
                }
            }
        }
    }

    pub(crate) fn draw(&self, url: &Url) -> Html {
        if self.entries.is_empty() {
            return empty("No files", "");
        }
        let end = self.next.unwrap_or(self.total);
        let [first, last, total] =
            [self.offset + 1, end, self.total].map(|number| format::count(number as u64));
        let previous =
            (self.offset > 0).then(|| url.with("offset", self.offset.saturating_sub(MAX_ENTRIES)));
        let next = self.next.map(|next| url.with("offset", next));
        html! {
            div.tree { (self.draw_entries(0..end - self.offset)) }
            (paging(&format!("{first}–{last} of {total}"), previous, next))
        }
    }

    /// Follows directories that hold only one directory, so that they share a line.
    fn end_of_chain<'a>(&'a self, entry: &'a ListedEntry) -> &'a ListedEntry {
        match entry.children.clone().map(|children| &self.entries[children]) {
            Some([only]) if only.children.is_some() => self.end_of_chain(only),
            _ => entry,
        }
    }

    fn draw_entries(&self, range: Range<usize>) -> Html {
        let open = self.entries.len() <= MAX_OPEN_ENTRIES || range.len() == 1;
        html! {
            @for entry in &self.entries[range] {
                @let parent_bytes = entry.path.len() - file_name(&entry.path).len();
                @let entry = self.end_of_chain(entry);
                @let name = &entry.path[parent_bytes..];
                @match (&entry.children, &entry.node) {
                    (Some(children), _) => {
                        details open[open] { summary { (name) "/" } div { (self.draw_entries(children.clone())) } }
                    }
                    (_, TreeNode::File { digest, executable }) => {
                        a href=[&entry.url] {
                            span { (name) }
                            small { @if *executable { "executable · " } (format::bytes(digest.size_bytes())) }
                        }
                    }
                    (_, TreeNode::Symlink { target }) => { p { (name) " → " (target) } }
                    _ => { a href=[&entry.url] { span { (name) "/" } small { "open" } } }
                }
            }
        }
    }
}

impl ListedEntry {
    fn small_directory(&self) -> Option<Digest> {
        let TreeNode::Directory { digest } = self.node else { return None };
        (digest.size_bytes() <= MAX_SUBDIRECTORY_BYTES).then_some(digest)
    }
}

impl<'a> DirectorySource<'a> {
    async fn open(
        address: &'a AddressedBlob,
        tree_message: Option<&str>,
        action: &'a str,
    ) -> Result<Self> {
        let Some(tree_message) = tree_message else {
            return Ok(Self { address, tree_message: None, action });
        };
        let function = address.digest.function();
        let digest =
            bbb_action_diff::parse_digest(function.name(), tree_message).ok_or_else(|| {
                Error::bad_request(format!("packed={tree_message} is not a hash/size."))
            })?;
        let bytes = address.stores.cas.get_bytes(digest, MAX_MESSAGE_BYTES).await?;
        let decoded = blocking(move || Tree::decode(function, &bytes)).await?;
        let tree = decoded.map_err(bbb_action_diff::Error::from)?;
        Ok(Self { address, tree_message: Some((digest, tree)), action })
    }

    async fn list(&self, digest: Digest) -> Result<Vec<TreeEntry>, bbb_action_diff::Error> {
        let Some((tree_message, tree)) = &self.tree_message else {
            return bbb_action_diff::list_directory(&*self.address.stores.cas, digest).await;
        };
        let directory =
            if *tree_message == digest { Some(&tree.root) } else { tree.children.get(&digest) };
        directory.map(bbb_action_diff::entries).ok_or(bbb_action_diff::Error::Missing(digest))
    }

    fn entry(&self, parent: &str, TreeEntry { name, node }: TreeEntry) -> ListedEntry {
        let path = if parent.is_empty() { name } else { format!("{parent}/{name}") };
        let mut url = urls::entry(&self.address.instance, &node, &path, self.action);
        if let (Some((tree_message, _)), TreeNode::Directory { .. }) = (&self.tree_message, &node) {
            url = url.map(|url| url.with("packed", digest_text(tree_message)));
        }
        ListedEntry { path, node, url, children: None }
    }
}
