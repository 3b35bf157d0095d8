//! Fetches a git commit or branch as a tree, without `.git` and submodules.
//!
//! Our own HTTP client contacts the repository first, following redirects and checking addresses as
//! for any origin. The `git` program then runs pinned to the checked addresses. It uses HTTPS, or
//! HTTP only for hosts listed in `--fetch_allow`.

mod program;
mod remote;
mod revision;
mod supervisor;
mod trust;

use std::{
    io,
    path::Path,
    process::Stdio,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bbb_archive::{EntryPath, Sink, UnpackError, UnpackLimits, unpack_tar};
use bbb_digest::Digest;
use bbb_disk::Reservation;
use bbb_sync::with_causes;
use http::HeaderMap;
use tokio::time::{self, Instant};
use url::Url;

use crate::{
    OriginClient, Qualifiers,
    directory::{TreeWriter, subdirectory},
    failure::{FetchStatus, UriFetchError},
};
use program::{Git, GitError, bytes_in};
use remote::Remote;
use revision::Revision;
use supervisor::Supervisor;

/// The increment in which disk space is reserved, and how often usage is measured.
const RESERVE_STEP_BYTES: u64 = 16 << 20;
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);

/// Whether these qualifiers ask for a repository.
pub(crate) fn is_requested(qualifiers: &Qualifiers) -> bool {
    qualifiers.is_git()
        || ["vcs.commit", "vcs.branch"].iter().any(|name| qualifiers.get(name).is_some())
}

/// Fetches a revision of the repository at `url` and stores it as a tree. `headers` go only to that
/// origin. `retry_deadline` limits retries and the wait for a silent server.
pub(crate) async fn fetch(
    origins: &OriginClient,
    trees: &TreeWriter,
    url: &Url,
    headers: HeaderMap,
    qualifiers: &Qualifiers,
    limits: UnpackLimits,
    retry_deadline: Instant,
) -> Result<Digest, UriFetchError> {
    let revision = Revision::of(qualifiers)?;
    let subdirectory = subdirectory(qualifiers, &limits)?;
    let remote = Remote::discover(origins, url, headers, retry_deadline).await?;
    let format = remote.object_format(&revision)?;
    let mut settings = remote.settings(origins).await?;
    settings.push(stall_timeout(retry_deadline));

    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let folder = trees.disk.scratch().join(format!("git-{number}"));
    let mut reservation =
        trees.disk.reserve(RESERVE_STEP_BYTES).await.map_err(UriFetchError::Storage)?;
    let supervisor = Supervisor::default();
    let _cancel = supervisor.cancel_on_drop();
    let fetched = bbb_sync::spawn_blocking({
        let folder = folder.clone();
        move || {
            let git = Git::init(folder, format, settings, limits.bytes, supervisor)?;
            fetch_revision(&git, &remote, &revision)?;
            Ok::<_, GitError>((git, revision))
        }
    });
    let fetched = tokio::select! {
        fetched = fetched => fetched.unwrap_or_else(|error| Err(io::Error::other(error).into())),
        failure = watch_disk_usage(&folder, &mut reservation, limits.bytes) => return Err(failure),
    };
    let (git, revision) = fetched?;
    store(trees, subdirectory, git, revision, limits).await
}

/// git's stall timeout: the time left until `retry_deadline`, capped at [`program::MAX_STALL`].
fn stall_timeout(retry_deadline: Instant) -> (String, String) {
    let left = retry_deadline.saturating_duration_since(Instant::now());
    let seconds = (left.as_secs() + 1).min(program::MAX_STALL.as_secs());
    ("http.lowSpeedTime".to_owned(), seconds.to_string())
}

/// Fetches a revision into the local repository. Only a server with git's protocol version 2
/// (`is_v2`) is asked for single commits.
fn fetch_revision(git: &Git, remote: &Remote, revision: &Revision) -> Result<(), GitError> {
    let Revision::Commit { hash, branch } = revision else {
        return git_fetch(git, &remote.arguments(revision), revision);
    };
    if let Some(branch) = branch.as_deref().filter(|_| remote.is_v2()) {
        let is_tip = fetch_branch(git, remote, hash, branch)?;
        // The tip has just been fetched.
        if is_tip {
            return Ok(());
        }
    }
    git_fetch(git, &remote.arguments(revision), revision)?;
    // An older server sent all branches and tags, which may not contain the commit.
    git.run("cat-file", &["-e", &format!("{hash}^{{commit}}")]).map_err(not_found)?;
    match branch {
        Some(branch) if !remote.is_v2() => is_ancestor(git, hash, &format!("refs/heads/{branch}"))?
            .then_some(())
            .ok_or_else(|| not_on_branch(branch)),
        _ => Ok(()),
    }
}

/// Verifies that a commit is on a branch. Returns true if it is the tip, false if it is an
/// ancestor. History is fetched without trees and blobs if the server supports that.
fn fetch_branch(git: &Git, remote: &Remote, hash: &str, branch: &str) -> Result<bool, GitError> {
    let tip = Revision::Branch(branch.to_owned());
    git_fetch(git, &remote.arguments(&tip), &tip)?;
    // That fetch has depth 1, so only the tip itself passes.
    if is_ancestor(git, hash, tip.name())? {
        return Ok(true);
    }
    let history = git.nested("history")?;
    git_fetch(&history, &remote.history_arguments(&tip), &tip)?;
    if is_ancestor(&history, hash, tip.name())? { Ok(false) } else { Err(not_on_branch(branch)) }
}

fn git_fetch(git: &Git, arguments: &[String], revision: &Revision) -> Result<(), GitError> {
    git.run("fetch", arguments).map_err(|error| match error {
        GitError::Exited(_, stderr) if revision.is_reported_missing(&stderr) => {
            GitError::NotFound(stderr)
        }
        error => error,
    })
}

/// Whether `hash` is `other` or one of its ancestors. False for an unknown commit.
fn is_ancestor(git: &Git, hash: &str, other: &str) -> Result<bool, GitError> {
    // For "no", git exits with 1 and prints nothing. `Git::finish` then gives the exit status in
    // place of stderr.
    let is_not_ancestor =
        |stderr: &str| stderr == "exit status: 1" || stderr.contains("Not a valid ");
    match git.run("merge-base", &["--is-ancestor", hash, other]) {
        Ok(()) => Ok(true),
        Err(GitError::Exited(_, stderr)) if is_not_ancestor(&stderr) => Ok(false),
        Err(error) => Err(error),
    }
}

fn not_on_branch(branch: &str) -> GitError {
    GitError::NotFound(format!("the commit is not on the branch {branch}"))
}

fn not_found(error: GitError) -> GitError {
    match error {
        GitError::Exited(_, stderr) => GitError::NotFound(stderr),
        error => error,
    }
}

/// Stores the fetched revision by unpacking the output of `git archive`.
async fn store(
    trees: &TreeWriter,
    subdirectory: EntryPath,
    git: Git,
    revision: Revision,
    limits: UnpackLimits,
) -> Result<Digest, UriFetchError> {
    let unpack = move |sink: &mut dyn Sink| {
        let failed = |error: GitError| match error {
            GitError::Io(error) => UnpackError::Unreadable(error),
            error => UnpackError::Damaged(error.to_string()),
        };
        let arguments = ["--format=tar", revision.name()];
        let mut archiving = git.start("archive", &arguments, Stdio::piped()).map_err(failed)?;
        let stdout = archiving.child.stdout.take();
        let stdout =
            stdout.ok_or_else(|| failed(io::Error::other("git has no stdout pipe").into()))?;
        let unpacked = unpack_tar(stdout, &limits, sink);
        match (git.finish("archive", archiving), unpacked) {
            // If git failed, its error explains the truncated archive.
            (Err(error), Ok(()) | Err(UnpackError::Damaged(_))) => Err(failed(error)),
            (_, unpacked) => unpacked,
        }
    };
    trees.store(subdirectory, unpack).await
}

/// Grows the reservation along with `folder`. Returns only if the limit is exceeded or no space is
/// left.
async fn watch_disk_usage(
    folder: &Path,
    reservation: &mut Reservation,
    limit_bytes: u64,
) -> UriFetchError {
    loop {
        time::sleep(MEASURE_INTERVAL).await;
        let folder = folder.to_owned();
        let bytes = bbb_sync::spawn_blocking(move || bytes_in(&folder)).await.unwrap_or_default();
        if bytes > limit_bytes {
            return GitError::TooLarge(limit_bytes).into();
        }
        while reservation.bytes() < bytes.saturating_add(RESERVE_STEP_BYTES / 2) {
            if let Err(error) = reservation.grow(RESERVE_STEP_BYTES).await {
                return UriFetchError::Storage(error);
            }
        }
    }
}

/// How git reports ENOSPC and EDQUOT under `LC_ALL=C`. Its exit code does not tell them from other
/// failures.
const DISK_FULL: [&str; 3] = ["No space left on device", "Out of diskspace", "Disk quota exceeded"];

impl From<GitError> for UriFetchError {
    fn from(error: GitError) -> Self {
        match error {
            GitError::NotInstalled => Self::NoGit,
            GitError::NotFound(_) => Self::new(FetchStatus::NotFound, with_causes(&error)),
            GitError::TooLarge(_) => Self::new(FetchStatus::Exhausted, with_causes(&error)),
            GitError::Exited(_, ref stderr) if stderr.contains(program::TOO_SLOW) => {
                Self::new(FetchStatus::TimedOut, with_causes(&error))
            }
            GitError::Exited(_, stderr) if DISK_FULL.iter().any(|text| stderr.contains(text)) => {
                GitError::Io(io::Error::new(io::ErrorKind::StorageFull, stderr)).into()
            }
            GitError::Exited(..) => Self::new(FetchStatus::Aborted, with_causes(&error)),
            GitError::Io(error) => {
                Self::Storage(bbb_disk::scratch_error("running git", RESERVE_STEP_BYTES, error))
            }
        }
    }
}
