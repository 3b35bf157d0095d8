//! Loads one build for its pages, by joining its build events with the rows that the cluster
//! recorded for it. Either source may be absent.
//!
//! Clients choose invocation ids, so several invocation attempts can share one id.
//! [`InvocationAttemptId`] tells them apart by start time. Bazel's own retries also count as
//! attempts.

use std::sync::Arc;
use std::time::Duration;

use bbb_access::Credential;
use bbb_build_events::{Build, CommitLink, File, Outcome};
use bbb_html::Url;
use bbb_misses::Misses;
use bbb_reapi::REQUEST_METADATA_HEADER;
use bbb_row_index::Attempts;
use bbb_rows::{BuildStatus, InvocationAttemptId, Timestamp};
use bbb_scheduler::OperationState;
use bbb_timeline::{ActionConverter, ActionSet, BuildSummary};
use http::StatusCode;
use serde::Serialize;

use super::attempts::{self, InvocationAttempt};
use crate::error::{Error, Result};
use crate::memo::{DataVersion, blocking};
use crate::request::PageRequest;
use crate::site::Site;
use crate::{live, urls};

/// Pages refresh for this long after the last event, because action rows can arrive later.
const LATE_ROWS_GRACE_MS: u64 = 15_000;
/// A client without build events may still be building this long after its last action.
const IDLE_CLIENT_GRACE_MS: u64 = 120_000;

/// One build, as all of its pages see it. It is the key `build` of their JSON.
#[derive(Clone, Serialize)]
pub(super) struct Invocation {
    #[serde(flatten)]
    pub(super) summary: BuildSummary,
    /// Empty unless the `source` is `Events`.
    #[serde(skip)]
    pub(super) events: Arc<Build>,
    pub(super) source: BuildSource,
    /// Whether the content may still change.
    pub(super) live: bool,
    /// Warnings about missing data, as sentences.
    pub(super) warnings: Vec<String>,
    /// The page of the commit on its forge.
    pub(super) commit_link: Option<CommitLink>,
    /// All attempts of the command, if there are several. They are other builds, which a restricted
    /// visitor must not see.
    #[serde(skip)]
    pub(super) attempts: Vec<InvocationAttempt>,
    /// The stdout and stderr of a call, if the visitor may see them.
    #[serde(skip)]
    pub(super) call_output: Option<Vec<File>>,
    /// The id under which the row index has its rows; empty while the row index does not know the
    /// build.
    #[serde(skip)]
    indexed_id: String,
    /// Whether another attempt has the same invocation id, or the row index cannot tell.
    #[serde(skip)]
    may_share_id: bool,
}

/// Where the description of a build comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BuildSource {
    Events,
    /// The build's row in the row index, which outlives its events.
    Tables,
    /// The metadata of the client's requests.
    Requests,
}

impl Invocation {
    /// The build `{id}` of a route. For a visitor who may see only some instances, the result is
    /// `None` if any part of the build is in another instance: clients choose invocation ids, so
    /// one id can have events and actions in several.
    pub(super) async fn load_for(request: &PageRequest) -> Result<Option<Self>> {
        let found = Self::load_visible(request, request.param("id")).await?;
        match found {
            Some(build) if request.visitor.caller.credential() == Credential::ShareLink => {
                build.or_shared_attempt(request).await
            }
            found => Ok(found),
        }
    }

    /// This build if it is the one of the guest's share link, or else the attempt that is.
    async fn or_shared_attempt(self, request: &PageRequest) -> Result<Option<Self>> {
        let asked = InvocationAttemptId::parse(self.id());
        let Some(start_ms) = request.visitor.shared_start_ms.or(asked.start_ms) else {
            let detail = "Its invocation id was used for several builds. Ask for a new link.";
            let unclear = Error::new(StatusCode::GONE, "This link names no single build", detail);
            return if self.may_share_id { Err(unclear) } else { Ok(Some(self)) };
        };
        // Without events, a build begins with its earliest request, whose row may arrive late.
        let has_moved = self.source == BuildSource::Requests && self.start_ms() < start_ms;
        if self.start_ms() == start_ms || has_moved {
            return Ok(Some(self));
        }
        let shared = InvocationAttemptId { start_ms: Some(start_ms), ..asked };
        Self::load_visible(request, &shared.to_string()).await
    }

    /// When the build began, in Unix milliseconds.
    pub(super) fn start_ms(&self) -> u64 {
        self.summary.start_ms.try_into().unwrap_or(0)
    }

    /// The id that finds the stored events of this attempt, even if a later one has begun.
    pub(super) fn id_of_events(&self) -> String {
        let id = InvocationAttemptId::parse(self.id());
        let has_first_event = !self.events.command.is_empty() && self.events.start_ms > 0;
        let start_ms = has_first_event.then_some(self.events.start_ms).or(id.start_ms);
        InvocationAttemptId { start_ms, ..id }.to_string()
    }

    /// Like [`Self::load_for`], for any build. The id may be a short one.
    pub(super) async fn load_visible(request: &PageRequest, id: &str) -> Result<Option<Self>> {
        let site = &request.site;
        let mut found = Self::load(site, id).await?;
        if found.is_none()
            && let Some(id) = request.index().whole_build_id(id).await?
        {
            found = Self::load(site, &id).await?;
        }
        if let Some(build) = &mut found {
            live::mark_queued(site, std::slice::from_mut(&mut build.summary)).await;
        }
        if let Some(Self { events, call_output, .. }) = &mut found
            && events.is_call
            && request.visitor.sees_private(&events.instance, (&events.identity, &events.scope))
        {
            *call_output = Some(events.call_output.clone());
        }
        let (Some(build), Some(visible)) = (&found, request.visitor.limited_to_instances()) else {
            return Ok(found);
        };
        if !visible.contains(&build.summary.instance) {
            return Ok(None);
        }
        let is_hidden = |state: &OperationState| {
            build.has_submitted(state) && !visible.contains(state.key.instance.as_str())
        };
        let has_hidden_live_action = !live::search(site, is_hidden, 1).await.actions.is_empty();
        let id = build.id_in_index();
        let hidden = site
            .index
            .map_actions_of(id, move |row| (!visible.contains(&row.instance)).then_some(()));
        let is_visible = hidden.await?.is_empty() && !has_hidden_live_action;
        Ok(found.filter(|_| is_visible))
    }

    /// The id under which the index has the rows of this attempt.
    pub(super) fn id_in_index(&self) -> &str {
        if self.indexed_id.is_empty() { self.id() } else { &self.indexed_id }
    }

    /// Whether an operation is one of its actions. A call is no action of itself, and another
    /// identity cannot add to a build whose events have a verified owner.
    pub(super) fn has_submitted(&self, state: &OperationState) -> bool {
        let (owner, sender) = (&self.summary.identity, &state.description.identity);
        let is_owned = self.source != BuildSource::Requests && !owner.is_empty();
        *state.invocation == *self.id()
            && !bbb_tracker::is_call(state)
            && (!is_owned || sender.is_empty() || sender == owner)
    }

    /// Whether the row index knows this attempt yet.
    pub(super) fn is_indexed(&self) -> bool {
        !self.indexed_id.is_empty()
    }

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
        let (events, attempts) = tokio::join!(site.builds.get(id), site.index.attempts(id));
        let (attempts, index_fault) = match attempts {
            Ok(attempts) => (attempts, None),
            Err(fault) => (Attempts::default(), Some(fault)),
        };
        let indexed =
            find_own_attempt(&attempts, id, events.as_ref().ok().and_then(Option::as_deref));
        let mut build = match (events, indexed) {
            (Ok(Some(events)), indexed) => Self::of_events(events, indexed),
            (events, Some(indexed)) => {
                let mut build = Self::of_index(indexed);
                build.warnings.extend(events.err().map(|error| format!("Build events: {error}.")));
                build
            }
            (Err(error), None) => return Err(Error::unavailable(error)),
            (Ok(None), None) => {
                return index_fault.map_or(Ok(None), |it| Err(Error::unavailable(it)));
            }
        };
        // An id that selects one attempt stays as it is, so that links lead to the same attempt.
        if InvocationAttemptId::parse(id).start_ms.is_some() {
            id.trim().clone_into(&mut build.summary.id);
        }
        build.attempts = attempts::list(&attempts.builds, &build.indexed_id, build.summary.status);
        let invocation = InvocationAttemptId::parse(id.trim()).invocation;
        let is_other_attempt = |other: &bbb_row_index::Build| {
            let other = &other.row.invocation;
            *other != build.indexed_id
                && InvocationAttemptId::parse(other).invocation.eq_ignore_ascii_case(invocation)
        };
        build.may_share_id = index_fault.is_some() || attempts.builds.iter().any(is_other_attempt);
        let count_fault = build.count_own_actions(site, &attempts).await.err();
        let index_fault = index_fault.as_ref().map(ToString::to_string);
        let fault = index_fault.or(count_fault.map(|_| "the rows cannot be read".to_owned()));
        let unrecorded =
            build.unrecorded_actions().filter(|_| !build.live).map(unrecorded_actions_warning);
        build.warnings.extend(fault.map(|fault| format!("Actions: {fault}.")).or(unrecorded));
        Ok(Some(build))
    }

    /// Sums up the rows of an attempt that shares its invocation id with others.
    async fn count_own_actions(&mut self, site: &Site, attempts: &Attempts) -> Result<()> {
        let Some(all) = attempts.shared_totals.filter(|_| !self.indexed_id.is_empty()) else {
            return Ok(());
        };
        let rows = all.rows();
        let version = self.version(rows + attempts.builds.len() as u64);
        let count = async { Ok(site.index.action_totals(&self.indexed_id).await?) };
        self.summary.actions = *site.build_memos.totals.get(self.id(), version, count).await?;
        Ok(())
    }

    pub(super) fn of_events(events: Arc<Build>, indexed: Option<bbb_row_index::Build>) -> Self {
        let indexed = indexed.unwrap_or_default();
        let mut summary = BuildSummary::of_events(&events, indexed.totals);
        if indexed.row.status == BuildStatus::Retried {
            summary.status = BuildStatus::Retried;
        }
        if events.is_call && summary.status == BuildStatus::Passed && indexed.totals.failed > 0 {
            summary.status = BuildStatus::Failed;
        }
        let indexed_id = indexed.row.invocation;
        let attempts = Vec::new();
        let variable = |name: &str| events.environment.get(name).map(String::as_str);
        let commit_link = CommitLink::new(&events.origin.repo, &events.origin.commit, variable);
        let now_ms = Timestamp::now().0 / 1000;
        let ended = events.complete || events.outcome == Outcome::Abandoned;
        let live = !ended || now_ms.abs_diff(summary.end_ms()) < LATE_ROWS_GRACE_MS;
        if events.outcome == Outcome::Running && summary.start_ms > 0 {
            // Bazel sends no events during a long action, so the duration is counted up to now.
            summary.duration_ms = now_ms.max(summary.end_ms()).abs_diff(summary.start_ms);
        }
        let omitted = [
            (events.omitted.missing_events, "Events that have not reached the bucket yet"),
            (events.omitted.malformed_events, "Events that could not be parsed"),
            (events.omitted.oversize_events, "Events shortened or left out for their size"),
        ];
        let omitted = omitted.iter().filter(|(count, _)| *count > 0);
        let lists = [
            ("targets", events.targets.len(), events.target_counts()),
            ("tests", events.tests.len(), events.test_counts()),
        ];
        let cut = lists.into_iter().filter(|(_, listed, counts)| (*listed as u64) < counts.total);
        let cut = cut.map(|(what, listed, counts)| {
            format!("Lists cover only {listed} of its {} {what}.", counts.total)
        });
        let warnings =
            omitted.map(|(count, what)| format!("{what}: {count}.")).chain(cut).collect();
        Self {
            summary,
            events,
            source: BuildSource::Events,
            live,
            warnings,
            commit_link,
            attempts,
            call_output: None,
            indexed_id,
            may_share_id: false,
        }
    }

    fn of_index(indexed: bbb_row_index::Build) -> Self {
        let source = if indexed.synthesised { BuildSource::Requests } else { BuildSource::Tables };
        let summary = BuildSummary::of_index(indexed);
        let live = (Timestamp::now().0 / 1000).abs_diff(summary.end_ms()) < IDLE_CLIENT_GRACE_MS;
        Self {
            commit_link: CommitLink::new(&summary.origin.repo, &summary.origin.commit, |_| None),
            indexed_id: summary.id.clone(),
            summary,
            events: Arc::default(),
            source,
            live,
            warnings: Vec::new(),
            attempts: Vec::new(),
            call_output: None,
            may_share_id: false,
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.summary.id
    }

    /// The address of one of the build's pages.
    pub(super) fn url(&self, page: &str) -> Url {
        urls::build(self.id()).join(page)
    }

    /// The address of the build's report in Markdown.
    pub(super) fn markdown_url(&self) -> Url {
        Url::new(&format!("{}.md", urls::build(self.id())))
    }

    /// Whether it is a call of the subcommand `run`.
    pub(super) fn is_call(&self) -> bool {
        self.summary.tool == bbb_rows::CALL_TOOL
    }

    pub(super) fn has_events(&self) -> bool {
        self.source == BuildSource::Events
    }

    /// The number of remote runs and cache hits that Bazel reports.
    pub(super) fn reported_actions(&self) -> u64 {
        let runners = self.events.metrics.iter().flat_map(|metrics| &metrics.runners);
        let remote =
            runners.filter(|runner| ["remote", "remote cache hit"].contains(&&*runner.name));
        remote.map(|runner| runner.count).fold(0, u64::saturating_add)
    }

    /// That number, if the cluster has recorded no action under the build's id.
    pub(super) fn unrecorded_actions(&self) -> Option<u64> {
        Some(self.reported_actions()).filter(|count| *count > 0 && self.summary.action_rows() == 0)
    }

    pub(super) fn is_running(&self) -> bool {
        self.summary.status == BuildStatus::Running
    }

    /// The version under which data derived from this build is cached. `number` must change when
    /// that data does.
    pub(super) fn version(&self, number: u64) -> DataVersion {
        // The start time is mixed in, because a later attempt with the same id must not get this
        // one's cached data.
        let number = number ^ self.events.start_ms.rotate_left(32);
        DataVersion { number, growing: self.is_running() }
    }

    /// Why the build's actions missed the cache. `None` if that is not known within `max_wait`.
    pub(super) async fn misses(&self, site: &Site, max_wait: Duration) -> Option<Arc<Misses>> {
        if self.summary.action_rows() == 0 {
            return Some(Arc::default());
        }
        site.explainer.of_build(&self.indexed_id, max_wait).await
    }

    /// How its actions differ from those of `before`. `None` if that is not known within
    /// `max_wait`.
    pub(super) async fn changes_since(
        &self,
        before: &Self,
        site: &Site,
        max_wait: Duration,
    ) -> Option<Arc<Misses>> {
        if self.summary.action_rows() == 0 || before.summary.action_rows() == 0 {
            return Some(Arc::default());
        }
        site.explainer.between(&before.indexed_id, &self.indexed_id, max_wait).await
    }

    pub(super) async fn actions(&self, site: &Site) -> Result<Arc<ActionSet>> {
        let rows = self.summary.action_rows();
        if rows == 0 {
            return Ok(Arc::default());
        }
        let read = async {
            let mut converter = ActionConverter::new(site.build_memos.max_rows);
            let actions =
                site.index.map_actions_of(&self.indexed_id, move |row| converter.convert(row));
            let actions = actions.await.map_err(Error::unavailable)?;
            blocking(|| ActionSet::new(actions)).await
        };
        site.build_memos.actions.get(self.id(), self.version(rows), read).await
    }
}

/// The attempt among `attempts` that has this id, or whose `events` these are. `None` if the row
/// index, which lags behind the events, does not have the attempt yet.
fn find_own_attempt(
    attempts: &Attempts,
    id: &str,
    events: Option<&Build>,
) -> Option<bbb_row_index::Build> {
    let wanted = InvocationAttemptId::parse(id.trim());
    // An empty command means that Bazel's first event is missing, so the start time cannot identify
    // the attempt.
    let started = events.filter(|events| !events.command.is_empty() && events.start_ms > 0);
    let start_ms = started.map(|events| events.start_ms).or(wanted.start_ms);
    let is_own = |build: &&bbb_row_index::Build| {
        let candidate = InvocationAttemptId::parse(&build.row.invocation);
        let is_same_attempt = match start_ms.filter(|_| !build.row.command.is_empty()) {
            Some(start_ms) => start_ms.try_into() == Ok(build.row.started.0 / 1000),
            None => candidate.start_ms == wanted.start_ms,
        };
        is_same_attempt && candidate.invocation.eq_ignore_ascii_case(wanted.invocation)
    };
    attempts.builds.iter().find(is_own).cloned()
}

/// Names the likely causes of [`Invocation::unrecorded_actions`].
fn unrecorded_actions_warning(count: u64) -> String {
    format!(
        "Bazel counts {count} remote runs and cache hits, but this cluster has recorded none under the build's id. \
         Either they went to another server, or came from another identity than the build events, \
         or a proxy dropped the header {REQUEST_METADATA_HEADER}. \
         nginx does that unless it has the setting ignore_invalid_headers off."
    )
}
