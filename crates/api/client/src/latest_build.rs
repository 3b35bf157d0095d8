//! Finds the latest build of the checkout around the current folder, for `report` and `log`.
//!
//! A build names its branch only if CI, `run` or a workspace status script tells it. One that names
//! none counts if this machine has run it in this workspace since the last change of branch.

use std::{
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use bbb_rows::spelling;
use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;

use crate::{connection::Connection, warn, workspace::root_around};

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
    workspace_folder: String,
    /// When HEAD was last pointed at another branch or commit.
    switched_ms: i64,
}

#[derive(Deserialize)]
struct BuildList {
    builds: Vec<ListedBuild>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedBuild {
    id: String,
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

/// Returns the build's id, and says on stderr which build that is.
pub(crate) async fn find(connection: &Connection) -> anyhow::Result<String> {
    let checkout = Checkout::here().context("name a build, or run this in a Git checkout")?;
    let (kind, revision) = &checkout.revision;
    tokio::time::sleep(LISTING_DELAY).await;
    let repositories = checkout.repositories.iter().map(String::as_str).chain([""]);
    let of_revision = repositories.map(|repo| [(*kind, &**revision), ("repo", repo)]);
    let mut builds = Vec::new();
    for filter in of_revision.chain([[("q", &*checkout.host), ("repo", "")]]) {
        let path = format!("/i.json?{}", serde_urlencoded::to_string(filter)?);
        let list: BuildList = serde_json::from_str(&connection.get_text(&path).await?)?;
        builds.extend(list.builds.into_iter().filter(|build| checkout.has(build)));
    }
    let latest = builds.into_iter().max_by_key(|build| build.started_ms).with_context(|| {
        format!(
            "the cluster lists no build of the {kind} {revision} of this repository; name a build, \
             or check that --bes_backend names this cluster"
        )
    })?;
    let ListedBuild { id, command, pattern, user, identity, host, started_ms, .. } = latest;
    let user = if identity.is_empty() { user } else { identity };
    let time = DateTime::from_timestamp_millis(started_ms).unwrap_or_default();
    let time = time.to_rfc3339_opts(SecondsFormat::Secs, true);
    let line = format!(
        "the latest build of {revision} is {id}: {command} {pattern}, by {user} on {host} at {time}"
    );
    warn(&line.replace(char::is_control, " "));
    Ok(id)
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
        Ok(Self {
            revision,
            repositories,
            host: short_name(&host).to_owned(),
            workspace_folder: workspace.to_string_lossy().into_owned(),
            switched_ms: switched.as_millis().try_into()?,
        })
    }

    fn has(&self, build: &ListedBuild) -> bool {
        let is_own = if build.branch.is_empty() && build.commit.is_empty() {
            short_name(&build.host).eq_ignore_ascii_case(&self.host)
                && build.workspace_folder == self.workspace_folder
                && build.started_ms >= self.switched_ms
        } else {
            let (kind, revision) = &self.revision;
            revision == if *kind == "branch" { &build.branch } else { &build.commit }
        };
        let is_same = |repository: &String| repository.eq_ignore_ascii_case(&build.repo);
        is_own
            && (build.repo.is_empty() || self.repositories.iter().any(is_same))
            && !OTHER_COMMANDS.contains(&&*build.command)
    }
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
            workspace_folder: "app".into(),
            switched_ms: 100,
        };
        let local = r#""host": "desk.example", "workspace_folder": "app""#;
        for (keys, is_taken) in [
            (r#""branch": "fix", "repo": "https://git.example/app""#, true),
            (r#""branch": "fix", "repo": "https://git.example/other""#, false),
            (r#""branch": "fix", "command": "query""#, false),
            (&format!(r#"{local}, "started_ms": 100"#), true),
            (&format!(r#"{local}, "started_ms": 99"#), false),
            (&format!(r#"{local}, "started_ms": 100, "branch": "main""#), false),
            (r#""host": "desk", "workspace_folder": "other", "started_ms": 100"#, false),
            (r#""host": "desk2", "workspace_folder": "app", "started_ms": 100"#, false),
        ] {
            let build = serde_json::from_str(&format!("{{{keys}}}")).unwrap();
            assert_eq!(checkout.has(&build), is_taken, "{keys}");
        }
    }
}
