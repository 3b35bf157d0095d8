//! `/why?q=`: the cache misses of a build, a target or an action as plain text, for
//! `buildbuildbuild why`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fmt::{self, Display};
use std::time::Duration;

use axum::response::IntoResponse as _;
use bbb_action_diff::{Explanation, Printable, action_digest};
use bbb_misses::ComparedWith;
use bbb_row_index::RowIndex;
use bbb_rows::{ActionRow, MissReason, Outcome, Reuse};
use serde::Serialize;

use crate::error::{Error, Result};
use crate::request::{PageRequest, PageResult};
use crate::search::MIN_PREFIX_BYTES;
use crate::search::query::{SearchQuery, is_hex};
use crate::target::full_label;
use crate::{build_list, urls};

/// How many misses are explained. The first ones of a build usually cause the others.
const MAX_EXPLAINED: usize = 5;
/// How many recent rows of a target or an action are searched.
const MAX_ROWS: usize = 2000;
/// How many matches of an ambiguous name are listed.
const MAX_AMBIGUOUS_MATCHES: usize = 5;
/// How long the answer waits for the analysis of a build.
const MAX_ANALYSIS_WAIT: Duration = Duration::from_secs(20);

#[derive(Serialize)]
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
    let MatchedRows { mut rows, is_whole_build } = find(&request.site.index, typed).await?;
    rows.retain(|row| request.url.get("instance").is_none_or(|instance| row.instance == instance));
    // The report is about one build: that of the latest miss or reuse, or else of the latest hit.
    let is_reused = |row: &ActionRow| row.reuse == Reuse::Served;
    let last =
        rows.iter().max_by_key(|row| (row.outcome != Outcome::Hit || is_reused(row), row.ts));
    let last = last.ok_or_else(|| {
        Error::not_found(
            format!("No actions are recorded for {}", Printable(typed)),
            format!("{USAGE}. New ones can take ten seconds to appear."),
        )
    })?;
    let invocation = last.invocation.clone();
    rows.retain(|row| row.invocation == invocation);
    let hits = rows.iter().filter(|row| row.outcome == Outcome::Hit).count();
    let reused: Vec<_> = rows.extract_if(.., |row| is_reused(row)).collect();
    let reused_actions: HashSet<_> = reused.iter().map(|row| &row.action).collect();
    // A reused action can also have a row for its failed cache lookup, which must not count as a
    // miss.
    rows.retain(|row| row.outcome.ran() || !reused_actions.contains(&row.action));
    let misses = misses(rows);
    let explainer = &request.site.explainer;
    let analysis = explainer.of_build(&invocation, MAX_ANALYSIS_WAIT).await.unwrap_or_default();
    let sentences =
        analysis.sentences(ComparedWith::EarlierVersions).into_iter().filter(|_| is_whole_build);
    let mut report = MissReport {
        findings: sentences.map(|sentence| sentence.to_string()).collect(),
        invocation,
        hits,
        misses: misses.len(),
        reasons: BTreeMap::new(),
        explained: Vec::new(),
        reused: reused.into_iter().take(MAX_EXPLAINED).collect(),
    };
    for mut run in misses {
        run.miss_reason = analysis.get(run.ts, &run.action).map_or(run.miss_reason, |it| it.reason);
        let mut reason = run.miss_reason;
        if report.explained.len() < MAX_EXPLAINED {
            // The explainer reads the stores directly, so check the visitor's permission first.
            request.stores(&run.instance)?;
            let explanation = explainer.explain(&run).await?;
            reason = explanation.reason;
            report.explained.push(ExplainedMiss { run, explanation });
        }
        let reason_name = if reason == MissReason::Unknown { "unknown" } else { reason.as_str() };
        *report.reasons.entry(reason_name).or_default() += 1;
    }
    Ok(if request.wants_json {
        axum::Json(report).into_response()
    } else {
        report.to_string().into_response()
    })
}

/// The action rows that match the query.
struct MatchedRows {
    rows: Vec<ActionRow>,
    is_whole_build: bool,
}

async fn find(index: &RowIndex, typed: &str) -> Result<MatchedRows> {
    let text = match SearchQuery::parse(typed) {
        SearchQuery::Digest(digest, _) => digest.hex().to_string(),
        SearchQuery::Page(url) => match url.path().split('/').collect::<Vec<_>>()[..] {
            // `/a/FUNCTION/HASH/…`, or a path such as `/i/ID/…`.
            [_, "a", _, id, ..] | [_, _, id, ..] => id.to_owned(),
            _ => url.get("label").unwrap_or_default().to_owned(),
        },
        SearchQuery::Operation(text) | SearchQuery::Text(text) => text,
    };
    let lower = text.to_ascii_lowercase();
    let mut rows = index.actions_of(&text).await?;
    if rows.is_empty() && lower != text {
        rows = index.actions_of(&lower).await?;
    }
    if !rows.is_empty() {
        return Ok(MatchedRows { rows, is_whole_build: true });
    }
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
    Ok(MatchedRows { rows, is_whole_build: false })
}

/// The build whose id begins with `text`, or else the target with that name.
async fn find_by_partial_name(index: &RowIndex, text: &str) -> Result<MatchedRows> {
    let mut ids = Vec::new();
    if text.len() >= MIN_PREFIX_BYTES {
        let filter = build_list::filter(&urls::build_list().with("id", text))?;
        let builds = index.builds(&filter, None, MAX_AMBIGUOUS_MATCHES).await?.builds;
        ids.extend(builds.into_iter().map(|build| build.row.invocation));
    }
    let is_whole_build = !ids.is_empty();
    let names =
        if is_whole_build { ids } else { Vec::from_iter(index.labels_matching(text).await?.named) };
    let rows = match &names[..] {
        [] => Vec::new(),
        [id] if is_whole_build => index.actions_of(id).await?,
        [label] => index.target_actions(label, None, MAX_ROWS).await?,
        several => {
            let some = several[..several.len().min(MAX_AMBIGUOUS_MATCHES)].join(", ");
            let message = format!("{text} is ambiguous; among its matches are {some}.");
            return Err(Error::bad_request(Printable(&message).to_string()));
        }
    };
    Ok(MatchedRows { rows, is_whole_build })
}

/// One row for each action that missed, oldest first: its last execution, or the lookup if it never
/// ran.
fn misses(mut rows: Vec<ActionRow>) -> Vec<ActionRow> {
    rows.sort_by_cached_key(|row| Reverse((row.outcome.ran(), row.ts)));
    let mut seen = HashSet::new();
    rows.retain(|row| row.outcome != Outcome::Hit && seen.insert(row.action.clone()));
    rows.sort_by_cached_key(|row| (!row.outcome.ran(), row.started()));
    rows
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
        if self.misses > MAX_EXPLAINED {
            writeln!(
                f,
                "\nThese are the first {MAX_EXPLAINED}. Ask for a label or a digest to see others."
            )?;
        }
        Ok(())
    }
}

/// Writes an action's heading, and a sentence about `--reuse` if one applies.
fn write_action(f: &mut fmt::Formatter<'_>, run: &ActionRow) -> fmt::Result {
    let names = [&*run.mnemonic, &run.target, &run.output].join(" ");
    let digest = action_digest(run).map(|digest| digest.to_string()).unwrap_or_default();
    writeln!(f, "\n== {}\n   {digest}", Printable(names.trim()))?;
    run.reuse_sentence().iter().try_for_each(|sentence| writeln!(f, "{}", Printable(sentence)))
}
