//! [`PolicyFile`]: the rules that turn a verified credential into an [`Identity`]. They come from
//! `--policy` and from the flags. `docs/reference/policy.md` describes the file for operators.
//!
//! This module is pure: it verifies no credential and reads no clock.

pub(crate) mod built_in;
pub(crate) mod change;
mod claims;
mod fingerprint;
pub(crate) mod parse;
mod pattern;
mod preset;
#[cfg(test)]
mod tests;
pub(crate) mod warnings;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bbb_oidc::Claims;

use self::{
    built_in::{Conditions, Proof},
    pattern::{Pattern, Template},
    preset::{Preset, Repository},
};
use crate::{
    Error,
    caller::Interface,
    entries::TokenHash,
    identity::{ANONYMOUS, Allowance, Grant, Identity, Scope},
    rights::Rights,
    rules::PolicySource,
    work_rule::WorkRule,
};

/// The longest name of an identity or a scope. Both are stored in every result.
const MAX_NAME_BYTES: usize = 512;

/// A valid policy.
pub struct PolicyFile {
    pub(crate) source: PolicySource,
    /// The OIDC issuers, by the name that rules and identities use.
    pub(crate) issuers: BTreeMap<String, IssuerSettings>,
    pub(crate) sign_in: Option<SignInSettings>,
    /// The tokens that the file itself defines, with their names.
    pub(crate) tokens: HashMap<TokenHash, String>,
    pub(crate) revoked_certificates: HashSet<[u8; 32]>,
    /// Equal for files with the same content. 0 without a file.
    pub(crate) fingerprint: u64,
    /// The names of `tokens`, each with its line.
    token_lines: Vec<(String, usize)>,
    scope_lifetime: Duration,
    /// The rules that stand for the flags, which come before `rules`.
    flag_rules: Vec<Rule>,
    rules: Vec<Rule>,
}

pub(crate) struct IssuerSettings {
    pub(crate) url: String,
    pub(crate) audience: String,
    /// Builds the identity's name from a token's claims, as in `{repository}@{actor}`.
    name: Template,
    /// Set for GitHub Actions or GitLab CI, whose jobs get their scope by built-in logic.
    preset: Option<Preset>,
    line: usize,
}

pub(crate) struct SignInSettings {
    /// A key of [`PolicyFile::issuers`].
    pub(crate) issuer: String,
    pub(crate) client_secret: Option<String>,
    /// Separated by spaces.
    pub(crate) scopes: String,
    pub(crate) parameters: BTreeMap<String, String>,
    pub(crate) lifetime: Duration,
}

/// One `[[rule]]` table: the credentials that it selects, and what it grants them.
struct Rule {
    /// 0 for a rule that stands for a flag.
    line: usize,
    selector: Selector,
    instances: Arc<[String]>,
    rights: Rights,
    /// Builds the scope's name. With `None`, callers have no scope unless a preset chooses one.
    scope: Option<Template>,
    allowance: Allowance,
    /// Whether the scope's hermetic results are stored for all clients.
    shares: bool,
    is_external_only: bool,
    pool: Option<Arc<str>>,
    /// Set if the rule is for external workers.
    work: Option<Arc<WorkRule>>,
}

/// The credentials that a rule is for.
enum Selector {
    Anyone,
    BuiltIn(Conditions),
    Token(Vec<Pattern>),
    Certificate(Vec<Pattern>),
    /// Each claim must match one of its patterns. `repository` is set if the issuer has a preset.
    Issuer {
        name: String,
        claims: Vec<(String, Vec<Pattern>)>,
        repository: Option<Repository>,
    },
}

/// A credential that has been verified.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Tokenless(&'a Tokenless),
    /// The name of a token of the cluster.
    Token(&'a str),
    /// A key of [`PolicyFile::issuers`], and the claims that this issuer has signed.
    Claims(&'a str, &'a Claims),
}

/// What is known of a client without a token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tokenless {
    pub(crate) proof: Proof,
    pub(crate) interface: Interface,
    /// The common name of its certificate.
    pub(crate) certificate: Option<Arc<str>>,
}

impl Tokenless {
    /// A client of the API.
    pub(crate) fn new(proof: Proof, certificate: Option<&str>) -> Self {
        Self { proof, interface: Interface::Api, certificate: certificate.map(Arc::from) }
    }
}

impl PolicyFile {
    /// Applies the rules to a verified credential, in order.
    ///
    /// # Errors
    /// If the credential gives no usable name.
    pub(crate) fn identify(&self, subject: Subject<'_>) -> Result<Identity, Error> {
        let name = self.name_of(subject)?;
        let mut identity = Identity { name: name.into(), grants: Vec::new(), skipped: Vec::new() };
        for rule in self.flag_rules.iter().chain(&self.rules) {
            match rule.selector.matches(subject) {
                Ok(true) => {}
                Ok(false) => continue,
                Err(why) => {
                    identity.skipped.push((rule.line, why));
                    continue;
                }
            }
            let mut grant = Grant {
                line: (self.source == PolicySource::File && rule.line > 0).then_some(rule.line),
                instances: Arc::clone(&rule.instances),
                rights: rule.rights,
                scope: None,
                allowance: rule.allowance,
                is_specific: !matches!(rule.selector, Selector::Anyone),
                work: rule.work.clone(),
            };
            match self.scope_of(rule, subject, &identity.name) {
                Ok(scope) => grant.scope = scope,
                // The scope cannot be computed. The grant stays, without rights, because dropping
                // the scope or falling through to a later rule could allow more.
                Err(why) => {
                    grant.rights = Rights::NONE;
                    identity.skipped.push((rule.line, why));
                }
            }
            let is_last = grant.covers_all();
            identity.grants.push(grant);
            if is_last {
                break;
            }
        }
        // A rule is undecided if it needs a claim that the issuer has left out of the token.
        self.limit_by_undecided_rules(subject, &mut identity);
        Ok(identity)
    }

    /// Whether any rule is for external workers.
    pub fn admits_workers(&self) -> bool {
        self.work_rules().next().is_some()
    }

    /// The patterns of the names of tokens that have a rule, in the order of the rules.
    pub(crate) fn token_patterns(&self) -> Vec<String> {
        let patterns = self.rules.iter().flat_map(|rule| match &rule.selector {
            Selector::Token(patterns) => &patterns[..],
            _ => &[],
        });
        let mut seen = HashSet::new();
        patterns.map(Pattern::text).filter(|it| seen.insert(*it)).map(str::to_owned).collect()
    }

    /// The rules for external workers.
    pub(crate) fn work_rules(&self) -> impl Iterator<Item = &WorkRule> {
        self.rules.iter().filter_map(|rule| rule.work.as_deref())
    }

    /// Whether a token with these unverified claims is meant for this cluster. One that the issuer
    /// of `[sign_in]` has made for another audience is not: a proxy in front of the nodes signs in
    /// the same people, and passes its token on.
    pub(crate) fn is_for_cluster(&self, claims: &Claims) -> bool {
        let has_audience = |required: &str| match claims.get("aud") {
            Some(serde_json::Value::Array(values)) => values.iter().any(|it| it == required),
            value => value.is_some_and(|it| it == required),
        };
        self.issuers.iter().any(|(name, issuer)| {
            let is_for_people = self.sign_in.as_ref().is_some_and(|it| it.issuer == *name);
            let iss = claims.get("iss").and_then(serde_json::Value::as_str);
            iss.is_some_and(|iss| bbb_oidc::is_issuer(&issuer.url, iss))
                && (!is_for_people || has_audience(&issuer.audience))
        })
    }

    fn name_of(&self, subject: Subject<'_>) -> Result<String, Error> {
        let name = match subject {
            // Without a policy file, all clients without a token count as one.
            Subject::Tokenless(_) if self.source != PolicySource::File => String::new(),
            Subject::Tokenless(client) => match (client.proof.identity(), &client.certificate) {
                (Some(of_header), _) => of_header.to_owned(),
                (None, Some(name)) => format!("certificate:{name}"),
                (None, None) => ANONYMOUS.to_owned(),
            },
            Subject::Token(name) => format!("token:{name}"),
            Subject::Claims(issuer, claims) => {
                let settings = self.issuers.get(issuer);
                let settings = settings
                    .ok_or_else(|| Error::invalid("the issuer is no longer in the policy"))?;
                let name = settings.name.render(Some(claims), "");
                format!(
                    "{issuer}:{}",
                    name.map_err(|why| Error::Invalid(format!("the token has no name: {why}")))?
                )
            }
        };
        checked_name(name).map_err(|why| Error::Invalid(format!("the credential's name {why}")))
    }

    /// The scope to which `rule` confines `subject`, or `None` if it is not confined. The error
    /// says why the scope's name cannot be built.
    fn scope_of(
        &self,
        rule: &Rule,
        subject: Subject<'_>,
        identity: &str,
    ) -> Result<Option<Scope>, String> {
        let claims = if let Subject::Claims(_, claims) = subject { Some(claims) } else { None };
        let mut shares = rule.shares;
        let mut reason = None;
        let name = match (&rule.selector, claims) {
            (Selector::Issuer { name, repository: Some(repository), .. }, Some(claims)) => {
                let Some(job) = repository.untrusted_job(claims)? else { return Ok(None) };
                shares &= job.may_share_hermetic_results;
                reason = job.reason;
                format!("{name}/{}", job.scope)
            }
            _ => match &rule.scope {
                Some(template) => template.render(claims, identity)?,
                None => return Ok(None),
            },
        };
        let name = checked_name(name).map_err(|why| format!("its scope {why}"))?;
        let is_external_only = rule.is_external_only;
        Ok(Some(Scope {
            name: name.into(),
            shares,
            is_external_only,
            pool: rule.pool.clone(),
            lifetime: self.scope_lifetime,
            reason,
        }))
    }
}

impl Selector {
    /// The error says why a rule for the subject's own issuer does not match.
    fn matches(&self, subject: Subject<'_>) -> Result<bool, String> {
        let any = |patterns: &[Pattern], text: &str| patterns.iter().any(|it| it.matches(text));
        match (self, subject) {
            (Self::Anyone, _) => Ok(true),
            (Self::BuiltIn(conditions), Subject::Tokenless(client)) => {
                Ok(conditions.are_met_by(client))
            }
            (Self::Token(patterns), Subject::Token(name)) => Ok(any(patterns, name)),
            (Self::Certificate(patterns), Subject::Tokenless(client)) => {
                Ok(client.certificate.as_ref().is_some_and(|name| any(patterns, name)))
            }
            (Self::Issuer { name, claims: required, .. }, Subject::Claims(issuer, claims))
                if name == issuer =>
            {
                claims::check(required, claims).map(|()| true)
            }
            _ => Ok(false),
        }
    }
}

fn checked_name(name: String) -> Result<String, String> {
    if name.len() > MAX_NAME_BYTES {
        Err(format!("has more than {MAX_NAME_BYTES} bytes"))
    } else if name.contains(char::is_control) {
        Err("has control characters".to_owned())
    } else {
        Ok(name)
    }
}
