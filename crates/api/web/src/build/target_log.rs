//! `/i/ID/log/target?label=`: the whole output of one target's test or actions, as plain text for
//! the subcommand `log`. Without a label, it is the output of a call. Secrets are masked as on the
//! pages.

use axum::body::Body;
use axum::response::IntoResponse as _;
use bbb_build_events::{File, Test, TestAttempt};
use bbb_digest::Digest;
use bbb_rows::ActionRow;
use bbb_store::ReadOptions;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use http::header::CONTENT_TYPE;

use super::attachment::{self, UnreadableFile};
use super::invocation::Invocation;
use super::{call, frame, masking, test_list};
use crate::error::Result;
use crate::request::{PageRequest, PageResult};
use crate::secrets::Secrets;
use crate::secrets::download::{Chunks, masked};
use crate::target::full_label;

/// A target with more logs, such as a test with many runs, shows the first ones and says so.
const MAX_LOGS: usize = 100;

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
    let Some(label) = request.url.get("label").map(full_label) else {
        return of_call(&request, &build).await;
    };
    if build.is_call() && !build.is_running() && !call::has_all_builds(&build) {
        // An earlier build of the call may have passed where one that is not listed yet has failed.
        return Ok(
            (StatusCode::ACCEPTED, "The builds of this call are not listed yet.").into_response()
        );
    }
    let is_running = build.is_running();
    let builds = if build.is_call() { call::builds(&request, &build).await? } else { vec![build] };
    let logs = of_latest(&request, &builds, &label).await?;
    if logs.is_empty() {
        let why = format!("No test or action of {label} has left output in this build.");
        let may_come = is_running || builds.iter().any(|build| build.live);
        let status = if may_come { StatusCode::ACCEPTED } else { StatusCode::GONE };
        return Ok((status, why).into_response());
    }
    respond(&request, logs).await
}

/// The call's stdout, and then its stderr.
async fn of_call(request: &PageRequest, call: &Invocation) -> PageResult {
    let answer = |status: StatusCode, why: &'static str| Ok((status, why).into_response());
    if !call.is_call() {
        return answer(StatusCode::BAD_REQUEST, "This build is no call of run, so name a target.");
    }
    if call.is_running() || call.live && !call.events.complete {
        return answer(
            StatusCode::ACCEPTED,
            "The output of this call is stored when it has ended.",
        );
    }
    if call.has_events() && call.call_output.is_none() {
        let why = "Only the caller and administrators see the output of a call.";
        return answer(StatusCode::FORBIDDEN, why);
    }
    let secrets = masking::of_call(request, call).await;
    let log = |file: &File| Log {
        title: file.name.clone(),
        file: file.clone(),
        secrets: secrets.clone(),
    };
    let logs = Vec::from_iter(attachment::of_call(call).map(log));
    let has_exited = call.events.complete && call.events.exit_name.is_empty();
    if logs.is_empty() && !has_exited {
        return answer(StatusCode::GONE, "The cluster has no output of this call.");
    }
    respond(request, logs).await
}

async fn respond(request: &PageRequest, mut logs: Vec<Log>) -> PageResult {
    if let Some(hidden) = logs.iter().find_map(|log| log.secrets.check().err()) {
        let is_final = hidden.status == StatusCode::FORBIDDEN;
        let status = if is_final { hidden.status } else { StatusCode::ACCEPTED };
        return Ok((status, hidden.detail).into_response());
    }
    let has_titles = logs.len() > 1;
    let left_out = logs.split_off(logs.len().min(MAX_LOGS)).len();
    let mut parts = Vec::new();
    for Log { title, file, secrets } in logs {
        parts.extend(has_titles.then(|| text(format!("==> {title} <==\n"))));
        match open(request, &file).await {
            Ok(chunks) => parts.push(masked(chunks, "stdout", secrets)),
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
    let secrets = masking::of_test(request, build, test).await;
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
    for log in logs.iter_mut().take(MAX_LOGS) {
        let copy = masking::console_copy(request, build, &log.file).await?;
        let is_writer_known = copy.is_some() || log.secrets.has_variables();
        log.secrets = log.secrets.clone().for_visitor(request, is_writer_known);
        if let Some(copy) = copy {
            log.file = copy;
        }
    }
    // The console has one copy of both streams.
    logs.dedup_by(|one, other| {
        one.file.contents.is_some() && one.file.contents == other.file.contents
    });
    Ok(logs)
}

/// An action's stdout and stderr, unless they are empty. If its row does not name them, the cached
/// result does.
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

fn text(text: String) -> Chunks {
    stream::iter([Ok(Bytes::from(text))]).boxed()
}
