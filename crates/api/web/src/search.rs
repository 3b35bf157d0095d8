//! `/search`: finds builds, targets, actions, blobs and nodes for the text in the search box. A
//! single match opens at once.

pub(crate) mod query;

use std::collections::BTreeSet;

use bbb_digest::{Digest, Function};
use bbb_html::{Column, KeyValues, Nav, Page, Table, Url, empty, format, section};
use bbb_row_index::{BuildFilter, LabelMatches, SHORT_DIGITS};
use maud::html;
use serde::Serialize;

use self::query::{SearchQuery, is_hex};
use crate::error::{Error, Result};
use crate::request::{PageRequest, PageResult};
use crate::routes::Routes;
use crate::target::full_label;
use crate::{build_list, live, urls};

const MAX_QUERY_BYTES: usize = 2048;
/// A digest without an instance name is looked up in the instances of this many recent builds.
const RECENT_BUILDS: usize = 200;
const MAX_INSTANCES: usize = 8;
/// Shorter text would match the beginning of many ids and commits by chance.
pub(crate) const MIN_PREFIX_BYTES: usize = 4;

/// The filters of the list of builds that a text is tried with, and the title of each match.
const BUILD_FILTERS: [(&str, &str); 10] = [
    ("id", "Builds with this id"),
    ("commit", "Builds of this commit"),
    ("user", "Builds by this user"),
    ("identity", "Builds by this identity"),
    ("branch", "Builds of this branch"),
    ("repo", "Builds of this repository"),
    ("group", "Builds of this CI job"),
    ("command", "Builds with this command"),
    ("tool", "Builds with this tool"),
    ("status", "Builds with this outcome"),
];

#[derive(Serialize)]
struct SearchResults<'a> {
    query: &'a str,
    matches: Vec<SearchMatch>,
}

#[derive(Serialize)]
struct SearchMatch {
    kind: &'static str,
    title: String,
    url: Url,
}

impl SearchMatch {
    fn new(kind: &'static str, title: impl Into<String>, url: Url) -> Self {
        Self { kind, title: title.into(), url }
    }
}

pub(crate) fn routes(routes: &mut Routes) {
    routes.get_filtered_by_instance("/search", page);
}

async fn page(request: PageRequest) -> PageResult {
    let query = request.url.get("q").unwrap_or_default();
    if query.len() > MAX_QUERY_BYTES {
        return Err(Error::bad_request(format!("A search may have {MAX_QUERY_BYTES} bytes.")));
    }
    let matches = match SearchQuery::parse(query) {
        SearchQuery::Page(url) => vec![SearchMatch::new("page", url.to_string(), url)],
        SearchQuery::Digest(digest, instance) => {
            blobs_with_digest(&request, digest, instance).await?
        }
        SearchQuery::Operation(id) => in_progress(&request, &id).await.into_iter().collect(),
        SearchQuery::Text(text) if text.trim().is_empty() => Vec::new(),
        SearchQuery::Text(text) => exact_or_partial_matches(&request, &text).await?,
    };
    match matches.as_slice() {
        [only] if !request.wants_json => request.redirect(&only.url),
        _ => request.respond(&SearchResults { query, matches }, |results| draw(&request, results)),
    }
}

async fn exact_or_partial_matches(request: &PageRequest, text: &str) -> Result<Vec<SearchMatch>> {
    let mut matches = builds(request, text).await?;
    if is_hex(text) && Function::inferred_from_hex_len(text.len()).is_some() {
        let hash = text.to_ascii_lowercase();
        matches
            .extend(recorded_action(request, &hash).await?.or(in_progress(request, &hash).await));
        return Ok(matches);
    }
    for node in request.site.cluster.nodes().into_iter().filter(|_| !request.is_restricted()) {
        if node.name.eq_ignore_ascii_case(text) || node.address == text {
            matches.push(SearchMatch::new("node", &node.name, urls::node(&node.name)));
        }
    }
    for label in
        BTreeSet::from([text.to_owned(), full_label(text), full_label(&format!("//{text}"))])
    {
        if !request.index().target_history(&label, None, 1).await?.is_empty()
            || !request.index().target_actions(&label, None, 1).await?.is_empty()
        {
            matches.push(SearchMatch::new("target", &label, urls::target(&label)));
        }
    }
    if matches.is_empty() {
        matches.extend(action_with_short_hash(request, text).await?);
    }
    if matches.is_empty() {
        matches = partial_matches(request, text).await?;
    }
    Ok(matches)
}

/// The targets whose name is `text`. If there are none, the targets whose label contains `text`,
/// and the builds that mention it.
async fn partial_matches(request: &PageRequest, text: &str) -> Result<Vec<SearchMatch>> {
    let LabelMatches { named, partial } = request.index().labels_matching(text).await?;
    let target = |label: &String| SearchMatch::new("target", label, urls::target(label));
    if !named.is_empty() {
        return Ok(named.iter().map(target).collect());
    }
    let mut matches: Vec<_> = partial.iter().map(target).collect();
    let containing = urls::build_list().with("q", text);
    if !request.index().builds(&build_list::filter(&containing)?, None, 1).await?.builds.is_empty()
    {
        matches.push(SearchMatch::new("builds", "Builds that mention this", containing));
    }
    Ok(matches)
}

async fn builds(request: &PageRequest, text: &str) -> Result<Vec<SearchMatch>> {
    let one = |id: &str| SearchMatch::new("build", id, urls::build(id));
    if request.index().build(text).await?.is_some() {
        return Ok(vec![one(text)]);
    }
    let mut matches = Vec::new();
    for (name, title) in BUILD_FILTERS {
        if ["id", "commit"].contains(&name) && text.len() < MIN_PREFIX_BYTES {
            continue;
        }
        let url = urls::build_list().with(name, text);
        let Ok(filter) = build_list::filter(&url) else { continue };
        // Two builds are enough to tell one match from several.
        match request.index().builds(&filter, None, 2).await?.builds.as_slice() {
            [] => {}
            [only] if name == "id" => matches.push(one(&only.row.invocation)),
            _ => matches.push(SearchMatch::new("builds", title, url)),
        }
    }
    Ok(matches)
}

async fn action_with_short_hash(request: &PageRequest, text: &str) -> Result<Option<SearchMatch>> {
    match request.index().whole_action_hash(text).await? {
        Some(hash) => recorded_action(request, &hash).await,
        None if text.len() == SHORT_DIGITS && is_hex(text) => {
            Ok(in_progress(request, &text.to_ascii_lowercase()).await)
        }
        None => Ok(None),
    }
}

async fn recorded_action(request: &PageRequest, hash: &str) -> Result<Option<SearchMatch>> {
    let Some(row) = request.index().action_requests(hash, None, 1).await?.pop() else {
        return Ok(None);
    };
    let url =
        bbb_action_diff::action_digest(&row).map(|digest| urls::action(&row.instance, &digest));
    Ok(url.map(|url| SearchMatch::new("action", row.action, url)))
}

/// The unfinished action with this hash or operation id.
async fn in_progress(request: &PageRequest, id: &str) -> Option<SearchMatch> {
    let mut actions = live::list(&request.site, live::MAX_SEARCHED_ACTIONS).await;
    if let Some(instances) = request.instances() {
        actions.retain(|action| instances.contains(&action.instance));
    }
    let found =
        actions.iter().find(|it| it.operation.ends_with(id) || it.action.starts_with(id))?;
    Some(SearchMatch::new("action", &found.action, live::url(found)?))
}

async fn blobs_with_digest(
    request: &PageRequest,
    digest: Digest,
    instance: Option<String>,
) -> Result<Vec<SearchMatch>> {
    let instances: BTreeSet<_> = if let Some(instance) = instance {
        [instance].into()
    } else if let Some(action) = recorded_action(request, digest.hex().as_str()).await? {
        return Ok(vec![action]);
    } else {
        let recent = request.index().builds(&BuildFilter::default(), None, RECENT_BUILDS).await?;
        recent.builds.into_iter().map(|build| build.row.instance).chain([String::new()]).collect()
    };
    // Tools print BLAKE3 digests without the function, and they look like SHA-256, so both are
    // tried.
    let as_blake3 = Digest::from_raw(Function::Blake3, digest.hash(), digest.size_bytes());
    let digests: BTreeSet<_> = as_blake3.into_iter().chain([digest]).collect();
    let mut matches = Vec::new();
    for instance in instances.iter().take(MAX_INSTANCES) {
        let Ok(stores) = request.stores(instance) else { continue };
        for &digest in &digests {
            if stores.cas.find_missing(&[digest]).await?.is_empty() {
                matches.push(classify(&*stores.cas, instance, digest).await);
            }
        }
    }
    Ok(matches)
}

/// Blobs have no type, so this tries to read one as each message.
async fn classify(cas: &dyn bbb_store::Cas, instance: &str, digest: Digest) -> SearchMatch {
    let title = format!("{digest} in the instance {instance:?}");
    if bbb_action_diff::read_action(cas, digest).await.is_ok() {
        SearchMatch::new("action", title, urls::action(instance, &digest))
    } else if bbb_action_diff::list_directory(cas, digest).await.is_ok_and(|all| !all.is_empty()) {
        SearchMatch::new("directory", title, urls::tree(instance, &digest))
    } else {
        SearchMatch::new("file", title, urls::blob(instance, &digest, ""))
    }
}

fn draw(request: &PageRequest, results: &SearchResults<'_>) -> Page {
    let mut table = Table::new("Matches", [Column::main("Match"), Column::text("Kind")]);
    for found in &results.matches {
        table.row(&[&html! { a href=(found.url) { (found.title) } }, &found.kind]);
    }
    let help = KeyValues::new()
        .row("A build", "Its id, the first characters of it, or a link to it")
        .row("Builds", "A user, identity, branch, commit, repository, command, or the URL of a CI job")
        .row("A target", html! { "Its label, such as " code { "//app:main" } ", or a part of it" })
        .row("An action", "Its hash or digest, or the name of its operation while it runs")
        .row("A file", html! { "Its digest as " code { "hash/size" } ", or a " code { "bytestream://" } " URI" });
    let help =
        if request.is_restricted() { help } else { help.row("A node", "Its name or address") };
    Page::new(Nav::None, "Search").body(table.or(html! {
        @if !results.query.is_empty() {
            (empty(
                &format!("Nothing matches “{}”", format::clip(results.query, 100)),
                if request.is_restricted() { "It may have expired, or belong to an instance that you may not see." } else { "It may have expired, or belong to another cluster." },
            ))
        }
        (section("What you can search for", help))
    }))
}
