//! Joins a build's events with the rows that the cluster recorded for it.

use std::sync::Arc;

use bbb_events::{Build, Outcome};
use bbb_facts::{BuildStatus, Timestamp};
use bbb_html::Url;
use bbb_reapi::REQUEST_METADATA_HEADER;
use bbb_timeline::{ActionSet, Converter, Summary};
use serde::Serialize;

use crate::error::{Error, Result};
use crate::memo::{Version, blocking};
use crate::site::Site;
use crate::urls;

/// Pages refresh for this long after the last event, because action rows can arrive later.
const SETTLE_MS: u64 = 15_000;
/// A client without build events may still be building this long after its last action.
const QUIET_MS: u64 = 120_000;

/// One build.
#[derive(Clone, Serialize)]
pub(super) struct Invocation {
    #[serde(flatten)]
    pub(super) summary: Summary,
    /// Empty unless the `source` is `Events`.
    #[serde(skip)]
    pub(super) events: Arc<Build>,
    pub(super) source: Source,
    /// Whether the content may still change.
    pub(super) live: bool,
    /// What the pages lack, in sentences.
    pub(super) warnings: Vec<String>,
}

/// Where the description of a build comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    Events,
    /// The build's row in the tables, which outlives its events.
    Tables,
    /// The metadata of the client's requests.
    Requests,
}

impl Invocation {
    /// Finds a build by its id as typed, or else in lower case.
    pub(super) async fn load(site: &Site, id: &str) -> Result<Option<Self>> {
        let normalized = id.trim().to_ascii_lowercase();
        let mut found = match Self::load_exact(site, id).await? {
            None if normalized != id => Self::load_exact(site, &normalized).await?,
            found => found,
        };
        let max_rows = site.build_memos.max_rows;
        if let Some(build) = found.as_mut().filter(|build| build.summary.action_rows() > max_rows) {
            build.warnings.push(format!("Lists and charts cover only {max_rows} of its requests."));
        }
        Ok(found)
    }

    /// A fault of one source is only a warning if the other source has the build.
    async fn load_exact(site: &Site, id: &str) -> Result<Option<Self>> {
        match tokio::join!(site.builds.get(id), site.index.build(id)) {
            (Ok(Some(events)), indexed) => {
                let fault = indexed.as_ref().err().map(|error| format!("Actions: {error}."));
                let mut build = Self::of_events(events, indexed.ok().flatten());
                let unrecorded = build.unrecorded_actions().filter(|_| !build.live);
                build.warnings.extend(fault.or_else(|| unrecorded.map(dropped_header)));
                Ok(Some(build))
            }
            (events, Ok(Some(indexed))) => {
                let mut build = Self::of_index(indexed);
                build.warnings.extend(events.err().map(|error| format!("Build events: {error}.")));
                Ok(Some(build))
            }
            (Err(error), _) => Err(Error::unavailable(error)),
            (_, Err(error)) => Err(Error::unavailable(error)),
            (Ok(None), Ok(None)) => Ok(None),
        }
    }

    pub(super) fn of_events(events: Arc<Build>, indexed: Option<bbb_index::Build>) -> Self {
        let totals = indexed.map(|build| build.totals).unwrap_or_default();
        let mut summary = Summary::of_events(&events, totals);
        let now_ms = Timestamp::now().0 / 1000;
        let ended = events.complete || events.outcome == Outcome::Abandoned;
        let live = !ended || now_ms.abs_diff(summary.end_ms()) < SETTLE_MS;
        if events.outcome == Outcome::Running && summary.start_ms > 0 {
            // A long action sends no events.
            summary.duration_ms = now_ms.max(summary.end_ms()).abs_diff(summary.start_ms);
        }
        let omitted = [
            (events.omitted.missing_events, "Events that have not reached the bucket yet"),
            (events.omitted.malformed_events, "Events that could not be parsed"),
            (events.omitted.oversize_events, "Events shortened or left out for their size"),
        ];
        let omitted = omitted.iter().filter(|(count, _)| *count > 0);
        let warnings = omitted.map(|(count, what)| format!("{what}: {count}.")).collect();
        Self { summary, events, source: Source::Events, live, warnings }
    }

    fn of_index(indexed: bbb_index::Build) -> Self {
        let source = if indexed.synthesised { Source::Requests } else { Source::Tables };
        let summary = Summary::of_index(indexed);
        let live = (Timestamp::now().0 / 1000).abs_diff(summary.end_ms()) < QUIET_MS;
        Self { summary, events: Arc::default(), source, live, warnings: Vec::new() }
    }

    pub(super) fn id(&self) -> &str {
        &self.summary.id
    }

    /// The address of one of the build's pages.
    pub(super) fn url(&self, page: &str) -> Url {
        urls::build(self.id()).join(page)
    }

    pub(super) fn has_events(&self) -> bool {
        self.source == Source::Events
    }

    /// The number of remote runs and cache hits that Bazel reports, if the cluster has recorded none under the build's id.
    pub(super) fn unrecorded_actions(&self) -> Option<u64> {
        let runners = self.events.metrics.iter().flat_map(|metrics| &metrics.runners);
        let remote =
            runners.filter(|runner| ["remote", "remote cache hit"].contains(&&*runner.name));
        let count = remote.map(|runner| runner.count).fold(0, u64::saturating_add);
        (count > 0 && self.summary.action_rows() == 0).then_some(count)
    }

    pub(super) fn is_running(&self) -> bool {
        self.summary.status == BuildStatus::Running
    }

    pub(super) fn version(&self, number: u64) -> Version {
        Version { number, growing: self.is_running() }
    }

    pub(super) async fn actions(&self, site: &Site) -> Result<Arc<ActionSet>> {
        let rows = self.summary.action_rows();
        if rows == 0 {
            return Ok(Arc::default());
        }
        let read = async {
            let mut converter = Converter::new(site.build_memos.max_rows);
            let actions = site.index.map_actions_of(self.id(), move |row| converter.convert(row));
            let actions = actions.await.map_err(Error::unavailable)?;
            blocking(|| ActionSet::new(actions)).await
        };
        site.build_memos.actions.get(self.id(), self.version(rows), read).await
    }
}

/// Names the likely causes of [`Invocation::unrecorded_actions`].
fn dropped_header(count: u64) -> String {
    format!(
        "Bazel counts {count} remote runs and cache hits, but this cluster has recorded none under the build's id. \
         Either they went to another server, or a proxy dropped the header {REQUEST_METADATA_HEADER}. \
         nginx does that unless it has the setting ignore_invalid_headers off."
    )
}
