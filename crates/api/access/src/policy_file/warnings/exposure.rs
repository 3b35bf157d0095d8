//! The lint for policy rules that are too permissive: they let people outside the organization or
//! unreviewed code write shared results, execute or administer.

use super::mistake::Mistake;
use crate::{
    policy_file::{IssuerSettings, PolicyFile, Rule, Selector, pattern::Pattern, preset::Preset},
    rights::Rights,
};

/// The OIDC issuers, besides GitHub and GitLab, at which anybody can get a token.
const OTHER_PUBLIC_ISSUERS: [&str; 2] =
    ["https://agent.buildkite.com", "https://accounts.google.com"];

/// The claims of those issuers that name an owner or a person. Anyone with an account at the issuer
/// can choose the values of the other claims.
const OWNER_CLAIMS: [&str; 24] = [
    "sub",
    "actor",
    "actor_id",
    "enterprise",
    "enterprise_id",
    "repository",
    "repository_id",
    "repository_owner",
    "repository_owner_id",
    "workflow_ref",
    "groups",
    "groups_direct",
    "namespace_id",
    "namespace_path",
    "project_id",
    "project_path",
    "user_email",
    "user_id",
    "user_login",
    "organization_id",
    "organization_slug",
    "cluster_id",
    "email",
    "hd",
];

/// What the claim `sub` of CI jobs has before the owner's name.
const SUBJECT_PREFIXES: [&str; 3] = ["repo:", "project_path:", "organization:"];

/// The claims by which a rule can tell the pull requests of a forge (GitHub or GitLab) from its
/// other jobs.
const JOB_CLAIMS: [&str; 8] = [
    "sub",
    "event_name",
    "pipeline_source",
    "ref",
    "ref_path",
    "ref_protected",
    "workflow_ref",
    "environment",
];

/// The warning for the worst way in which `rule` is too permissive, or `None` if it is not.
pub(super) fn of(file: &PolicyFile, rule: &Rule) -> Option<Mistake> {
    let writes_for_all = rule.rights.allows_any(Rights::UPLOAD) && rule.scope.is_none();
    let is_admin = rule.rights.allows_any(Rights::ADMIN);
    let (what, fix) = match &rule.selector {
        Selector::Anyone if writes_for_all => (
            "a client without any credential can upload results that everybody uses",
            "Grant only read, or give the rule a scope.",
        ),
        Selector::Anyone if rule.rights.allows_any(Rights::EXECUTE) => (
            "a client without any credential can run commands on the workers",
            "Grant only read, or give such clients a token.",
        ),
        Selector::Token(patterns) | Selector::Certificate(patterns)
            if is_admin && patterns.iter().any(Pattern::is_any) =>
        {
            ("the pattern * makes every such client an administrator", "Name the administrators.")
        }
        Selector::Issuer { repository: Some(_), .. } if is_admin => (
            "every job of the repository is an administrator, also that of a pull request",
            "Use a named token for administration.",
        ),
        Selector::Issuer { name, claims, repository: None } => {
            let issuer = file.issuers.get(name)?;
            let is_for_people = file.sign_in.as_ref().is_some_and(|it| it.issuer == *name);
            // A self-hosted forge is recognised by an issuer table with the same URL and a preset.
            let is_forge = is_public_forge(issuer)
                || !is_for_people
                    && file.issuers.values().any(|it| it.preset.is_some() && it.url == issuer.url);
            let restricts_one_of = |names: &[&str], is_narrow: fn(&Pattern) -> bool| {
                let mut among = claims.iter().filter(|(claim, _)| names.contains(&&**claim));
                among.any(|(_, patterns)| patterns.iter().all(is_narrow))
            };
            if (is_forge || OTHER_PUBLIC_ISSUERS.contains(&&*issuer.url))
                && !restricts_one_of(&OWNER_CLAIMS, names_an_owner)
                && rule.rights != Rights::NONE
            {
                (
                    "anybody with an account at this issuer can match this rule, because no claim names your repository or organization",
                    "Add a claim such as repository_id, project_id, organization_slug or hd.",
                )
            } else if is_forge
                && !is_for_people
                && writes_for_all
                && !restricts_one_of(&JOB_CLAIMS, |it| !it.text().ends_with(":*") && !it.is_any())
            {
                (
                    "every job that this rule matches uploads results that everybody uses, also that of a pull request",
                    "Use a preset, or give the rule a scope.",
                )
            } else if is_admin && claims.iter().all(|(_, it)| it.iter().any(Pattern::is_any)) {
                ("every user of this issuer is an administrator", "Name a group or the people.")
            } else {
                return None;
            }
        }
        _ => return None,
    };
    Some((what.to_owned(), fix))
}

fn is_public_forge(issuer: &IssuerSettings) -> bool {
    [Preset::Github, Preset::Gitlab].iter().any(|preset| preset.url() == issuer.url)
}

/// Whether the owner's name is complete. Anyone can register a new owner that matches `acme*`, but
/// none that matches `acme/*`.
fn names_an_owner(pattern: &Pattern) -> bool {
    let Some((start, end)) = pattern.text().split_once('*') else { return true };
    let owner = SUBJECT_PREFIXES.iter().find_map(|it| start.strip_prefix(it)).unwrap_or(start);
    owner.contains(['/', ':']) || end.contains('@')
}
