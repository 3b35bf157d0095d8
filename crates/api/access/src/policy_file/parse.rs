//! Parses and validates the TOML of a policy file. It refuses ambiguous rules that could grant more
//! than their author meant.

mod raw;
mod work;

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use bbb_digest::InstanceName;
use toml::{Spanned, Value};

use self::raw::{RawFile, RawIssuer, RawRule, RawSignIn, SpannedError, error_at, texts};
use super::{
    IssuerSettings, PolicyFile, Rule, Selector, SignInSettings,
    fingerprint::fingerprint,
    pattern::{Pattern, Template},
    preset::{Preset, Repository},
};
use crate::{
    entries::{TokenHash, check_token_name},
    identity::{Allowance, BUILT_IN_KINDS},
    rights::Rights,
    rules::PolicySource,
};

const DEFAULT_SCOPE_LIFETIME: Duration = Duration::from_hours(14 * 24);
const DEFAULT_SIGN_IN_LIFETIME: Duration = Duration::from_hours(24);
const DEFAULT_SIGN_IN_SCOPES: &str = "openid email profile";

/// Why a policy file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct PolicyError {
    /// Counts from 1.
    pub line: usize,
    /// What is wrong there.
    pub what: String,
}

impl PolicyFile {
    /// Parses the file's bytes, in any encoding that `bbb-textfile` accepts.
    ///
    /// # Errors
    /// The first problem.
    pub fn parse(bytes: &[u8]) -> Result<Self, PolicyError> {
        let text = bbb_textfile::decode(bytes);
        let line_of =
            |offset: usize| 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let raw = toml::from_str::<RawFile>(&text).map_err(|error| {
            SpannedError(error.span().unwrap_or(0..0), error.message().to_owned())
        });
        let file = raw.and_then(|raw| raw.validate(fingerprint(&text), line_of));
        file.map_err(|SpannedError(span, what)| PolicyError { line: line_of(span.start), what })
    }
}

impl RawFile {
    fn validate(
        self,
        fingerprint: u64,
        line_of: impl Fn(usize) -> usize,
    ) -> Result<PolicyFile, SpannedError> {
        let mut issuers = BTreeMap::<String, IssuerSettings>::new();
        for (name, raw) in &self.issuer {
            let new = issuer(name, raw, line_of(raw.span().start))?;
            if issuers.values().any(|it| it.url == new.url && it.audience == new.audience) {
                return Err(error_at(raw, "another issuer has the same url and audience"));
            }
            issuers.insert(name.clone(), new);
        }
        let mut tokens = HashMap::new();
        for (name, hash) in &self.tokens {
            check_token_name(name).map_err(|what| error_at(hash, what))?;
            if tokens.insert(TokenHash(sha256(hash)?), name.clone()).is_some() {
                return Err(error_at(hash, "another token has the same hash"));
            }
        }
        let rules = self.rule.iter().map(|raw| rule(raw, line_of(raw.span().start), &issuers));
        Ok(PolicyFile {
            source: PolicySource::File,
            flag_rules: Vec::new(),
            rules: rules.collect::<Result<_, _>>()?,
            sign_in: self.sign_in.map(|raw| sign_in(raw, &issuers)).transpose()?,
            revoked_certificates: self
                .revoked_certificates
                .iter()
                .map(sha256)
                .collect::<Result<_, _>>()?,
            scope_lifetime: lifetime(self.scope_lifetime.as_ref(), DEFAULT_SCOPE_LIFETIME)?,
            token_lines: (self.tokens.into_iter())
                .map(|(name, hash)| (name, line_of(hash.span().start)))
                .collect(),
            tokens,
            issuers,
            fingerprint,
        })
    }
}

fn issuer(
    key: &str,
    table: &Spanned<RawIssuer>,
    line: usize,
) -> Result<IssuerSettings, SpannedError> {
    let RawIssuer { preset, url, audience, name } = table.get_ref();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if key.is_empty() || !key.bytes().all(is_plain) || BUILT_IN_KINDS.contains(&key) {
        let what = "an issuer's name has letters, digits, - and _, and is not token, certificate or header";
        return Err(error_at(table, what));
    }
    let url = match (url, preset) {
        (Some(url), _) if bbb_oidc::secure_url(url.get_ref()).is_some() => url.get_ref().trim(),
        (Some(url), _) => {
            return Err(error_at(url, "url must begin with https://, as in the claim iss"));
        }
        (None, Some(preset)) => preset.url(),
        (None, None) => return Err(error_at(table, "an issuer needs a url or a preset")),
    };
    if audience.get_ref().trim().is_empty() {
        return Err(error_at(audience, "audience is empty"));
    }
    let template =
        name.as_ref().map_or(preset.map_or("{sub}", Preset::name), |name| name.get_ref());
    let span = name.as_ref().map_or(table.span(), Spanned::span);
    Ok(IssuerSettings {
        url: url.to_owned(),
        audience: audience.get_ref().trim().to_owned(),
        name: Template::parse(template).map_err(|what| SpannedError(span, what))?,
        preset: *preset,
        line,
    })
}

fn sign_in(
    raw: RawSignIn,
    issuers: &BTreeMap<String, IssuerSettings>,
) -> Result<SignInSettings, SpannedError> {
    if named_issuer(&raw.issuer, issuers)?.preset.is_some() {
        return Err(error_at(
            &raw.issuer,
            "an issuer with a preset is for CI jobs, not for people",
        ));
    }
    let scopes = match &raw.scopes {
        Some(scopes) => Some(texts(scopes)?.join(" "))
            .filter(|all| all.split(' ').any(|scope| scope == "openid"))
            .ok_or_else(|| error_at(scopes, "scopes must include openid"))?,
        None => DEFAULT_SIGN_IN_SCOPES.to_owned(),
    };
    if let Some(value) = bbb_oidc::RESERVED_PARAMETERS.iter().find_map(|it| raw.parameters.get(*it))
    {
        return Err(error_at(value, "the node sets this parameter itself"));
    }
    Ok(SignInSettings {
        parameters: raw.parameters.into_iter().map(|(name, it)| (name, it.into_inner())).collect(),
        issuer: raw.issuer.into_inner(),
        client_secret: raw.client_secret.map(|secret| secret.trim().to_owned()),
        scopes,
        lifetime: lifetime(raw.lifetime.as_ref(), DEFAULT_SIGN_IN_LIFETIME)?,
    })
}

fn rule(
    table: &Spanned<RawRule>,
    line: usize,
    issuers: &BTreeMap<String, IssuerSettings>,
) -> Result<Rule, SpannedError> {
    let raw = table.get_ref();
    let selector = selector(table, issuers)?;
    let rights = rights(&raw.rights)?;
    if matches!(selector, Selector::Anyone) && rights.allows_any(Rights::ADMIN) {
        return Err(error_at(&raw.rights, "a rule for anyone cannot grant admin"));
    }
    let has_preset = matches!(selector, Selector::Issuer { repository: Some(_), .. });
    let scope = raw.scope.as_ref().map(|text| {
        let template =
            Template::parse(text.get_ref().trim()).map_err(|what| error_at(text, what))?;
        if has_preset {
            Err(error_at(
                text,
                "the preset chooses the scope; leave this out, or use an issuer without a preset",
            ))
        } else if template.claims().next().is_some() && raw.issuer.is_none() {
            Err(error_at(text, "without an issuer, the only placeholder is {identity}"))
        } else {
            Ok(template)
        }
    });
    let shares = raw.share.as_ref().filter(|share| *share.get_ref());
    let has_scope = scope.is_some() || has_preset;
    if let Some(share) = shares.filter(|_| !has_scope && !rights.allows_any(Rights::WORK)) {
        return Err(error_at(share, "share needs a scope; without one, all results are shared"));
    }
    let instances = raw.instances.as_ref().map(instances).transpose()?;
    let instances = instances.unwrap_or_else(|| vec!["*".to_owned()]).into();
    let is_external_only = work::is_external_only(raw, has_scope)?;
    Ok(Rule {
        line,
        work: work::rule(raw, &selector, rights, &instances)?.map(Arc::new),
        is_external_only,
        pool: work::assigned_pool(raw, rights, is_external_only)?,
        selector,
        instances,
        rights,
        scope: scope.transpose()?,
        shares: shares.is_some(),
        allowance: Allowance {
            weight: raw.weight.map_or(1, |weight| weight.get().into()),
            max_slots: raw.max_slots.map_or(0, NonZeroU32::get),
            highest_priority: raw.highest_priority.unwrap_or(0),
        },
    })
}

fn selector(
    table: &Spanned<RawRule>,
    issuers: &BTreeMap<String, IssuerSettings>,
) -> Result<Selector, SpannedError> {
    let raw = table.get_ref();
    let preset = raw.issuer.as_ref().map(|name| named_issuer(name, issuers)).transpose()?;
    let preset = preset.and_then(|issuer| issuer.preset);
    let preset_only_key = raw.repository_id.as_ref().or(raw.trusted_branches.as_ref());
    if let Some(key) = preset_only_key.filter(|_| preset.is_none()) {
        return Err(error_at(key, "this key needs an issuer with a preset"));
    }
    if let Some(key) = raw.trust_child_pipelines.as_ref().filter(|_| preset != Some(Preset::Gitlab))
    {
        return Err(error_at(key, "this key needs an issuer with the preset gitlab"));
    }
    if let Some(claim) = raw.claims.values().next().filter(|_| raw.issuer.is_none()) {
        return Err(error_at(claim, "claims need an issuer"));
    }
    match (&raw.anyone, &raw.token, &raw.certificate, &raw.issuer) {
        (Some(anyone), None, None, None) if *anyone.get_ref() => Ok(Selector::Anyone),
        (None, Some(token), None, None) => Ok(Selector::Token(patterns(token)?)),
        (None, None, Some(name), None) => Ok(Selector::Certificate(patterns(name)?)),
        (None, None, None, Some(name)) => issuer_selector(raw, name, preset),
        _ => Err(error_at(
            table,
            "a rule needs exactly one of token, certificate, issuer and anyone = true",
        )),
    }
}

/// The selector of a rule for an OIDC issuer. `preset` is set for GitHub Actions and GitLab CI,
/// where the rule must name its repository.
fn issuer_selector(
    raw: &RawRule,
    name: &Spanned<String>,
    preset: Option<Preset>,
) -> Result<Selector, SpannedError> {
    let claims =
        raw.claims.iter().flat_map(|(claim, required)| nested_claims(claim.clone(), required));
    let claims = claims.map(|(claim, required)| Ok((claim, patterns(&required)?)));
    let mut claims = claims.collect::<Result<Vec<_>, _>>()?;
    let mut repository = None;
    if let Some(preset) = preset {
        let needed =
            "a rule for this issuer needs repository_id, because anybody can get its tokens";
        let ids = raw.repository_id.as_ref().ok_or_else(|| error_at(name, needed))?;
        if !texts(ids)?.iter().all(|id| id.parse::<u64>().is_ok()) {
            return Err(error_at(ids, "repository_id is a number, not a name"));
        }
        claims.insert(0, (preset.id_claim().to_owned(), patterns(ids)?));
        let branches = raw.trusted_branches.as_ref().map(patterns).transpose()?;
        repository = Some(Repository {
            preset,
            trusted_branches: branches.unwrap_or_default(),
            trusts_child_pipelines: raw
                .trust_child_pipelines
                .as_ref()
                .is_some_and(|it| *it.get_ref()),
        });
    }
    if claims.is_empty() {
        let what =
            r#"a rule for an issuer needs claims; claims = { sub = "*" } means all of its users"#;
        return Err(error_at(name, what));
    }
    Ok(Selector::Issuer { name: name.get_ref().clone(), claims, repository })
}

/// TOML reads `a.b = "c"` as a table, where the author means the claim `a.b`.
fn nested_claims(name: String, required: &Spanned<Value>) -> Vec<(String, Spanned<Value>)> {
    let Some(table) = required.get_ref().as_table().filter(|table| !table.is_empty()) else {
        return vec![(name, required.clone())];
    };
    let inner =
        table.iter().map(|(key, value)| (key, Spanned::new(required.span(), value.clone())));
    inner.flat_map(|(key, value)| nested_claims(format!("{name}.{key}"), &value)).collect()
}

fn named_issuer<'a>(
    name: &Spanned<String>,
    issuers: &'a BTreeMap<String, IssuerSettings>,
) -> Result<&'a IssuerSettings, SpannedError> {
    let unknown = || error_at(name, format!("there is no table [issuer.{}]", name.get_ref()));
    issuers.get(name.get_ref()).ok_or_else(unknown)
}

/// Executing and uploading are useless without reading, so each includes it.
fn rights(value: &Spanned<Value>) -> Result<Rights, SpannedError> {
    let mut rights = Rights::NONE;
    for text in texts(value)? {
        let named = Rights::NAMED.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(&text));
        let unknown = || {
            error_at(
                value,
                format!("{text:?} is not among the rights {}", Rights::ALL.with(Rights::WORK)),
            )
        };
        rights = rights.with(named.ok_or_else(unknown)?.1);
    }
    Ok(if rights.allows_any(Rights::STORE_BLOBS) { rights.with(Rights::READ) } else { rights })
}

fn instances(value: &Spanned<Value>) -> Result<Vec<String>, SpannedError> {
    let patterns = texts(value)?;
    for pattern in &patterns {
        let example =
            pattern.strip_suffix('*').map_or(pattern.clone(), |start| format!("{start}x"));
        if example.contains('*') {
            return Err(error_at(value, format!("{pattern:?} may have a * only at its end")));
        }
        example.parse::<InstanceName>().map_err(|error| error_at(value, error))?;
    }
    if patterns.is_empty() { Err(error_at(value, "instances is empty")) } else { Ok(patterns) }
}

fn patterns(value: &Spanned<Value>) -> Result<Vec<Pattern>, SpannedError> {
    texts(value)?
        .iter()
        .map(|text| Pattern::parse(text).map_err(|what| error_at(value, what)))
        .collect()
}

/// Parses a hash as `sha256sum` or `openssl x509 -fingerprint -sha256` prints it.
fn sha256(text: &Spanned<String>) -> Result<[u8; 32], SpannedError> {
    let digits = text.get_ref().rsplit('=').next().unwrap_or_default().trim().replace(':', "");
    const_hex::decode_to_array(digits)
        .map_err(|_| error_at(text, "expected a SHA-256 hash of 64 hexadecimal digits"))
}

fn lifetime(text: Option<&Spanned<String>>, default: Duration) -> Result<Duration, SpannedError> {
    let Some(text) = text else { return Ok(default) };
    let parsed = bbb_reapi::decimal::duration(text.get_ref().trim()).filter(|it| !it.is_zero());
    parsed.ok_or_else(|| error_at(text, "expected a duration such as 12h or 14d"))
}
