//! The presets for OIDC tokens from GitHub Actions and GitLab CI. They decide whether a job builds
//! a trusted branch and may write to the shared cache, and otherwise choose the scope that confines
//! its results.
//!
//! A claim that names the branch is not enough. GitHub's events `pull_request_target`,
//! `issue_comment` and `workflow_run` name the default branch while they may build anybody's code,
//! and a name of a repository can be taken over. So a trusted job needs the event, the branch and
//! the repository's id.
//!
//! Anyone who may push can create a branch that matches a `*`, so such a branch must be protected.
//! The token of a child pipeline at GitLab has the ref of its parent, but does not say which event
//! started the parent.

use bbb_oidc::Claims;
use serde::Deserialize;

use super::pattern::{Pattern, single_claim};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Preset {
    Github,
    Gitlab,
}

/// The events that build the commit at the head of a branch, and take no input from the person who
/// starts them.
const TRUSTED_EVENTS: [&str; 2] = ["push", "schedule"];
/// The further events whose ref names the code that they build.
const REVIEW_EVENTS: [&str; 3] = ["pull_request", "merge_group", "merge_request_event"];
/// The event of GitLab's child pipelines.
const CHILD_PIPELINE: &str = "parent_pipeline";

impl Preset {
    pub(super) const fn url(self) -> &'static str {
        match self {
            Self::Github => "https://token.actions.githubusercontent.com",
            Self::Gitlab => "https://gitlab.com",
        }
    }

    /// The default template for the name of a job's identity.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Github => "{repository}@{actor}",
            Self::Gitlab => "{project_path}@{user_login}",
        }
    }

    /// The claim with the repository's id.
    pub(super) const fn id_claim(self) -> &'static str {
        match self {
            Self::Github => "repository_id",
            Self::Gitlab => "project_id",
        }
    }
}

/// The part of a rule that is about a repository.
pub(super) struct Repository {
    pub(super) preset: Preset,
    pub(super) trusted_branches: Vec<Pattern>,
    /// Whether a child pipeline counts as a push to its ref.
    pub(super) trusts_child_pipelines: bool,
}

/// A job that is confined to a scope.
pub(super) struct UntrustedJob {
    pub(super) scope: String,
    /// Whether only people with write access can have caused it to run their code.
    pub(super) may_share: bool,
    /// Why it is confined, if its branch is among the trusted ones.
    pub(super) reason: Option<String>,
}

impl Repository {
    /// `None` for a job that builds a trusted branch. The error names a claim that the token lacks.
    pub(super) fn untrusted_job(&self, claims: &Claims) -> Result<Option<UntrustedJob>, String> {
        let claim = |name| single_claim(claims, name);
        let (event, reference, run_id_claim) = match self.preset {
            Preset::Github => (claim("event_name")?, claim("ref")?, "run_id"),
            Preset::Gitlab => {
                let folder = if claim("ref_type")? == "branch" { "heads" } else { "tags" };
                let reference = format!("refs/{folder}/{}", claim("ref")?);
                (claim("pipeline_source")?, reference, "pipeline_id")
            }
        };
        let is_child = self.preset == Preset::Gitlab && event == CHILD_PIPELINE;
        let is_trusted_event =
            TRUSTED_EVENTS.contains(&&*event) || is_child && self.trusts_child_pipelines;
        let branch = reference.strip_prefix("refs/heads/");
        let branch = branch.filter(|name| self.trusted_branches.iter().any(|it| it.matches(name)));
        let reason = match branch {
            None => None,
            Some(_) if is_child && !is_trusted_event => {
                Some("the rule lacks trust_child_pipelines".to_owned())
            }
            Some(_) if !is_trusted_event => Some(format!("the event {event} is not trusted")),
            Some(branch) if self.is_safe(branch, claims) => return Ok(None),
            Some(branch) => Some(format!("the branch {branch} is not protected")),
        };
        // Jobs of other events may build different people's code under one ref, so each run has its
        // own scope.
        let ref_identifies_code = is_trusted_event || REVIEW_EVENTS.contains(&&*event);
        let last = if ref_identifies_code { reference } else { claim(run_id_claim)? };
        let scope = format!("{}/{event}/{last}", claim(self.preset.id_claim())?);
        Ok(Some(UntrustedJob { scope, may_share: ref_identifies_code || is_child, reason }))
    }

    /// Whether a branch that matches `trusted_branches` counts. Not every plan of GitHub can
    /// protect branches, so there a branch that the rule names in full needs no protection.
    fn is_safe(&self, branch: &str, claims: &Claims) -> bool {
        single_claim(claims, "ref_protected").is_ok_and(|value| value == "true")
            || self.preset == Preset::Github
                && self.trusted_branches.iter().any(|it| it.text() == branch)
    }
}
