//! A build's Files tab and its download route. The tab lists the outputs and logs that the build
//! events name, and checks which of them are in the CAS.

use std::collections::{BTreeMap, HashSet};

use bbb_build_events::File;
use bbb_digest::{Digest, InstanceName};
use bbb_html::{Column, Filters, Table, Url, format};
use maud::html;
use serde::Serialize;

use super::attachment;
use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::masking;
use super::paging::{PageWindow, Paged, TextFilter};
use super::test_list::attempt_name;
use crate::access::Visitor;
use crate::error::{Error, Result};
use crate::memo::blocking;
use crate::raw;
use crate::request::{PageRequest, PageResult};

/// Files with these endings open in the log viewer.
const TEXT_ENDINGS: [&str; 6] = [".log", ".txt", ".xml", ".json", "stdout", "stderr"];

/// The most targets that the filter suggests.
const MAX_SUGGESTED: usize = 200;

#[derive(Serialize)]
struct FilesView {
    files: Paged<ListedFile>,
}

#[derive(Serialize)]
pub(super) struct ListedFile {
    name: String,
    /// The test attempt or failed action that wrote the file.
    owner: String,
    size_bytes: Option<u64>,
    location: FileLocation,
    download: Option<Url>,
    #[serde(skip)]
    viewer: Option<Url>,
    #[serde(skip)]
    blob: Option<(InstanceName, Digest)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum FileLocation {
    Cluster,
    Client,
    /// Named as a blob, but evicted or never uploaded.
    Missing,
}

impl ListedFile {
    pub(super) fn new(build: &Invocation, owner: &str, file: &File) -> Self {
        let url = attachment::url(build, file);
        Self {
            name: file.name.clone(),
            owner: owner.to_owned(),
            size_bytes: attachment::size_bytes(file),
            location: if url.is_some() { FileLocation::Cluster } else { FileLocation::Client },
            download: url.as_ref().map(|url| url.join("raw")),
            viewer: url.filter(|_| TEXT_ENDINGS.iter().any(|end| file.name.ends_with(end))),
            blob: file.blob(),
        }
    }
}

pub(super) async fn page(request: PageRequest, build: Invocation) -> PageResult {
    let listing = {
        let request = request.clone();
        let build = build.clone();
        blocking(move || list(&request, &build))
    };
    let mut view = FilesView { files: listing.await?? };
    check_presence(&request.visitor, &mut view.files.items).await?;
    frame::respond(&request, &build, Tab::Files, &view, |page| {
        let none =
            frame::no_rows(&request, &build, "files", "No target of this build has outputs.");
        let on_client = view.files.items.iter().any(|file| file.location == FileLocation::Client);
        let labels = build.events.targets.iter().take(MAX_SUGGESTED).map(|target| &target.label);
        page.body(Filters::new(&request.url).text("q", "Name").suggest("target", "Target", labels))
            .body(table(&view.files.items).or(none))
            .body(view.files.links(&request.url))
            .body(masking::limits_note())
            .body(html! { @if on_client { p.muted {
                "Bazel uploads files only with " code { "--remote_cache" } " or " code { "--remote_executor" } "."
            } } })
    })
}

pub(super) async fn download(request: PageRequest, build: Invocation) -> PageResult {
    let file = attachment::requested(&request, &build).await?;
    let (file, secrets) = masking::of_file(&request, &build, file).await?;
    match (file.blob(), file.contents) {
        (Some((instance, digest)), _) => {
            raw::blob(&request.visitor.stores(&instance)?, &digest, &file.name, secrets).await
        }
        (None, Some(text)) => Ok(raw::file(&file.name, secrets.output(text.as_bytes()))),
        (None, None) => Err(Error::bad_request("The file is on the client.")),
    }
}

fn list(request: &PageRequest, build: &Invocation) -> Result<Paged<ListedFile>> {
    let events = &build.events;
    let search = TextFilter::of(request)?;
    let target = request.url.get("target");
    let is_selected = |label: &str| target.is_none_or(|target| target.eq_ignore_ascii_case(label));
    let targets = events.targets.iter().filter(|target| is_selected(&target.label));
    let outputs = events.files(targets.flat_map(|target| &target.outputs));
    let mut files: Vec<_> = outputs.map(|file| (String::new(), file)).collect();
    files.sort_by_key(|(_, file)| (&file.name, &file.uri));
    files.dedup();
    for action in events.failed_actions.iter().filter(|action| is_selected(&action.label)) {
        files.extend(
            action.stdout.iter().chain(&action.stderr).map(|file| (action.label.clone(), file)),
        );
    }
    for test in events.tests.iter().filter(|test| is_selected(&test.label)) {
        for attempt in &test.attempts {
            let owner = match test.attempts.len() {
                1 => test.label.clone(),
                _ => format!("{} · {}", test.label, attempt_name(test, attempt)),
            };
            files.extend(attempt.files.iter().map(|file| (owner.clone(), file)));
        }
    }
    files.extend(
        events.tool_logs.iter().filter(|_| target.is_none()).map(|file| (String::new(), file)),
    );
    files.retain(|(_, file)| !file.uri.is_empty() && search.matches(&[&file.name]));
    Ok(PageWindow::of(request)?
        .paginate(files)
        .map(|(owner, file)| ListedFile::new(build, &owner, file)))
}

/// Removes the links of files that the cluster lacks. Bazel also names blobs it never uploaded.
pub(super) async fn check_presence(visitor: &Visitor, files: &mut [ListedFile]) -> Result<()> {
    let mut by_instance = BTreeMap::<_, Vec<_>>::new();
    for (instance, digest) in files.iter().filter_map(|file| file.blob.clone()) {
        by_instance.entry(instance).or_default().push(digest);
    }
    let mut missing = HashSet::new();
    for (instance, digests) in by_instance {
        let digests = visitor.stores(&instance)?.cas.find_missing(&digests).await?;
        missing.extend(digests.into_iter().map(|digest| Some((instance.clone(), digest))));
    }
    for file in files.iter_mut().filter(|file| missing.contains(&file.blob)) {
        file.location = FileLocation::Missing;
        file.download = None;
        file.viewer = None;
    }
    Ok(())
}

pub(super) fn table(files: &[ListedFile]) -> Table {
    let columns = [Column::main("File"), Column::number("Size"), Column::number("Content")];
    let mut table = Table::new("Files", columns);
    for file in files {
        table.row(&[
            &html! { (file.name) span.sub { (file.owner) } },
            &file.size_bytes.map_or(format::NONE.to_owned(), format::bytes),
            &html! { span.links {
                @if let Some(url) = &file.viewer { a href=(url) { "View" } }
                @match (&file.download, file.location) {
                    (Some(url), _) => a href=(url) download { "Download" },
                    (None, FileLocation::Client) => span.muted { "On the client" },
                    (None, _) => span.muted { "Not in this cluster" },
                }
            } },
        ]);
    }
    table
}
