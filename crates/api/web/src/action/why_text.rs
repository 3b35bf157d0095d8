//! `/why?q=`: the cache misses of a build, a target or an action as plain text, for
//! `buildbuildbuild why`.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::{self, Display},
    time::Duration,
};

use axum::response::{IntoResponse as _, Response};
use bbb_action_diff::{Explanation, Printable, action_digest};
use bbb_misses::ComparedWith;
use bbb_row_index::RowIndex;
use bbb_rows::{ActionRow, MissReason};
use futures::future::try_join_all;
use serde::Serialize;

use super::request_tally::RequestTally;
use crate::{
    build_list,
    error::{Error, Result},
    request::{PageRequest, PageResult},
    search::{
        MIN_PREFIX_BYTES,
        query::{SearchQuery, is_hex},
    },
    target::full_label,
    urls,
};

/// How many recent rows of a target or an action are searched.
const MAX_ROWS: usize = 2000;
/// How many matches of an ambiguous name are listed.
const MAX_AMBIGUOUS_MATCHES: usize = 5;
/// How long the answer waits for the analysis of a build.
const MAX_ANALYSIS_WAIT: Duration = Duration::from_secs(20);

#[derive(Default, Serialize)]
struct MissReport {
    invocation: String,
    /// For a whole build, the main root causes in sentences.
    findings: Vec<String>,
    hits: usize,
    misses: usize,
    /// The number of misses for each reason.
    reasons: BTreeMap<&'static str, usize>,
    explained: Vec<ExplainedMiss>,
    /// The first few hits that `--reuse` served from the result of another action.
    reused: Vec<ActionRow>,
}

#[derive(Serialize)]
struct ExplainedMiss {
    run: ActionRow,
    #[serde(flatten)]
    explanation: Explanation,
}

pub(super) async fn report_misses(request: PageRequest) -> PageResult {
    const USAGE: &str =
        "Give a target's label, the id or URL of a build, or the digest of an action";
    let typed = request.url.get("q").ok_or_else(|| Error::bad_request(format!("{USAGE} as q.")))?;
    let index = &request.site.index;
    let instance = request.url.get("instance").map(str::to_owned);
    let is_wanted = move |row: &ActionRow| {
        !row.is_call() && instance.as_ref().is_none_or(|it| row.instance == *it)
    };
    let found = find(index, typed).await?;
    let is_whole_build = matches!(found, Match::Build(_));
    let tally = match found {
        Match::Build(id) => {
            let add = move |tally: &mut RequestTally, row| {
                if is_wanted(&row) {
                    tally.add(row);
                }
            };
            match index.fold_actions_of(&id, add).await? {
                tally if tally.invocation.is_some() => tally,
                _ => return Ok(MissReport::without_actions(id).answer(&request)),
            }
        }
        Match::Rows(mut rows) => {
            rows.retain(is_wanted);
            RequestTally::of_latest_build(rows)
        }
    };
    let invocation = tally.invocation.clone().ok_or_else(|| {
        Error::not_found(
            format!("No actions are recorded for {}", Printable(typed)),
            format!("{USAGE}. New ones can take ten seconds to appear."),
        )
    })?;
    let report = MissReport::of(&request, invocation, &tally, is_whole_build).await?;
    Ok(report.answer(&request))
}

impl MissReport {
    /// Explains the first misses of `tally`, and counts the reasons of all.
    async fn of(
        request: &PageRequest,
        invocation: String,
        tally: &RequestTally,
        is_whole_build: bool,
    ) -> Result<Self> {
        let explainer = &request.site.explainer;
        let analysis = explainer.of_build(&invocation, MAX_ANALYSIS_WAIT).await.unwrap_or_default();
        let sentences = analysis
            .sentences(ComparedWith::EarlierVersions)
            .into_iter()
            .filter(|_| is_whole_build);
        let mut report = Self {
            findings: sentences.map(|sentence| sentence.to_string()).collect(),
            invocation,
            hits: tally.hits,
            misses: tally.misses().count(),
            reasons: BTreeMap::new(),
            explained: Vec::new(),
            reused: tally.first_reused(),
        };
        // A reason is first recorded, then revised by the analysis, and at last by the explanation.
        let mut revised: HashMap<_, _> =
            analysis.rows().iter().map(|it| (tally.id(it.ts, &it.action), it.reason)).collect();
        let mut runs = tally.first_misses();
        for run in &mut runs {
            run.miss_reason =
                revised.get(&tally.id(run.ts, &run.action)).copied().unwrap_or(run.miss_reason);
            // The explainer reads the stores directly, so check the visitor's permission first.
            request.stores(&run.instance)?;
        }
        let explanations = try_join_all(runs.iter().map(|run| explainer.explain(run))).await?;
        for (run, explanation) in runs.into_iter().zip(explanations) {
            revised.insert(tally.id(run.ts, &run.action), explanation.reason);
            report.explained.push(ExplainedMiss { run, explanation });
        }
        for (id, recorded) in tally.misses() {
            let reason = revised.get(&id).copied().unwrap_or(recorded);
            let name = if reason == MissReason::Unknown { "unknown" } else { reason.as_str() };
            *report.reasons.entry(name).or_default() += 1;
        }
        Ok(report)
    }

    fn without_actions(invocation: String) -> Self {
        let finding = "No actions are recorded for this build. Bazel asks the cluster nothing about \
                       outputs that are up to date, and new actions can take ten seconds to appear.";
        Self { invocation, findings: vec![finding.to_owned()], ..Self::default() }
    }

    fn answer(self, request: &PageRequest) -> Response {
        if request.wants_json {
            axum::Json(self).into_response()
        } else {
            self.to_string().into_response()
        }
    }
}

/// What the query names: a build, or the latest rows of a target or an action.
enum Match {
    Build(String),
    Rows(Vec<ActionRow>),
}

/// The id, hash or label in what was typed, which may be the URL of a page.
fn name_in(typed: &str) -> String {
    match SearchQuery::parse(typed) {
        SearchQuery::Digest(digest, _) => digest.hex().to_string(),
        SearchQuery::Page(url) => match url.path().split('/').collect::<Vec<_>>()[..] {
            // `/a/FUNCTION/HASH/…`, or a path such as `/i/ID/…`.
            [_, "a", _, id, ..] | [_, _, id, ..] => id.to_owned(),
            _ => url.get("label").unwrap_or_default().to_owned(),
        },
        SearchQuery::Operation(text) | SearchQuery::Text(text) => text,
    }
}

async fn find(index: &RowIndex, typed: &str) -> Result<Match> {
    let text = name_in(typed);
    let lower = text.to_ascii_lowercase();
    for id in [&text, &lower] {
        if index.build(id).await?.is_some() {
            return Ok(Match::Build(id.clone()));
        }
    }
    let mut rows = Vec::new();
    if is_hex(&text) {
        rows = index.action_requests(&lower, None, MAX_ROWS).await?;
    }
    for label in [&full_label(&text), &full_label(&format!("//{text}")), &text] {
        if rows.is_empty() {
            rows = index.target_actions(label, None, MAX_ROWS).await?;
        }
    }
    if rows.is_empty() {
        return find_by_partial_name(index, &text).await;
    }
    Ok(Match::Rows(rows))
}

/// The build whose id begins with `text`, or the action with that short hash, or else the target
/// with that name.
async fn find_by_partial_name(index: &RowIndex, text: &str) -> Result<Match> {
    if text.len() >= MIN_PREFIX_BYTES {
        let filter = build_list::filter(&urls::build_list().with("id", text))?;
        let builds = index.builds(&filter, None, MAX_AMBIGUOUS_MATCHES).await?.builds;
        if let Some(id) = only_match(text, builds.into_iter().map(|build| build.row.invocation))? {
            return Ok(Match::Build(id));
        }
    }
    if let Some(hash) = index.whole_action_hash(text).await? {
        return Ok(Match::Rows(index.action_requests(&hash, None, MAX_ROWS).await?));
    }
    let rows = match only_match(text, index.labels_matching(text).await?.named)? {
        Some(label) => index.target_actions(&label, None, MAX_ROWS).await?,
        None => Vec::new(),
    };
    Ok(Match::Rows(rows))
}

/// Fails if `text` has several matches.
fn only_match(text: &str, matches: impl IntoIterator<Item = String>) -> Result<Option<String>> {
    let mut first = Vec::from_iter(matches.into_iter().take(MAX_AMBIGUOUS_MATCHES));
    if first.len() > 1 {
        let message = format!("{text} is ambiguous; among its matches are {}.", first.join(", "));
        return Err(Error::bad_request(Printable(&message).to_string()));
    }
    Ok(first.pop())
}

impl Display for MissReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.invocation.is_empty() {
            write!(f, "Build {}: ", Printable(&self.invocation))?;
        }
        write!(f, "{} cached, {} not cached", self.hits, self.misses)?;
        if self.misses > 0 {
            let reasons: Vec<_> =
                self.reasons.iter().map(|(reason, count)| format!("{reason}: {count}")).collect();
            write!(f, " ({})", reasons.join(", "))?;
        }
        writeln!(f)?;
        self.findings.iter().try_for_each(|finding| writeln!(f, "{}", Printable(finding)))?;
        for ExplainedMiss { run, explanation } in &self.explained {
            write_action(f, run)?;
            explanation.fmt(f)?;
        }
        self.reused.iter().try_for_each(|run| write_action(f, run))?;
        let explained = self.explained.len();
        if self.misses > explained {
            writeln!(
                f,
                "\nThese are the first {explained}. Ask for a label or a digest to see others."
            )?;
        }
        Ok(())
    }
}

/// Writes an action's heading, and a sentence about `--reuse` if one applies.
fn write_action(f: &mut fmt::Formatter<'_>, run: &ActionRow) -> fmt::Result {
    let names = [&*run.mnemonic, &run.target, &run.output].join(" ");
    let digest = action_digest(run).map(|digest| digest.to_string()).unwrap_or_default();
    let names =
        crate::listings::first_non_empty([names.trim(), "An action that the client has not named"]);
    writeln!(f, "\n== {}\n   {digest}", Printable(names))?;
    run.reuse_sentence().iter().try_for_each(|sentence| writeln!(f, "{}", Printable(sentence)))
}
