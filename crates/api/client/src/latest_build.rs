//! Finds the latest build of the checkout around the current folder, for `report` and `log`.
//!
//! A build names its branch only if CI, `run` or a workspace status script tells it. One that names
//! none counts if it ran in this workspace while the branch was checked out. A build that fails
//! early names little, and counts unless that little contradicts. Otherwise the build before it
//! would be shown, which may have passed.

use std::{
    fmt,
    ops::Range,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use bbb_rows::spelling;
use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;

use crate::{connection::Connection, warn, whoami, workspace::root_around};

/// A build that has just ended takes up to this long to be in every node's list. Without the wait,
/// the verdict of the build before it would be shown.
const LISTING_DELAY: Duration = Duration::from_secs(3);
/// Commands of Bazel that send build events, but build nothing.
const OTHER_COMMANDS: [&str; 7] = ["aquery", "clean", "cquery", "fetch", "info", "mod", "query"];

/// What the builds of a checkout have in common.
struct Checkout {
    /// `branch` with its name, or for a detached HEAD `commit` with its hash.
    revision: (&'static str, String),
    /// The repositories of its remotes.
    repositories: Vec<String>,
    host: String,
    user: String,
    workspace_folder: String,
    /// When HEAD was at `revision`, in Unix milliseconds.
    periods: Vec<Range<i64>>,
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
}

/// Returns the build's id, and says on stderr which build that is. The caller's own builds come
/// before those of other identities, such as another job of CI.
pub(crate) async fn find(connection: &Connection) -> anyhow::Result<String> {
    let checkout = Checkout::here().context("name a build, or run this in a Git checkout")?;
    let (kind, revision) = &checkout.revision;
    let introduction = connection.get_text(whoami::PATH).await?;
    let identity = introduction.lines().next().and_then(|it| it.strip_prefix("You are "));
    let identity = identity.and_then(|it| it.strip_suffix('.')).unwrap_or_default();
    // Bazel may have another credential than this command, so the builds of this workspace count.
    let is_own = |build: &&ListedBuild| {
        ["", identity].contains(&&*build.identity)
            || !build.names_revision() && !build.user.is_empty()
    };
    tokio::time::sleep(LISTING_DELAY).await;
    let repositories = checkout.repositories.iter().map(String::as_str).chain([""]);
    let of_revision = repositories.map(|repo| [(*kind, &**revision), ("repo", repo)]);
    let unnamed = [&*checkout.host, &checkout.user, ""].map(|word| [("q", word), ("repo", "")]);
    let mut builds = Vec::new();
    for filter in of_revision.chain(unnamed) {
        let path = format!("/i.json?{}", serde_urlencoded::to_string(filter)?);
        let list: BuildList = serde_json::from_str(&connection.get_text(&path).await?)?;
        builds.extend(list.builds.into_iter().filter(|build| checkout.has(build)));
    }
    builds.retain(|build| build.names_origin() || is_own(&build));
    builds.sort_by_key(|build| build.started_ms);
    let latest = builds.last().with_context(|| {
        format!(
            "the cluster lists no build of the {kind} {revision} of this repository; name a build, \
             or check that --bes_backend names this cluster"
        )
    })?;
    let own = builds.iter().rfind(is_own).filter(|own| own.id != latest.id);
    if let Some(own) = own {
        warn(&format!("your latest build of {revision} is {own}"));
        warn(&format!("a later one of another identity is {latest}"));
    } else {
        warn(&format!("the latest build of {revision} is {latest}"));
    }
    Ok(own.unwrap_or(latest).id.clone())
}

impl ListedBuild {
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
        let mut text = format!("{}:", self.id);
        for (word, fact) in
            [("", &self.command), ("", &self.pattern), ("by ", user), ("on ", &self.host)]
        {
            text.extend((!fact.is_empty()).then(|| format!(" {word}{fact}")));
        }
        write!(f, "{} at {time}", text.replace(char::is_control, " "))?;
        if !self.names_origin() {
            f.write_str("; it ended before it named its machine, so it may be another checkout's")?;
        }
        Ok(())
    }
}

impl Checkout {
    fn here() -> anyhow::Result<Self> {
        let head = git(&["rev-parse", "--git-path", "HEAD"])?;
        let switched = Path::new(&head).metadata()?.modified()?.duration_since(UNIX_EPOCH)?;
        let revision = match git(&["symbolic-ref", "--quiet", "HEAD"]) {
            Ok(branch) => ("branch", spelling::branch(&branch).to_owned()),
            Err(_) => ("commit", git(&["rev-parse", "HEAD"])?),
        };
        let remotes = git(&["remote", "--verbose"])?;
        let urls = remotes.lines().filter_map(|line| line.split_whitespace().nth(1));
        let mut repositories =
            Vec::from_iter(urls.map(|url| spelling::repository(url).into_owned()));
        repositories.dedup();
        let here = std::env::current_dir()?;
        let workspace = root_around(&here).and_then(Path::file_name).unwrap_or_default();
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let reflog = git(&["reflog", "--date=unix", "--format=%gd %gs"]).unwrap_or_default();
        let mut periods = earlier_periods(&reflog, &revision.1);
        periods.push(switched.as_millis().try_into()?..i64::MAX);
        Ok(Self {
            revision,
            repositories,
            host: short_name(&host).to_owned(),
            user: std::env::var("USER").unwrap_or_default(),
            workspace_folder: workspace.to_string_lossy().into_owned(),
            periods,
        })
    }

    fn has(&self, build: &ListedBuild) -> bool {
        let was_checked_out = self.periods.iter().any(|it| it.contains(&build.started_ms));
        let is_of_checkout = if build.names_revision() {
            let (kind, revision) = &self.revision;
            revision == if *kind == "branch" { &build.branch } else { &build.commit }
        } else if build.names_origin() {
            short_name(&build.host).eq_ignore_ascii_case(&self.host)
                && build.workspace_folder == self.workspace_folder
                && was_checked_out
        } else {
            ["", &self.user].contains(&&*build.user)
                && ["", &self.workspace_folder].contains(&&*build.workspace_folder)
                && build.has_events
                && (build.status != "running" || !build.user.is_empty())
                && was_checked_out
        };
        let is_same = |repository: &String| repository.eq_ignore_ascii_case(&build.repo);
        is_of_checkout
            && (build.repo.is_empty() || self.repositories.iter().any(is_same))
            && !OTHER_COMMANDS.contains(&&*build.command)
    }
}

/// The times at which HEAD was at `revision` before it left, by the lines of `git reflog`.
fn earlier_periods(reflog: &str, revision: &str) -> Vec<Range<i64>> {
    let (mut periods, mut since_ms) = (Vec::new(), None);
    for line in reflog.lines().rev() {
        let Some((time, event)) = line.split_once("} ") else { continue };
        let Ok(seconds) = time.trim_start_matches("HEAD@{").parse::<u32>() else { continue };
        let ms = i64::from(seconds) * 1000;
        let since_ms = since_ms.get_or_insert(ms);
        if let Some(names) = event.strip_prefix("checkout: moving from ") {
            periods.extend((names.split(' ').next() == Some(revision)).then_some(*since_ms..ms));
            *since_ms = ms;
        }
    }
    periods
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

    #[test]
    fn a_build_of_another_branch_repository_or_workspace_is_never_taken() {
        let checkout = Checkout {
            revision: ("branch", "fix".into()),
            repositories: vec!["https://git.example/app".into()],
            host: "desk".into(),
            user: "ann".into(),
            workspace_folder: "app".into(),
            periods: vec![10..20, 100..i64::MAX],
        };
        let local = r#""host": "desk.example", "workspace_folder": "app""#;
        let early = r#""has_events": true, "started_ms": 100"#;
        for (keys, is_taken) in [
            (r#""branch": "fix", "repo": "https://git.example/app""#, true),
            (r#""branch": "fix", "repo": "https://git.example/other""#, false),
            (r#""branch": "fix", "command": "query""#, false),
            (&format!(r#"{local}, "started_ms": 100"#), true),
            (&format!(r#"{local}, "started_ms": 99"#), false),
            (&format!(r#"{local}, "started_ms": 100, "branch": "main""#), false),
            (r#""host": "desk", "workspace_folder": "other", "started_ms": 100"#, false),
            (r#""host": "desk2", "workspace_folder": "app", "started_ms": 100"#, false),
            (&format!(r#"{local}, "started_ms": 15"#), true),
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
    fn the_reflog_tells_when_a_branch_was_checked_out() {
        let reflog = "HEAD@{9} checkout: moving from fix to main\nHEAD@{7} commit: Edit\n\
                      HEAD@{5} checkout: moving from main to fix\nHEAD@{2} clone: from x";
        assert_eq!(earlier_periods(reflog, "fix").pop(), Some(5000..9000));
        assert_eq!(earlier_periods(reflog, "main").pop(), Some(2000..5000));
    }
}
