//! Reads the files attached to a build, such as test logs, `test.xml`, the profile and the output
//! of failed actions. The build's pages get them as bytes, as redacted excerpts or as parsed test
//! reports.
//!
//! A share link gives access to these blobs and no others, so [`requested`] finds only files that
//! the build names.

use std::sync::Arc;

use bbb_build_events::{CaseStatus, File, TestAttempt, TestReport};
use bbb_digest::Digest;
use bbb_html::{Url, ansi::Screen};
use bbb_store::ReadOptions;
use bbb_timeline::Action;
use bbb_tracker::CALL_COMMAND;
use futures::TryStreamExt;

use super::invocation::Invocation;
use crate::{
    access::Visitor,
    error::{Error, Result},
    excerpt::{self, Excerpt},
    memo::{DataVersion, blocking},
    request::PageRequest,
    secrets::Secrets,
};

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnreadableFile {
    #[error(
        "it stayed on the client; Bazel uploads files only with --remote_cache or --remote_executor"
    )]
    OnClient,
    #[error("it is not in this cluster; it was evicted or never uploaded")]
    Missing,
    #[error("it is larger than {} MiB", .0 >> 20)]
    TooLarge(u64),
    #[error(transparent)]
    Fault(bbb_store::Error),
}

impl UnreadableFile {
    pub(super) fn sentence(&self, file: &File) -> String {
        format!("Cannot show {}: {self}.", file.name)
    }
}

impl From<bbb_store::Error> for UnreadableFile {
    fn from(error: bbb_store::Error) -> Self {
        match error {
            bbb_store::Error::Missing(_) => Self::Missing,
            fault => Self::Fault(fault),
        }
    }
}

/// The last `limit_bytes` of a file.
pub(super) async fn read_end(
    visitor: &Visitor,
    file: &File,
    limit_bytes: u64,
) -> Result<Vec<u8>, UnreadableFile> {
    if let Some(text) = &file.contents {
        return Ok(text.as_bytes()[text.len().saturating_sub(limit_bytes as usize)..].to_vec());
    }
    let (instance, digest) = file.blob().ok_or(UnreadableFile::OnClient)?;
    let wanted = ReadOptions::part(digest.size_bytes().saturating_sub(limit_bytes), None);
    let mut chunks = visitor.stores(&instance)?.cas.get(digest, wanted).await?.into_stream();
    let mut bytes = Vec::with_capacity(digest.size_bytes().min(limit_bytes) as usize);
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// A whole file of at most `limit_bytes`.
pub(super) async fn read(
    visitor: &Visitor,
    file: &File,
    limit_bytes: u64,
) -> Result<Vec<u8>, UnreadableFile> {
    if size_bytes(file).is_some_and(|size| size > limit_bytes) {
        return Err(UnreadableFile::TooLarge(limit_bytes));
    }
    read_end(visitor, file, limit_bytes).await
}

pub(super) fn size_bytes(file: &File) -> Option<u64> {
    file.blob().map(|(_, digest)| digest.size_bytes()).or(file.size_bytes)
}

/// The page that shows a file as text. Its bytes are at `raw` below that.
pub(super) fn url(build: &Invocation, file: &File) -> Option<Url> {
    let (_, digest) = file.blob()?;
    let name = file.name.rsplit('/').next()?;
    Some(build.url("files").join(digest.hex()).with("name", name))
}

/// The output of a failed action that the cluster ran.
pub(super) fn logs_of(action: &Action) -> impl Iterator<Item = File> {
    action.logs.iter().map(|(name, digest)| stored_file(name, &action.instance, digest))
}

/// The stdout and stderr of a call, if the visitor may see them.
pub(super) fn of_call(call: &Invocation) -> impl Iterator<Item = &File> {
    call.call_output.iter().flatten().filter(|file| file.name != CALL_COMMAND)
}

/// A blob of this cluster, in the form in which build events name files.
pub(super) fn stored_file(name: &str, instance: &str, digest: &Digest) -> File {
    let blob = format!("{}/{}/{}", digest.function().name(), digest.hex(), digest.size_bytes());
    let uri = format!("bytestream://cluster/{instance}/blobs/{blob}");
    File { name: name.to_owned(), uri, ..File::default() }
}

/// The build's file with the route's `{hash}`. The parameter `name` chooses among equal files.
pub(super) async fn requested(request: &PageRequest, build: &Invocation) -> Result<File> {
    let hash = request.param("hash").to_ascii_lowercase();
    let has_hash = move |file: &File| {
        file.uri.contains(&hash)
            && file.blob().is_some_and(|(_, digest)| digest.hex().as_str() == hash)
    };
    let name = request.url.get("name").unwrap_or_default().to_owned();
    let events = build.events.clone();
    let is_wanted = has_hash.clone();
    let named = blocking(move || {
        let files = events.all_files().filter(|file| is_wanted(file));
        files.min_by_key(|file| file.name.rsplit('/').next() != Some(&name)).cloned()
    });
    let printed = of_call(build).find(|file| has_hash(file)).cloned();
    let file = match named.await?.or(printed) {
        Some(file) => Some(file),
        None => build.actions(&request.site).await?.all.iter().flat_map(logs_of).find(has_hash),
    };
    let unknown = || Error::not_found("No such file", "This build names no file with this hash.");
    let file = file.ok_or_else(unknown)?;
    if let Some((instance, _)) = file.blob() {
        // The page may show a copy that was parsed for another visitor, without reading the store.
        // So this visitor's permission is checked here.
        request.visitor.stores(&instance)?;
    }
    Ok(file)
}

/// The secrets to mask in a command's output. They include the action's secret variables if the
/// cluster recorded the `execution`.
pub(super) async fn secrets(request: &PageRequest, execution: Option<&Action>) -> Secrets {
    let secrets = Secrets::of(&request.site);
    let secrets = match execution.map(|it| (request.stores(&it.instance), it.digest)) {
        Some((Ok(stores), action)) => secrets.with_action_secrets(&*stores.cas, action).await,
        _ => secrets,
    };
    let is_writer_known = secrets.has_variables();
    secrets.for_visitor(request, is_writer_known)
}

/// The first error of a file if its command `failed`, or else its last `lines` lines.
pub(super) async fn excerpt(
    request: &PageRequest,
    build: &Invocation,
    file: &File,
    secrets: &Secrets,
    failed: bool,
    lines: usize,
) -> Excerpt {
    let select = if failed { Excerpt::of_failure } else { Excerpt::of_end };
    let selected = match read_redacted_ends(request, file, secrets).await {
        Ok(screen) => {
            blocking(move || select(&screen, test_log_header(&screen)..screen.len(), lines)).await
        }
        Err(error) => Err(error),
    };
    let excerpt = match selected {
        Ok(excerpt) => excerpt,
        Err(error) => return Excerpt::unreadable(&file.name, error.detail),
    };
    let mut url = url(build, file);
    if excerpt.first_error.is_some() && size_bytes(file).is_some_and(excerpt::is_read_whole) {
        url = url.map(|url| url.with("line", excerpt.line + 1));
    }
    excerpt.with_source(&file.name, url)
}

/// Both ends of a file, redacted.
async fn read_redacted_ends(
    request: &PageRequest,
    file: &File,
    secrets: &Secrets,
) -> Result<Arc<Screen>> {
    let unreadable = |why: UnreadableFile| Error::not_found("Not in the cache", why.sentence(file));
    if let Some(text) = &file.contents {
        return Ok(Arc::new(secrets.screen(text.as_bytes())));
    }
    let (instance, digest) = file.blob().ok_or_else(|| unreadable(UnreadableFile::OnClient))?;
    let bytes = excerpt::read_ends(&*request.visitor.stores(&instance)?.cas, digest).await;
    let bytes = bytes.map_err(|error| unreadable(error.into()))?;
    let owned = secrets.clone();
    let parse = blocking(move || owned.screen(&bytes));
    let version = DataVersion { number: secrets.fingerprint(), growing: false };
    request.site.build_memos.logs.get(&format!("ends {}", file.uri), version, parse).await
}

/// The number of lines that Bazel puts before the output of a test.
fn test_log_header(screen: &Screen) -> usize {
    let starts = ["exec ${PAGER", "Executing tests from ", "-----"];
    let matching =
        screen.lines().zip(starts).filter(|(line, start)| line.text().starts_with(start));
    if matching.count() == starts.len() { starts.len() } else { 0 }
}

/// Parses the `test.xml` of a test attempt, and puts failed cases first. The cases are not
/// redacted. If some cannot be read, the report's `error` has a sentence for the visitor.
pub(super) async fn report(
    visitor: &Visitor,
    attempt: Option<&TestAttempt>,
    secrets: &Secrets,
    limit_bytes: u64,
) -> TestReport {
    let Some(file) = attempt.and_then(TestAttempt::xml) else { return TestReport::default() };
    let unread = |why| TestReport { error: Some(why), ..TestReport::default() };
    if let Some(why) = secrets.left_out() {
        return unread(why.to_owned());
    }
    let xml = match read(visitor, file, limit_bytes).await {
        Ok(xml) => xml,
        Err(error) => return unread(error.sentence(file)),
    };
    let parse = blocking(move || {
        let mut report = TestReport::read(&xml);
        report.cases.sort_by_key(|case| {
            (case.status != CaseStatus::Failed, case.status != CaseStatus::Flaky)
        });
        let omitted =
            (report.omitted_cases > 0).then(|| format!("it has {} more", report.omitted_cases));
        let cause = report.error.take().or(omitted);
        report.error = cause.map(|cause| format!("Not all cases of test.xml are listed: {cause}."));
        report
    });
    parse.await.unwrap_or_else(|error| unread(error.detail))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bbb_digest::Function;

    use super::*;
    use crate::access::tests::{CONTENT, visitor_refused_in};

    #[tokio::test]
    async fn files_of_a_refused_instance_are_not_read() {
        let visitor = visitor_refused_in("closed");
        let file = |instance| stored_file("log", instance, &Digest::of(Function::Sha256, CONTENT));
        assert_eq!(read(&visitor, &file("open"), 100).await.unwrap(), CONTENT);
        let refused = read(&visitor, &file("closed"), 100).await;
        assert_matches!(refused, Err(UnreadableFile::Fault(bbb_store::Error::Denied(_))));
    }
}
