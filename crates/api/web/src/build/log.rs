//! A build's Log tab, and the same viewer for the build's text files: paging, search and links to
//! lines.
//!
//! Output is first parsed into a [`Screen`], the lines that a terminal would show in the end.

use std::sync::Arc;

use axum::body::Body;
use bbb_html::ansi::{self, Line, Screen};
use bbb_html::{Filters, Url, format};
use futures::TryStreamExt;
use maud::{Html, html};
use serde::Serialize;

use super::attachment::{self, UnreadableFile};
use super::frame::{self, Tab};
use super::invocation::Invocation;
use super::masking;
use super::paging::{PageWindow, Paged, TextFilter};
use crate::error::{Error, Result};
use crate::memo::{DataVersion, blocking};
use crate::request::{PageRequest, PageResult};
use crate::site::Site;
use crate::{excerpt, raw};

const PAGE_LINES: usize = 500;
/// The most output that the viewer holds. The download has all of it.
const MAX_VIEWED_BYTES: u64 = 16 << 20;

/// The output that the viewer shows.
#[derive(Serialize)]
struct ViewedLog {
    name: String,
    size_bytes: u64,
    /// Whether a part is only in the download.
    truncated: bool,
    download: Url,
}

#[derive(Serialize)]
struct LogView<'a> {
    #[serde(flatten)]
    output: ViewedLog,
    lines: Paged<NumberedLine<'a>>,
}

#[derive(Serialize)]
struct NumberedLine<'a> {
    number: usize,
    text: &'a str,
    #[serde(skip)]
    styled: Line<'a>,
}

pub(super) async fn console(request: PageRequest, build: Invocation) -> PageResult {
    let screen = console_screen(&request.site, &build).await?;
    let log = &build.events.log;
    let output = ViewedLog {
        name: "build.log".to_owned(),
        size_bytes: log.total_bytes(),
        truncated: log.omitted_bytes > 0 && !needs_full_log(&build),
        download: build.url("log").join("raw"),
    };
    blocking(move || show(&request, &build, Tab::Log, output, &screen)).await?
}

pub(super) async fn download(request: PageRequest, build: Invocation) -> PageResult {
    let chunks =
        request.site.builds.full_log(&build.id_of_events()).await.map_err(Error::unavailable)?;
    Ok(raw::file("build.log", Body::from_stream(chunks)))
}

pub(super) async fn file(request: PageRequest, build: Invocation) -> PageResult {
    let file = attachment::requested(&request, &build).await?;
    let (file, secrets) = masking::of_file(&request, &build, file).await?;
    let size_bytes = attachment::size_bytes(&file).unwrap_or(0);
    let version = build.version(secrets.fingerprint() ^ size_bytes);
    let parse = async {
        match attachment::read_end(&request.visitor, &file, MAX_VIEWED_BYTES).await {
            Ok(bytes) => {
                if !raw::is_text(&file.name, &bytes) {
                    secrets.check_binary()?;
                }
                blocking(move || secrets.screen(excerpt::whole_lines(&bytes, size_bytes))).await
            }
            Err(UnreadableFile::Fault(fault)) => Err(fault.into()),
            Err(error) => Err(Error::not_found("Not in the cache", error.sentence(&file))),
        }
    };
    let screen = request
        .site
        .build_memos
        .logs
        .get(&file.uri, DataVersion { growing: false, ..version }, parse)
        .await?;
    let output = ViewedLog {
        size_bytes,
        truncated: size_bytes > MAX_VIEWED_BYTES,
        download: unfiltered(&request.url).join("raw"),
        name: file.name,
    };
    blocking(move || show(&request, &build, Tab::Files, output, &screen)).await?
}

/// The console output as a terminal would show it.
pub(super) async fn console_screen(site: &Site, build: &Invocation) -> Result<Arc<Screen>> {
    let reads_full_log = needs_full_log(build);
    let parse = async {
        if reads_full_log {
            let chunks =
                site.builds.full_log(&build.id_of_events()).await.map_err(Error::unavailable)?;
            let chunks: Vec<_> = chunks.try_collect().await.map_err(Error::unavailable)?;
            return blocking(move || ansi::parse(&chunks.concat())).await;
        }
        let events = Arc::clone(&build.events);
        blocking(move || {
            let log = &events.log;
            let gap = match log.omitted_bytes {
                0 => String::new(),
                bytes => format!("\x1b[m\n[{} left out]\n", format::bytes(bytes)),
            };
            ansi::parse([log.head.as_str(), &gap, &log.tail].concat().as_bytes())
        })
        .await
    };
    let version = build.version(build.events.log.total_bytes() + u64::from(reads_full_log));
    site.build_memos.logs.get(&format!("console {}", build.id()), version, parse).await
}

/// Whether to fetch the middle of a long log, of which `Build::log` keeps only the head and the
/// tail.
fn needs_full_log(build: &Invocation) -> bool {
    let log = &build.events.log;
    log.omitted_bytes > 0 && log.total_bytes() <= MAX_VIEWED_BYTES && !build.is_running()
}

/// The address without search and position. `name` stays, because it chooses the file.
fn unfiltered(url: &Url) -> Url {
    Url::new(url.path()).with("name", url.get("name").unwrap_or_default())
}

fn show(
    request: &PageRequest,
    build: &Invocation,
    tab: Tab,
    output: ViewedLog,
    screen: &Screen,
) -> PageResult {
    let search = TextFilter::of(request)?;
    let mut window = PageWindow::named(request, "offset", PAGE_LINES)?;
    if !search.is_active() && request.url.get("offset").is_none() {
        // The page is centred on `line`. Without one it shows the end.
        let line = request.parsed("line")?.unwrap_or(usize::MAX);
        let last_page = screen.len().saturating_sub(window.limit);
        window.offset = line.saturating_sub(window.limit / 2 + 1).min(last_page);
    }
    let lines = screen.lines().zip(1..).filter(|(line, _)| search.matches(&[line.text()]));
    let lines = lines.map(|(styled, number)| NumberedLine { number, text: styled.text(), styled });
    let view = LogView { output, lines: window.paginate(lines) };
    frame::respond(request, build, tab, &view, |page| {
        page.body(html! { section {
            @if tab == Tab::Files { h2 { (view.output.name) } (masking::limits_note()) }
            (toolbar(&request.url, &view, &search))
            @if view.lines.items.is_empty() {
                (frame::no_rows(request, build, "lines", "The output is empty."))
            } @else {
                (draw_lines(&request.url, &view, &search))
            }
            (view.lines.links(&request.url.without("line")))
        } })
    })
}

fn toolbar(url: &Url, view: &LogView<'_>, search: &TextFilter) -> Html {
    let noun = if search.is_active() { "matching line" } else { "line" };
    html! {
        div.toolbar {
            (Filters::new(url).text("q", "Search").keep("name"))
            div.row {
                span.muted { (format::plural(view.lines.total as u64, noun)) }
                @if view.lines.total > view.lines.items.len() && !search.is_active() {
                    a.button href=(unfiltered(url).with("offset", 0)) { "Start" }
                    a.button href=(unfiltered(url)) { "End" }
                }
                a.button href=(view.output.download) download { "Download" }
            }
        }
        @if view.output.truncated {
            p.muted {
                "Only a part of these " (format::bytes(view.output.size_bytes))
                " is shown and searched. The download has everything."
            }
        }
    }
}

fn draw_lines(url: &Url, view: &LogView<'_>, search: &TextFilter) -> Html {
    // Links are relative, because repeating the path on every line would make up most of the page's
    // bytes.
    let base = unfiltered(url).to_string();
    let other_parameters =
        base.split_once('?').map(|(_, query)| format!("{query}&")).unwrap_or_default();
    let follow = ["q", "line", "offset"].iter().all(|name| url.get(name).is_none());
    html! {
        div.log tabindex="0" role="group" aria-label="Output" data-follow[follow] {
            @for NumberedLine { number, text, styled } in &view.lines.items {
                div id={ "L" (number) } {
                    a href={ "?" (other_parameters) "line=" (number) "#L" (number) } tabindex=[(!search.is_active()).then_some(-1)] { (number) }
                    span { @if search.is_active() { (search.highlight(text)) } @else { (styled) } }
                }
            }
        }
    }
}
