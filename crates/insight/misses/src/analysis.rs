//! Gives each cache miss of a build its reason and root causes, for the `Explainer` and the table
//! `misses`.
//!
//! The node that recorded a request guessed the reason from its own memory
//! (`Request::miss_reason`). This module revises the guess with the rows of all nodes. A `MissRow`
//! has both: `first_reason` and `reason`.
//!
//! An earlier *version* of an action has the same target and outputs, but another digest.

use std::collections::HashSet;
use std::time::Duration;

use bbb_row_index::Build;
use bbb_rows::{ActionRow, Baseline, InvocationRow, MissReason, MissRow, Outcome};
use futures::future::try_join_all;

use crate::comparer::{Comparer, VersionDiff};
use crate::earlier::EarlierRequests;
use crate::request::{Interner, Request, Requests};
use crate::root_causes::{CauseTracer, Outputs};
use crate::{Result, Sources};

/// How many misses of a build are compared. The first ones usually cause the others.
pub(crate) const MAX_COMPARED: usize = 10_000;
/// After this time without a miss, the row archive has the rows of all nodes.
pub(crate) const ROWS_ARRIVE_WITHIN: Duration = Duration::from_secs(12);
/// A build with more rows is not analysed, because they must fit into memory.
const MAX_ROWS: u64 = 500_000;
/// Each comparison reads a few blobs in series, perhaps from the bucket, and holds two commands.
const CONCURRENT_MISSES: usize = 32;
/// How many requests for one action are read to find its lookup.
const MAX_REQUESTS: usize = 200;

/// The stored rows of a build, and new ones for the misses that have none yet.
pub(crate) async fn stored_and_new(
    sources: &Sources,
    build: &Build,
) -> Result<(Vec<MissRow>, Vec<MissRow>)> {
    let stored = sources.index.misses_of(&build.row.invocation).await?;
    if stored.len() as u64 >= build.totals.runs().min(MAX_COMPARED as u64) {
        return Ok((stored, Vec::new()));
    }
    let mut new = of_build(sources, build).await?;
    let known: HashSet<_> = stored.iter().map(|row| (row.ts, &*row.action)).collect();
    new.retain(|row| !known.contains(&(row.ts, &*row.action)));
    Ok((stored, new))
}

/// Explains the misses of a build by all that was recorded before them.
async fn of_build(sources: &Sources, build: &Build) -> Result<Vec<MissRow>> {
    let all = load(sources, build).await?;
    let misses: Vec<_> = all.misses().take(MAX_COMPARED).collect();
    let earlier = EarlierRequests::in_history(&sources.index, &build.row, &misses).await?;
    let mut rows = explain(sources, &earlier, &all, &misses).await?;
    let is_new = |reason| reason == MissReason::New;
    if rows.iter().any(|row| is_new(row.first_reason) && !is_new(row.reason)) {
        // The recording node lacked history, so its reason `new` is unreliable for the other misses
        // too.
        let doubtful = all.misses().skip(MAX_COMPARED).filter(|miss| is_new(miss.miss_reason));
        rows.extend(doubtful.map(|miss| miss.miss_row(MissReason::Unknown)));
    }
    Ok(rows)
}

/// Explains the misses of `after` that have a different counterpart in `before`.
pub(crate) async fn between(
    sources: &Sources,
    before: &Build,
    after: &Build,
) -> Result<Vec<MissRow>> {
    let all = load(sources, after).await?;
    let mut misses: Vec<_> = all.misses().take(MAX_COMPARED).collect();
    let earlier = EarlierRequests::in_build(&load(sources, before).await?, &misses);
    misses.retain(|miss| !earlier.versions(miss).is_empty());
    let comparer = Comparer::new(sources);
    compare(&comparer, &earlier, &all, &misses).await
}

/// Explains one request without the rest of its build, and so without following its inputs.
pub(crate) async fn of_request(sources: &Sources, row: &ActionRow) -> Result<Option<MissRow>> {
    let index = &sources.index;
    let mut rows = index.action_requests(&row.action, Some(row.ts), MAX_REQUESTS).await?;
    rows.retain(|other| other.invocation == row.invocation);
    let mut names = Interner::default();
    let Some(request) = Request::of(row, &mut names) else { return Ok(None) };
    let requests = rows.iter().filter_map(|row| Request::of(row, &mut names));
    let all = Requests::new(requests.chain([request.clone()]).collect());
    let mut misses: Vec<_> = all.misses().collect();
    // A failed lookup or a cancelled execution that is to be explained is added as if its action
    // had run.
    misses.extend((!request.has_run).then_some(&request));
    let build = index.build(&row.invocation).await?.map(|build| build.row);
    let build =
        build.unwrap_or(InvocationRow { invocation: row.invocation.clone(), ..Default::default() });
    let earlier = EarlierRequests::in_history(index, &build, &misses).await?;
    misses.retain(|miss| miss.ts == row.ts);
    Ok(explain(sources, &earlier, &all, &misses).await?.pop())
}

/// The requests of a build; none if it has more than `MAX_ROWS` rows.
async fn load(sources: &Sources, build: &Build) -> Result<Requests> {
    if build.totals.rows() > MAX_ROWS {
        return Ok(Requests::default());
    }
    Requests::load(&sources.index, &build.row.invocation).await
}

async fn explain(
    sources: &Sources,
    earlier: &EarlierRequests,
    all: &Requests,
    misses: &[&Request],
) -> Result<Vec<MissRow>> {
    let mut rows = Vec::new();
    let mut changed = Vec::new();
    for &miss in misses {
        let same = earlier.same(miss);
        match reason_if_unchanged(miss, same) {
            Some(reason) => rows.push(miss_row(earlier, miss, reason, same)),
            None if !earlier.versions(miss).is_empty() => changed.push(miss),
            // The recording node knows no projects, so its reason refers to the other one's action.
            None if earlier.has_passed_over(miss) => {
                rows.push(MissRow { baseline: Baseline::Other, ..miss.miss_row(MissReason::New) });
            }
            None => rows.push(miss.miss_row(reason_without_history(miss, earlier.is_partial))),
        }
    }
    rows.extend(compare(&Comparer::new(sources), earlier, all, &changed).await?);
    Ok(rows)
}

/// The reason, if it is not a difference from an earlier version. `same` is the last result of the
/// same action.
fn reason_if_unchanged(miss: &Request, same: Option<&Request>) -> Option<MissReason> {
    use MissReason::{Concurrent, Evicted, FailedBefore, Incomplete, NotCacheable, Skipped, Tools};
    // The absence of a lookup row proves that the cache was skipped only for clients that otherwise
    // call `GetActionResult`: Bazel, and those that upload results. A lookup inside `Execute`
    // leaves no row.
    let always_looks_up = miss.outcome == Outcome::Uploaded || &*miss.tool == "bazel";
    let was_skipped = !miss.was_looked_up && (always_looks_up || miss.miss_reason == Skipped);
    match (miss.miss_reason, same) {
        // The recording node observed `NotCacheable`, `Incomplete`, `Concurrent` and `Tools`
        // itself. `Evicted` and `FailedBefore` say that it knew an earlier result, and stand if the
        // rows have none to check them against.
        (NotCacheable | Incomplete | Concurrent | Tools, _) | (Evicted | FailedBefore, None) => {
            Some(miss.miss_reason)
        }
        (_, None) => None,
        (_, Some(same)) if same.ts > miss.started => Some(Concurrent),
        (_, Some(same)) if same.failed => Some(FailedBefore),
        _ if was_skipped => Some(Skipped),
        _ => Some(Evicted),
    }
}

/// The reason of a miss that has no earlier version. `is_partial` says that the search did not
/// reach the oldest rows.
fn reason_without_history(miss: &Request, is_partial: bool) -> MissReason {
    match miss.miss_reason {
        // The node guesses `Skipped` if it saw no lookup, but another node may have served one.
        MissReason::Skipped if !miss.was_looked_up => MissReason::Skipped,
        MissReason::New | MissReason::Skipped if is_partial => MissReason::Unknown,
        MissReason::Skipped => MissReason::New,
        // The node has seen an earlier version whose row is gone or was not found.
        recorded => recorded,
    }
}

async fn compare(
    comparer: &Comparer<'_>,
    earlier: &EarlierRequests,
    all: &Requests,
    misses: &[&Request],
) -> Result<Vec<MissRow>> {
    let mut tracer = CauseTracer::new(comparer, earlier, all);
    if !misses.is_empty() {
        let of_tools = all.misses().filter(|miss| miss.miss_reason == MissReason::Tools);
        for batch in Vec::from_iter(of_tools.take(MAX_COMPARED)).chunks(CONCURRENT_MISSES) {
            let outputs = try_join_all(batch.iter().map(|miss| comparer.outputs(miss))).await?;
            for (miss, outputs) in batch.iter().zip(outputs) {
                tracer.record_changed_tool(&miss.changed_tool, &outputs);
            }
        }
    }
    let mut rows = Vec::new();
    for batch in misses.chunks(CONCURRENT_MISSES) {
        let reads: Vec<_> =
            batch.iter().map(|miss| read_closest_version(comparer, earlier, miss)).collect();
        for (&miss, closest) in batch.iter().zip(try_join_all(reads).await?) {
            let Some((compared, outputs)) = closest else {
                let version = earlier.versions(miss).first().copied();
                rows.push(miss_row(earlier, miss, MissReason::Unknown, version));
                continue;
            };
            let roots = tracer.trace(miss, &compared, &outputs).await?;
            let lines: Vec<_> = roots.causes.iter().map(ToString::to_string).collect();
            let row = miss_row(earlier, miss, compared.changes.reason, Some(compared.earlier));
            rows.push(MissRow { causes: lines.join("\n"), more_causes: roots.has_more, ..row });
        }
        // Reads from the disk cache may complete without yielding, which would starve other tasks.
        tokio::task::yield_now().await;
    }
    Ok(rows)
}

/// The closest earlier version of `miss`, and the outputs of both. `None` if no version can be
/// compared with it.
async fn read_closest_version<'a>(
    comparer: &Comparer<'_>,
    earlier: &'a EarlierRequests,
    miss: &Request,
) -> Result<Option<(VersionDiff<'a>, Outputs)>> {
    let Some(compared) = comparer.closest(miss, &earlier.versions(miss)).await? else {
        return Ok(None);
    };
    let mut outputs = Outputs::default();
    if !miss.is_test() {
        (outputs.before, outputs.after) =
            tokio::try_join!(comparer.outputs(compared.earlier), comparer.outputs(miss))?;
    }
    Ok(Some((compared, outputs)))
}

fn miss_row(
    earlier: &EarlierRequests,
    miss: &Request,
    reason: MissReason,
    previous: Option<&Request>,
) -> MissRow {
    let mut row = miss.miss_row(reason);
    if let Some(previous) = previous {
        row.previous = previous.action();
        row.previous_ts = previous.ts;
        // A change of the tools was observed, and not found by a comparison.
        if reason != MissReason::Tools {
            row.baseline = earlier.baseline(miss, previous);
        }
    }
    row
}
