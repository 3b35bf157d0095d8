//! Finds the latest build of the checkout around the current folder, for `report` and `log`.
//!
//! If this job has made calls of `run`, that is its latest call, unless Bazel has run in this
//! workspace since. A call stands for the builds that its command has started.
//!
//! Otherwise it is the latest build of the branch. A build names its branch only if CI, `run` or a
//! workspace status script tells it. One that names none counts if it ran in this workspace while
//! the branch was checked out. A build that fails early names little, and counts unless that little
//! contradicts. Otherwise the build before it would be shown, which may have passed.
//!
//! Only the builds of the commit at `HEAD` count, apart from the own calls of a CI job, which may
//! have committed their result.

use std::{
    collections::HashSet,
    fmt,
    ops::Range,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use bbb_rows::{CALL_TOOL, spelling};
use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;

use crate::{
    connection::Connection,
    run::{
        job::Job,
        record::{LocalCall, job_name},
    },
    warn, whoami,
    workspace::root_around,
};

/// A build that has just ended takes up to this long to be in every node's list. Without the wait,
/// the verdict of the build before it would be shown.
const LISTING_DELAY: Duration = Duration::from_secs(3);
/// Commands of Bazel that send build events, but build nothing.
const OTHER_COMMANDS: [&str; 7] = ["aquery", "clean", "cquery", "fetch", "info", "mod", "query"];
/// What Bazel calls a machine whose own name does not resolve.
const UNKNOWN_HOST: &str = "unknown";
/// Git abbreviates no hash to fewer digits.
const MIN_HASH_DIGITS: usize = 4;

/// What the builds of a checkout have in common.
struct Checkout {
    /// `branch` with its name, or for a detached HEAD `commit` with its hash.
    revision: (&'static str, String),
    /// That of `HEAD`; empty before the first commit.
    commit: String,
    /// The commit that a job of GitHub names in its builds, whichever one it has checked out.
    github_commit: String,
    /// The repositories of its remotes.
    repositories: Vec<String>,
    host: String,
    user: String,
    workspace_folder: String,
    /// When HEAD was at `revision`, in Unix milliseconds.
    periods: Vec<Range<i64>>,
    /// When HEAD was at `commit`.
    commit_periods: Vec<Range<i64>>,
    /// The group of this job's calls.
    job: String,
    is_ci: bool,
    /// The latest of them from this checkout.
    call: Option<LocalCall>,
}

#[derive(Deserialize)]
struct BuildList {
    builds: Vec<ListedBuild>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedBuild {
    id: String,
    status: String,
    has_events: bool,
    tool: String,
    build_id: String,
    group: String,
    command: String,
    pattern: String,
    user: String,
    identity: String,
    host: String,
    workspace_folder: String,
    repo: String,
    branch: String,
    commit: String,
    started_ms: i64,
    duration_ms: i64,
}

/// The build that `report` and `log` show.
#[derive(Default)]
pub(crate) struct FoundBuild {
    pub(crate) id: String,
    /// What this machine knows of it, if it is the latest call of this checkout.
    pub(crate) call: Option<LocalCall>,
    /// Whether it is a call of another job or identity, because the caller has none in this job.
    pub(crate) is_of_other_job: bool,
}

/// Finds the build, and says on stderr which one that is. The job's own calls come before the other
/// builds of the branch, and the caller's own builds before those of other identities.
pub(crate) async fn find(connection: &Connection) -> anyhow::Result<FoundBuild> {
    let checkout = Checkout::here().context("name a build, or run this in a Git checkout")?;
    let introduction = connection.get_text(whoami::PATH).await?;
    let identity = introduction.lines().next().and_then(|it| it.strip_prefix("You are "));
    let identity = identity.and_then(|it| it.strip_suffix('.')).unwrap_or_default();
    tokio::time::sleep(LISTING_DELAY).await;
    let builds = checkout.candidates(checkout.list(connection).await?, identity);
    let (kind, revision) = &checkout.revision;
    let latest = builds.last().with_context(|| {
        format!(
            "the cluster lists no build of the {kind} {revision} of this repository as it is checked \
             out here; if Bazel has failed before it sent events, its own output says why. Otherwise \
             name a build, or check that --bes_backend names this cluster"
        )
    })?;
    let own = builds.iter().rfind(|it| it.is_of(identity)).filter(|own| own.id != latest.id);
    let shown = own.unwrap_or(latest);
    let is_own_call = checkout.is_own_call(shown, identity);
    let of = if is_own_call { "this job" } else { revision };
    if let Some(own) = own {
        warn(&format!("your latest build of {of} is {own}"));
        warn(&format!("a later one of another identity is {latest}"));
    } else {
        warn(&format!("the latest build of {of} is {latest}"));
    }
    Ok(FoundBuild {
        id: shown.id.clone(),
        call: checkout.local_record(shown).cloned(),
        is_of_other_job: shown.is_call() && !is_own_call,
    })
}

impl ListedBuild {
    fn is_call(&self) -> bool {
        self.tool == CALL_TOOL
    }

    /// Bazel may have another credential than this command, so the builds of this workspace count.
    fn is_of(&self, identity: &str) -> bool {
        ["", identity].contains(&&*self.identity)
            || !self.names_revision() && !self.user.is_empty() && self.host != UNKNOWN_HOST
    }

    fn names_revision(&self) -> bool {
        !self.branch.is_empty() || !self.commit.is_empty()
    }

    fn names_origin(&self) -> bool {
        self.names_revision() || !self.host.is_empty()
    }
}

impl fmt::Display for ListedBuild {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::from_timestamp_millis(self.started_ms).unwrap_or_default();
        let time = time.to_rfc3339_opts(SecondsFormat::Secs, true);
        let user = if self.identity.is_empty() { &self.user } else { &self.identity };
        let mut text = format!("{}:{}", self.id, if self.is_call() { " run --" } else { "" });
        for (word, fact) in
            [("", &self.command), ("", &self.pattern), ("by ", user), ("on ", &self.host)]
        {
            text.extend((!fact.is_empty()).then(|| format!(" {word}{fact}")));
        }
        write!(f, "{} at {time}", text.replace(char::is_control, " "))?;
        if self.host == UNKNOWN_HOST && !self.names_revision() {
            f.write_str("; its machine has no name, so it may be another checkout's")?;
        } else if !self.names_origin() && !self.is_call() {
            f.write_str("; it ended before it named its machine, so it may be another checkout's")?;
        }
        Ok(())
    }
}

impl Checkout {
    fn here() -> anyhow::Result<Self> {
        let switched_ms = modified_ms("HEAD")?;
        let commit = git(&["rev-parse", "--verify", "HEAD"]).unwrap_or_default();
        let revision = match git(&["symbolic-ref", "--quiet", "HEAD"]) {
            Ok(branch) => ("branch", spelling::branch(&branch).to_owned()),
            Err(_) => ("commit", commit.clone()),
        };
        let remotes = git(&["remote", "--verbose"])?;
        // A build may name an address as it is written, or as git's `insteadOf` rewrites it.
        let written = git(&["config", "--get-regexp", r"^remote\..*\.url$"]).unwrap_or_default();
        let lines = remotes.lines().chain(written.lines());
        let urls = lines.filter_map(|line| line.split_whitespace().nth(1));
        let mut repositories =
            Vec::from_iter(urls.map(|url| spelling::repository(url).into_owned()));
        repositories.sort();
        repositories.dedup();
        let here = std::env::current_dir()?;
        let workspace = root_around(&here).and_then(Path::file_name).unwrap_or_default();
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let reflog = git(&["reflog", "--date=unix", "--format=%gd %H %gs"]).unwrap_or_default();
        let mut moves = moves_of_head(&reflog);
        // The reflog has whole seconds, and a short build may start in the second of a commit.
        if let Some(last) = moves.last_mut()
            && let Ok(exact_ms) = modified_ms("logs/HEAD")
            && exact_ms / 1000 == last.time_ms / 1000
        {
            last.time_ms = exact_ms;
        }
        let mut periods = earlier_periods(&moves, &revision.1);
        periods.push(switched_ms..i64::MAX);
        let git_folder = git(&["rev-parse", "--absolute-git-dir"])?;
        let job = Job::here(git_folder.as_ref());
        let call = LocalCall::latest(git_folder.as_ref(), &job);
        Ok(Self {
            job: job_name(&job),
            is_ci: job.is_ci,
            call: call.filter(|call| job.is_ci || call.commit == commit),
            revision,
            commit_periods: periods_at_commit(&moves, &commit),
            commit,
            github_commit: std::env::var("GITHUB_SHA").unwrap_or_default(),
            repositories,
            host: short_name(&host).to_owned(),
            user: std::env::var("USER").unwrap_or_default(),
            workspace_folder: workspace.to_string_lossy().into_owned(),
            periods,
        })
    }

    /// The latest builds that may be this checkout's, each once and the earliest first.
    async fn list(&self, connection: &Connection) -> anyhow::Result<Vec<ListedBuild>> {
        let (kind, revision) = &self.revision;
        let repositories = self.repositories.iter().map(String::as_str).chain([""]);
        let of_revision = repositories.map(|repo| [(*kind, &**revision), ("repo", repo)]);
        let unnamed =
            [&*self.host, UNKNOWN_HOST, &self.user, ""].map(|it| [("q", it), ("repo", "")]);
        let of_job = [("group", &*self.job), ("tool", CALL_TOOL)];
        let mut builds = Vec::new();
        for filter in Vec::from_iter(of_revision.chain(unnamed).chain([of_job])) {
            let path = format!("/i.json?{}", serde_urlencoded::to_string(filter)?);
            let list: BuildList = serde_json::from_str(&connection.get_text(&path).await?)?;
            builds.extend(list.builds);
        }
        builds.sort_by(|a, b| (a.started_ms, &a.id).cmp(&(b.started_ms, &b.id)));
        builds.dedup_by(|a, b| a.id == b.id);
        Ok(builds)
    }

    /// Those of the `listed` builds among which the latest is chosen, the earliest first.
    fn candidates(&self, listed: Vec<ListedBuild>, identity: &str) -> Vec<ListedBuild> {
        let local = self.call.as_ref();
        let ids = listed.iter().filter(|build| build.is_call()).map(|call| &call.id);
        let ids: HashSet<_> = ids.chain(local.map(|call| &call.id)).cloned().collect();
        let listed = listed.into_iter().filter(|it| it.is_call() || !ids.contains(&it.build_id));
        let (mut calls, mut others): (Vec<_>, Vec<_>) =
            listed.partition(|build| self.is_own_call(build, identity));
        calls.retain(|call| self.is_ci || self.is_commit_of(call));
        others.retain(|build| self.has(build) && (build.names_origin() || build.is_of(identity)));
        if let Some(call) =
            local.filter(|_| !calls.iter().any(|it| self.local_record(it).is_some()))
        {
            calls.push(ListedBuild {
                id: call.id.clone(),
                tool: CALL_TOOL.to_owned(),
                command: call.program.clone(),
                started_ms: call.latest_ms,
                ..ListedBuild::default()
            });
        }
        let Some(last) = calls.last() else { return others };
        // Bazel dates its builds by this machine's clock, and the cluster dates calls by its own.
        let end_ms = match self.local_record(last) {
            Some(call) => call.latest_ms,
            None => last.started_ms.saturating_add(last.duration_ms),
        };
        let is_here = |build: &ListedBuild| !build.names_origin() || self.is_workspace_of(build);
        others.retain(|build| !build.is_call() && build.started_ms >= end_ms && is_here(build));
        calls.extend(others);
        calls
    }

    /// What this machine knows of `build`, if that is the latest call of this checkout.
    fn local_record(&self, build: &ListedBuild) -> Option<&LocalCall> {
        self.call.as_ref().filter(|call| call.id == build.id)
    }

    fn is_own_call(&self, build: &ListedBuild, identity: &str) -> bool {
        let is_local = self.local_record(build).is_some();
        // Anybody can name a job.
        build.is_call() && (is_local || build.group == self.job && build.is_of(identity))
    }

    fn is_workspace_of(&self, build: &ListedBuild) -> bool {
        let is_this_host = if build.host == UNKNOWN_HOST {
            self.user.is_empty() || self.user == build.user
        } else {
            short_name(&build.host).eq_ignore_ascii_case(&self.host)
        };
        is_this_host && build.workspace_folder == self.workspace_folder
    }

    /// A build that names no commit counts if it has started while this one was checked out.
    fn is_commit_of(&self, build: &ListedBuild) -> bool {
        // A workspace status script may shorten the hash, and add a suffix such as `-dirty`.
        let hash =
            build.commit.split(|it: char| !it.is_ascii_hexdigit()).next().unwrap_or_default();
        if hash.len() >= MIN_HASH_DIGITS {
            if self.commit.starts_with(hash) {
                return true;
            }
            if hash != self.github_commit {
                return false;
            }
        }
        self.commit_periods.iter().any(|period| period.contains(&build.started_ms))
    }

    fn has(&self, build: &ListedBuild) -> bool {
        let was_checked_out = self.periods.iter().any(|it| it.contains(&build.started_ms));
        let is_of_checkout = if build.names_revision() {
            let (kind, revision) = &self.revision;
            revision == if *kind == "branch" { &build.branch } else { &build.commit }
        } else if build.names_origin() {
            self.is_workspace_of(build) && was_checked_out
        } else {
            ["", &self.user].contains(&&*build.user)
                && ["", &self.workspace_folder].contains(&&*build.workspace_folder)
                && build.has_events
                && (build.status != "running" || !build.user.is_empty())
                && was_checked_out
        };
        let is_same = |repository: &String| repository.eq_ignore_ascii_case(&build.repo);
        is_of_checkout
            && self.is_commit_of(build)
            && (build.repo.is_empty() || self.repositories.iter().any(is_same))
            && (build.is_call() || !OTHER_COMMANDS.contains(&&*build.command))
    }
}

/// A line of `git reflog`.
struct Move<'a> {
    time_ms: i64,
    /// Where HEAD was afterwards.
    commit: &'a str,
    event: &'a str,
}

/// The earliest comes first.
fn moves_of_head(reflog: &str) -> Vec<Move<'_>> {
    let moves = reflog.lines().rev().filter_map(|line| {
        let (time, rest) = line.split_once("} ")?;
        let seconds: u32 = time.trim_start_matches("HEAD@{").parse().ok()?;
        let (commit, event) = rest.split_once(' ').unwrap_or((rest, ""));
        Some(Move { time_ms: i64::from(seconds) * 1000, commit, event })
    });
    moves.collect()
}

/// The times at which HEAD was at `revision` before it left.
fn earlier_periods(moves: &[Move<'_>], revision: &str) -> Vec<Range<i64>> {
    let mut periods = Vec::new();
    let mut since_ms = moves.first().map_or(0, |first| first.time_ms);
    for Move { time_ms, event, .. } in moves {
        if let Some(names) = event.strip_prefix("checkout: moving from ") {
            if names.split(' ').next() == Some(revision) {
                periods.push(since_ms..*time_ms);
            }
            since_ms = *time_ms;
        }
    }
    periods
}

/// The times at which HEAD was at `commit`. Without a reflog, that is all the time.
fn periods_at_commit(moves: &[Move<'_>], commit: &str) -> Vec<Range<i64>> {
    let earlier = moves.array_windows().filter(|[arrival, _]| arrival.commit == commit);
    let earlier = earlier.map(|[arrival, departure]| arrival.time_ms..departure.time_ms);
    let current = moves.last().map_or(0, |last| last.time_ms)..i64::MAX;
    earlier.chain([current]).collect()
}

/// When this file of the git folder was written, in Unix milliseconds.
fn modified_ms(name: &str) -> anyhow::Result<i64> {
    let path = git(&["rev-parse", "--git-path", name])?;
    let time = Path::new(&path).metadata()?.modified()?.duration_since(UNIX_EPOCH)?;
    Ok(time.as_millis().try_into()?)
}

fn short_name(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

fn git(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("git").args(arguments).output().context("cannot start git")?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkout() -> Checkout {
        Checkout {
            job: "job-1".into(),
            is_ci: false,
            call: None,
            commit: "abcdef0123".into(),
            github_commit: "9999999999".into(),
            commit_periods: vec![0..500, 600..i64::MAX],
            revision: ("branch", "fix".into()),
            repositories: vec!["https://git.example/app".into()],
            host: "desk".into(),
            user: "ann".into(),
            workspace_folder: "app".into(),
            periods: vec![10..20, 100..i64::MAX],
        }
    }

    #[test]
    fn the_latest_call_of_the_job_counts_until_bazel_runs_in_this_workspace() {
        let call = |id, job, ms| {
            format!(
                r#""id": "{id}", "tool": "run", "group": "{job}", "branch": "fix", "started_ms": {ms}"#
            )
        };
        let bazel = |keys| format!(r#""id": "bazel", "branch": "fix", {keys}"#);
        let here = r#""host": "desk", "workspace_folder": "app""#;
        for (local, later, expected) in [
            (None, call("other", "job-2", 300), "first"),
            (None, call("second", "job-1", 300), "second"),
            (None, call("forged", "job-1", 300) + r#", "identity": "bob""#, "first"),
            (None, bazel(r#""host": "elsewhere", "started_ms": 300"#.to_owned()), "first"),
            (None, bazel(format!(r#"{here}, "started_ms": 300"#)), "bazel"),
            (None, bazel(format!(r#"{here}, "started_ms": 300, "build_id": "first""#)), "first"),
            // The node's clock is ahead.
            (Some("unlisted"), call("second", "job-1", 900), "unlisted"),
            (Some("first"), call("second", "job-1", 300), "second"),
            (Some("unlisted"), bazel(format!(r#"{here}, "started_ms": 249"#)), "unlisted"),
            (Some("unlisted"), bazel(format!(r#"{here}, "started_ms": 251"#)), "bazel"),
        ] {
            let mut checkout = checkout();
            let json = |id| format!(r#"{{"id": "{id}", "latest_ms": 250}}"#);
            checkout.call = local.map(|id| serde_json::from_str(&json(id)).unwrap());
            let listed = format!("[{{{}}}, {{{later}}}]", call("first", "job-1", 200));
            let found = checkout.candidates(serde_json::from_str(&listed).unwrap(), "ann");
            assert_eq!(found.last().unwrap().id, expected, "{local:?} {later}");
        }
    }

    #[test]
    fn a_build_of_another_branch_repository_or_workspace_is_never_taken() {
        let checkout = checkout();
        let unknown = r#""host": "unknown", "workspace_folder": "app", "started_ms": 100"#;
        let local = r#""host": "desk.example", "workspace_folder": "app""#;
        let early = r#""has_events": true, "started_ms": 100"#;
        for (keys, is_taken) in [
            (r#""branch": "fix", "repo": "https://git.example/app""#, true),
            (r#""branch": "fix", "repo": "https://git.example/other""#, false),
            (r#""branch": "fix", "command": "query""#, false),
            (r#""branch": "fix", "commit": "abcdef0-dirty", "started_ms": 550"#, true),
            (r#""branch": "fix", "commit": "0123456789""#, false),
            (r#""branch": "fix", "commit": "9999999999""#, true),
            (r#""branch": "fix", "commit": "9999999999", "started_ms": 550"#, false),
            (&format!(r#"{local}, "started_ms": 550"#), false),
            (&format!(r#"{local}, "started_ms": 100"#), true),
            (&format!(r#"{local}, "started_ms": 99"#), false),
            (&format!(r#"{local}, "started_ms": 100, "branch": "main""#), false),
            (r#""host": "desk", "workspace_folder": "other", "started_ms": 100"#, false),
            (r#""host": "desk2", "workspace_folder": "app", "started_ms": 100"#, false),
            (&format!(r#"{local}, "started_ms": 15"#), true),
            (&format!(r#"{unknown}, "user": "ann""#), true),
            (&format!(r#"{unknown}, "user": "bob""#), false),
            (early, true),
            (&format!(r#"{early}, "user": "ann", "workspace_folder": "app""#), true),
            (&format!(r#"{early}, "user": "bob""#), false),
            (&format!(r#"{early}, "workspace_folder": "other""#), false),
            (&format!(r#"{early}, "status": "running""#), false),
            (&format!(r#"{early}, "status": "running", "user": "ann""#), true),
        ] {
            let build = serde_json::from_str(&format!("{{{keys}}}")).unwrap();
            assert_eq!(checkout.has(&build), is_taken, "{keys}");
        }
    }

    #[test]
    fn the_reflog_tells_when_a_branch_or_a_commit_was_checked_out() {
        let reflog = "HEAD@{9} a checkout: moving from fix to main\nHEAD@{7} b commit: Edit\n\
                      HEAD@{5} a checkout: moving from main to fix\nHEAD@{2} a clone: from x";
        let moves = moves_of_head(reflog);
        assert_eq!(earlier_periods(&moves, "fix").pop(), Some(5000..9000));
        assert_eq!(earlier_periods(&moves, "main").pop(), Some(2000..5000));
        assert_eq!(periods_at_commit(&moves, "a"), [2000..5000, 5000..7000, 9000..i64::MAX]);
    }
}
