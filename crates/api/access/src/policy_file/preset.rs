//! The policy file's presets: built-in knowledge of the OIDC tokens of GitHub Actions and GitLab
//! CI. From a token's claims, they decide whether a job builds a trusted branch and may write to
//! the shared cache, and otherwise choose the scope that confines its results.
//!
//! A claim that names the branch is not enough. GitHub's events `pull_request_target`,
//! `issue_comment` and `workflow_run` name the default branch while they may build anybody's code,
//! and a name of a repository can be taken over. So a job is trusted only if its event and its
//! branch are trusted, which this module checks, and if it has the repository id that the rule
//! requires.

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
/// The events of pull requests and merge queues. They are not trusted, but their ref identifies the
/// code that they build, so all jobs of one ref can use one scope.
const REVIEW_EVENTS: [&str; 3] = ["pull_request", "merge_group", "merge_request_event"];
/// The event of GitLab's child pipelines. Their token has the parent's ref, but hides the parent's
/// event, which may be an untrusted one. So a child pipeline is confined to a scope unless the rule
/// sets `trust_child_pipelines`.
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

/// The settings of a policy rule that say which CI jobs of its repository are trusted.
pub(super) struct Repository {
    pub(super) preset: Preset,
    pub(super) trusted_branches: Vec<Pattern>,
    /// Whether a child pipeline counts as a push to its ref.
    pub(super) trusts_child_pipelines: bool,
}

/// A job that is confined to a scope.
pub(super) struct UntrustedJob {
    pub(super) scope: String,
    /// Whether a rule with `share = true` may store this job's hermetic results for all clients.
    /// False for events that can run the code of people without write access.
    pub(super) may_share_hermetic_results: bool,
    /// For `whoami`: why the job is confined although `trusted_branches` lists its branch. `None`
    /// for any other ref.
    pub(super) reason: Option<String>,
}

impl Repository {
    /// Chooses the scope of the job with these claims. Returns `None` for a trusted job, which
    /// needs no scope. The error names a claim that the token lacks.
    pub(super) fn untrusted_job(&self, claims: &Claims) -> Result<Option<UntrustedJob>, String> {
        let claim = |name| single_claim(claims, name);
        let (event, git_ref, run_id_claim) = match self.preset {
            Preset::Github => (claim("event_name")?, claim("ref")?, "run_id"),
            Preset::Gitlab => {
                let folder = if claim("ref_type")? == "branch" { "heads" } else { "tags" };
                let git_ref = format!("refs/{folder}/{}", claim("ref")?);
                (claim("pipeline_source")?, git_ref, "pipeline_id")
            }
        };
        let is_child_pipeline = self.preset == Preset::Gitlab && event == CHILD_PIPELINE;
        let is_trusted_event =
            TRUSTED_EVENTS.contains(&&*event) || is_child_pipeline && self.trusts_child_pipelines;
        let listed_branch = git_ref.strip_prefix("refs/heads/");
        let listed_branch =
            listed_branch.filter(|name| self.trusted_branches.iter().any(|it| it.matches(name)));
        let reason = match listed_branch {
            None => None,
            Some(_) if is_child_pipeline && !is_trusted_event => {
                Some("the rule lacks trust_child_pipelines".to_owned())
            }
            Some(_) if !is_trusted_event => Some(format!("the event {event} is not trusted")),
            Some(listed_branch) if self.is_protected_or_exempt(listed_branch, claims) => {
                return Ok(None);
            }
            Some(listed_branch) => Some(format!("the branch {listed_branch} is not protected")),
        };
        // Events such as `issue_comment` may build different people's code under one ref, so each
        // of their workflow runs or pipelines gets a scope of its own.
        let ref_identifies_code = is_trusted_event || REVIEW_EVENTS.contains(&&*event);
        let ref_or_run_id = if ref_identifies_code { git_ref } else { claim(run_id_claim)? };
        let scope = format!("{}/{event}/{ref_or_run_id}", claim(self.preset.id_claim())?);
        Ok(Some(UntrustedJob {
            scope,
            may_share_hermetic_results: ref_identifies_code || is_child_pipeline,
            reason,
        }))
    }

    /// A trusted branch must have branch protection, because anyone who may push could create a
    /// branch that matches a `*`. Not every GitHub plan offers protection, so at GitHub a branch
    /// that the rule names without a `*` is exempt.
    fn is_protected_or_exempt(&self, listed_branch: &str, claims: &Claims) -> bool {
        single_claim(claims, "ref_protected").is_ok_and(|value| value == "true")
            || self.preset == Preset::Github
                && self.trusted_branches.iter().any(|it| it.text() == listed_branch)
    }
}
