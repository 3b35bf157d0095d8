//! `/i/ID/log/target?label=`: the whole output of one target's test or actions, as plain text for
//! the subcommand `log`. Secrets are masked as on the pages.

use axum::body::Body;
use axum::response::IntoResponse as _;
use bbb_build_events::{File, Test, TestAttempt};
use bbb_digest::Digest;
use bbb_rows::ActionRow;
use bbb_store::ReadOptions;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use http::header::CONTENT_TYPE;

use super::attachment::{self, UnreadableFile};
use super::invocation::Invocation;
use super::{call, frame, test_detail, test_list};
use crate::error::{Error, Result};
use crate::memo::blocking;
use crate::request::{PageRequest, PageResult};
use crate::secrets::Secrets;
use crate::target::full_label;

/// A target with more logs, such as a test with many runs, shows the first ones and says so.
const MAX_LOGS: usize = 100;
/// Output is masked in pieces of whole lines, each of at least this size.
const PIECE_BYTES: usize = 1 << 20;

type Chunks = BoxStream<'static, Result<Bytes, bbb_store::Error>>;

struct Log {
    title: String,
    file: File,
    secrets: Secrets,
}

/// Answers 202 while the target's output may still arrive, and 410 if it cannot be had. So 404
/// always means that the build is unknown.
pub(super) async fn page(request: PageRequest) -> PageResult {
    let id = request.param("id");
    let build = Invocation::load_for(&request).await?.ok_or_else(|| frame::unknown(id))?;
    let label = request.url.get("label").map(full_label);
    let label = label.ok_or_else(|| Error::bad_request("Name a target with ?label=."))?;
    if build.is_call() && !build.is_running() && !call::has_all_builds(&build) {
        // An earlier build of the call may have passed where one that is not listed yet has failed.
        return Ok(
            (StatusCode::ACCEPTED, "The builds of this call are not listed yet.").into_response()
        );
    }
    let is_running = build.is_running();
    let builds = if build.is_call() { call::builds(&request, &build).await? } else { vec![build] };
    let mut logs = of_latest(&request, &builds, &label).await?;
    if logs.is_empty() {
        let why = format!("No test or action of {label} has left output in this build.");
        let may_come = is_running || builds.iter().any(|build| build.live);
        let status = if may_come { StatusCode::ACCEPTED } else { StatusCode::GONE };
        return Ok((status, why).into_response());
    }
    let has_titles = logs.len() > 1;
    let left_out = logs.split_off(logs.len().min(MAX_LOGS)).len();
    let mut parts = Vec::new();
    for Log { title, file, secrets } in logs {
        parts.extend(has_titles.then(|| text(format!("==> {title} <==\n"))));
        match open(&request, &file).await {
            Ok(chunks) => parts.push(masked(chunks, secrets)),
            Err(UnreadableFile::Fault(fault)) => return Err(fault.into()),
            Err(why) if has_titles => parts.push(text(why.sentence(&file) + "\n")),
            Err(why) => return Ok((StatusCode::GONE, why.sentence(&file)).into_response()),
        }
    }
    parts.extend((left_out > 0).then(|| text(format!("==> {left_out} more are left out <==\n"))));
    let body = Body::from_stream(stream::iter(parts).flatten());
    Ok(([(CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response())
}

/// The logs of the first of `builds` that has any for the target.
async fn of_latest(request: &PageRequest, builds: &[Invocation], label: &str) -> Result<Vec<Log>> {
    for build in builds {
        let mut logs = of_tests(request, build, label).await;
        if logs.is_empty() {
            logs = of_actions(request, build, label).await?;
        }
        if !logs.is_empty() {
            return Ok(logs);
        }
    }
    Ok(Vec::new())
}

/// The logs of the failed attempts, or of all if none has failed.
async fn of_tests(request: &PageRequest, build: &Invocation, label: &str) -> Vec<Log> {
    let tests = build.events.tests.iter().filter(|test| test.label == label);
    let mut attempts: Vec<(&Test, &TestAttempt)> =
        tests.flat_map(|test| test.attempts.iter().map(move |attempt| (test, attempt))).collect();
    if attempts.iter().any(|(_, attempt)| attempt.status.is_failure()) {
        attempts.retain(|(_, attempt)| attempt.status.is_failure());
    }
    let Some((test, _)) = attempts.first() else { return Vec::new() };
    let secrets = test_detail::secrets(request, build, test).await;
    let log = |(test, attempt): (&Test, &TestAttempt)| {
        let title = test_list::attempt_name(test, attempt);
        Some(Log { title, file: attempt.log()?.clone(), secrets: secrets.clone() })
    };
    attempts.into_iter().filter_map(log).collect()
}

/// The output of the failed actions, or of all if none has failed. The cluster's rows know actions
/// that have passed, and Bazel's events know those that have failed on the client.
async fn of_actions(request: &PageRequest, build: &Invocation, label: &str) -> Result<Vec<Log>> {
    let wanted = label.to_owned();
    let of_target = move |row: ActionRow| (row.target == wanted).then_some(row);
    let mut rows = request.site.index.map_actions_of(build.id_in_index(), of_target).await?;
    let failed = Vec::from_iter(build.events.failed_actions.iter().filter(|it| it.label == label));
    if !failed.is_empty() || rows.iter().any(ActionRow::failed) {
        rows.retain(ActionRow::failed);
    }
    let mut logs = Vec::new();
    for row in rows.iter().filter(|row| row.stdout_bytes + row.stderr_bytes > 0) {
        for file in streams(request, row).await? {
            let mut secrets = Secrets::of(&request.site);
            if let Some(action) =
                bbb_action_diff::action_digest(row).filter(|_| logs.len() < MAX_LOGS)
            {
                let stores = request.stores(&row.instance)?;
                secrets = secrets.with_action_secrets(&*stores.cas, action).await;
            }
            let title = format!("{} {}: {}", row.mnemonic, row.output, file.name);
            logs.push(Log { title, file, secrets });
        }
    }
    if logs.is_empty() {
        for action in failed {
            logs.extend(action.stdout.iter().chain(&action.stderr).map(|file| Log {
                title: format!("{}: {}", action.mnemonic, file.name),
                file: file.clone(),
                secrets: Secrets::of(&request.site),
            }));
        }
    }
    Ok(logs)
}

/// An action's stdout and stderr, unless they are empty. Its row names them only if its result is
/// not in the cache.
async fn streams(request: &PageRequest, row: &ActionRow) -> Result<Vec<File>> {
    let Some(action) = bbb_action_diff::action_digest(row) else { return Ok(Vec::new()) };
    let mut digests = [&row.stdout, &row.stderr]
        .map(|text| bbb_action_diff::parse_digest(&row.digest_function, text));
    if digests == [None, None]
        && !row.failed()
        && let Some(result) =
            request.results_of_scope(&row.instance, &row.scope)?.get(action).await?
    {
        digests = [&result.stdout_digest, &result.stderr_digest]
            .map(|digest| bbb_reapi::digest(action.function(), digest.as_ref()?).ok());
    }
    let file = |(name, digest): (_, Option<Digest>)| {
        Some(attachment::stored_file(name, &row.instance, &digest.filter(|it| !it.is_empty())?))
    };
    Ok(["stdout", "stderr"].into_iter().zip(digests).filter_map(file).collect())
}

/// Checks now that the file exists, but reads it only when its turn comes.
async fn open(request: &PageRequest, file: &File) -> Result<Chunks, UnreadableFile> {
    if let Some(contents) = &file.contents {
        return Ok(text(contents.clone()));
    }
    attachment::read_end(&request.visitor, file, 1).await?;
    let (instance, digest) = file.blob().ok_or(UnreadableFile::OnClient)?;
    let cas = request.visitor.stores(&instance)?.cas;
    let read = async move { Ok(cas.get(digest, ReadOptions::ALL).await?.into_stream()) };
    Ok(stream::once(read).try_flatten().boxed())
}

fn masked(chunks: Chunks, secrets: Secrets) -> Chunks {
    let next =
        async |(mut chunks, mut piece, secrets): (stream::Fuse<Chunks>, Vec<u8>, Secrets)| {
            while piece.len() < PIECE_BYTES
                && let Some(chunk) = chunks.try_next().await?
            {
                piece.extend_from_slice(&chunk);
            }
            if piece.is_empty() {
                return Ok(None);
            }
            let line_end =
                piece.iter().rposition(|byte| *byte == b'\n').filter(|_| !chunks.is_done());
            let rest = piece.split_off(line_end.map_or(piece.len(), |end| end + 1));
            let rules = secrets.clone();
            let output = blocking(move || rules.output(&piece)).await;
            let failure = |error: Error| std::io::Error::other(error.detail);
            let output =
                output.map_err(|error| bbb_store::Error::unavailable("masking", failure(error)))?;
            Ok(Some((Bytes::from(output), (chunks, rest, secrets))))
        };
    stream::try_unfold((chunks.fuse(), Vec::new(), secrets), next).boxed()
}

fn text(text: String) -> Chunks {
    stream::iter([Ok(Bytes::from(text))]).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn masks_a_secret_that_lies_across_pieces_and_loses_nothing() {
        let start = "a line\n".repeat(PIECE_BYTES / 7);
        let log = format!("{start}API_TOKEN=made-up-4242\n{start}no line break");
        let chunks = Vec::from_iter(log.as_bytes().chunks(16).map(Bytes::copy_from_slice).map(Ok));
        let pieces: Vec<_> =
            masked(stream::iter(chunks).boxed(), Secrets::default()).try_collect().await.unwrap();
        assert!(pieces.len() > 1);
        assert!(pieces.concat() == log.replace("made-up-4242", "<redacted>").as_bytes());
    }
}
