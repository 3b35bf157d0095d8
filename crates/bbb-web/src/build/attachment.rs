//! Reads the files that a build names. A share link opens these blobs and no others.

use bbb_cas::Wanted;
use bbb_digest::Digest;
use bbb_events::File;
use bbb_html::Url;
use bbb_html::ansi::{self, Line, Screen};
use bbb_timeline::Action;
use futures::TryStreamExt;
use maud::{Markup, Render, html};
use serde::Serialize;

use super::invocation::Invocation;
use crate::error::{Error, Result};
use crate::memo::blocking;
use crate::site::Site;
use crate::visit::Visit;

/// How much of the end of some output is read for an excerpt.
const EXCERPT_BYTES: u64 = 64 << 10;
/// The most text that an excerpt shows, unless its last line is longer.
const MAX_EXCERPT_TEXT_BYTES: usize = 6 << 10;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error(
        "it stayed on the client; Bazel uploads files only with --remote_cache or --remote_executor"
    )]
    OnClient,
    #[error("it is not in this cluster; it was evicted or never uploaded")]
    Missing,
    #[error("it is larger than {} MiB", .0 >> 20)]
    TooLarge(u64),
    #[error(transparent)]
    Fault(bbb_cas::Error),
}

impl Unreadable {
    pub(super) fn sentence(&self, file: &File) -> String {
        format!("Cannot show {}: {self}.", file.name)
    }
}

impl From<bbb_cas::Error> for Unreadable {
    fn from(error: bbb_cas::Error) -> Self {
        match error {
            bbb_cas::Error::Missing(_) => Self::Missing,
            fault => Self::Fault(fault),
        }
    }
}

/// The last `limit_bytes` of a file.
pub(super) async fn read_end(
    site: &Site,
    file: &File,
    limit_bytes: u64,
) -> Result<Vec<u8>, Unreadable> {
    if let Some(text) = &file.contents {
        return Ok(text.as_bytes()[text.len().saturating_sub(limit_bytes as usize)..].to_vec());
    }
    let (instance, digest) = file.blob().ok_or(Unreadable::OnClient)?;
    let wanted = Wanted::part(digest.size_bytes().saturating_sub(limit_bytes), None);
    let mut chunks = site.instances.get(&instance).cas.get(digest, wanted).await?.into_stream();
    let mut bytes = Vec::with_capacity(digest.size_bytes().min(limit_bytes) as usize);
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// A whole file of at most `limit_bytes`.
pub(super) async fn read(
    site: &Site,
    file: &File,
    limit_bytes: u64,
) -> Result<Vec<u8>, Unreadable> {
    if size_bytes(file).is_some_and(|size| size > limit_bytes) {
        return Err(Unreadable::TooLarge(limit_bytes));
    }
    read_end(site, file, limit_bytes).await
}

pub(super) fn size_bytes(file: &File) -> Option<u64> {
    file.blob().map(|(_, digest)| digest.size_bytes()).or(file.size_bytes)
}

/// The page that shows a file as text. Its bytes are at `raw` below that.
pub(super) fn url(build: &Invocation, file: &File) -> Option<Url> {
    let (_, digest) = file.blob()?;
    let name = file.name.rsplit('/').next()?;
    Some(build.url("files").join(digest.hex()).with("name", name))
}

/// The output of a failed action that the cluster ran.
pub(super) fn logs_of(action: &Action) -> impl Iterator<Item = File> {
    action.logs.iter().map(|(name, digest)| stored_file(name, &action.instance, digest))
}

fn stored_file(name: &str, instance: &str, digest: &Digest) -> File {
    let blob = format!("{}/{}/{}", digest.function().name(), digest.hex(), digest.size_bytes());
    let uri = format!("bytestream://cluster/{instance}/blobs/{blob}");
    File { name: name.to_owned(), uri, ..File::default() }
}

/// The build's file with the route's `{hash}`. The parameter `name` chooses among equal files.
pub(super) async fn requested(visit: &Visit, build: &Invocation) -> Result<File> {
    let hash = visit.param("hash").to_ascii_lowercase();
    let has_hash = move |file: &File| {
        file.uri.contains(&hash) && file.blob().is_some_and(|blob| blob.1.hex().as_str() == hash)
    };
    let name = visit.url.get("name").unwrap_or_default().to_owned();
    let events = build.events.clone();
    let is_wanted = has_hash.clone();
    let named = blocking(move || {
        let files = events.all_files().filter(|file| is_wanted(file));
        files.min_by_key(|file| file.name.rsplit('/').next() != Some(&name)).cloned()
    });
    if let Some(file) = named.await? {
        return Ok(file);
    }
    let actions = build.actions(&visit.site).await?;
    let log = actions.all.iter().flat_map(logs_of).find(has_hash);
    log.ok_or_else(|| Error::not_found("No such file", "This build names no file with this hash."))
}

/// The last lines of some output.
#[derive(Debug, Default, Serialize)]
pub(super) struct Excerpt {
    pub(super) name: String,
    pub(super) text: String,
    /// The page with all of the output.
    pub(super) url: Option<Url>,
    /// Why the output cannot be shown.
    pub(super) error: Option<String>,
    #[serde(skip)]
    styled: Markup,
}

impl Excerpt {
    pub(super) async fn of_file(
        site: &Site,
        build: &Invocation,
        file: &File,
        lines: usize,
    ) -> Self {
        match read_end(site, file, EXCERPT_BYTES).await {
            Ok(bytes) => {
                let screen = blocking(move || ansi::parse(&bytes)).await.unwrap_or_default();
                Self::of_screen(&file.name, url(build, file), &screen, lines)
            }
            Err(error) => Self {
                name: file.name.clone(),
                error: Some(error.sentence(file)),
                ..Self::default()
            },
        }
    }

    pub(super) fn of_screen(name: &str, url: Option<Url>, screen: &Screen, lines: usize) -> Self {
        Self::of_lines(name, url, screen.lines().skip(screen.len().saturating_sub(lines)).collect())
    }

    pub(super) fn of_lines(name: &str, url: Option<Url>, mut lines: Vec<Line<'_>>) -> Self {
        let mut bytes = 0;
        let fitting = lines.iter().rev().take_while(|line| {
            bytes += line.text().len();
            bytes <= MAX_EXCERPT_TEXT_BYTES
        });
        lines.drain(..lines.len().saturating_sub(fitting.count().max(1)));
        Self {
            name: name.to_owned(),
            text: lines.iter().flat_map(|line| [line.text(), "\n"]).collect(),
            url,
            error: None,
            styled: html! { @for line in lines { (line) "\n" } },
        }
    }
}

impl Render for Excerpt {
    fn render(&self) -> Markup {
        html! {
            @if let Some(error) = &self.error {
                p.muted { (error) }
            } @else if !self.text.is_empty() {
                pre.term { (self.styled) }
            }
        }
    }
}
