//! Validates the keys of a policy rule that concern external workers: which actions a worker may
//! get (`scopes`, `pools`, `secrets`), and where a client's actions must run (`workers`, `pool`).

use std::sync::Arc;

use toml::{Spanned, Value};

use super::raw::{RawRule, SpannedError, error_at, texts};
use crate::{
    policy_file::Selector,
    rights::Rights,
    work_rule::{WorkRule, is_default},
};

/// `None` for a rule without the right `work`.
pub(super) fn rule(
    raw: &RawRule,
    selector: &Selector,
    rights: Rights,
    instances: &Arc<[String]>,
) -> Result<Option<WorkRule>, SpannedError> {
    if !rights.allows_any(Rights::WORK) {
        if let Some(key) = &raw.secrets {
            return Err(error_at(
                key,
                "this key needs the permission work; every client may send secrets",
            ));
        }
        return match raw.scopes.as_ref().or(raw.pools.as_ref()) {
            Some(key) => {
                Err(error_at(key, "this key needs the permission work; that for clients is scope"))
            }
            None => Ok(None),
        };
    }
    if matches!(selector, Selector::Anyone) {
        return Err(error_at(&raw.rights, "a rule for anyone cannot grant work"));
    }
    // An action that escapes its sandbox gets the worker's credential, so that credential must have
    // no other right.
    if rights != Rights::WORK {
        return Err(error_at(&raw.rights, "a rule that grants work can grant nothing else"));
    }
    if let Some(scope) = &raw.scope {
        return Err(error_at(
            scope,
            "a worker has no scope of its own; scopes lists those that it serves",
        ));
    }
    let scopes =
        raw.scopes.as_ref().map(|key| name_list(key, /* has_patterns */ true)).transpose()?;
    Ok(Some(WorkRule {
        id: id(selector),
        instances: Arc::clone(instances),
        scopes: scopes.unwrap_or_else(|| vec!["*".to_owned()]),
        pools: raw
            .pools
            .as_ref()
            .map(|key| name_list(key, /* has_patterns */ false))
            .transpose()?,
        shares: raw.share.as_ref().is_some_and(|share| *share.get_ref()),
        gets_secrets: raw.secrets.as_ref().is_some_and(|secrets| *secrets.get_ref()),
    }))
}

pub(super) fn is_external_only(raw: &RawRule, has_scope: bool) -> Result<bool, SpannedError> {
    let Some(workers) = &raw.workers else { return Ok(false) };
    match workers.get_ref().trim().to_ascii_lowercase().as_str() {
        "any" => Ok(false),
        "external" if has_scope => Ok(true),
        "external" => Err(error_at(workers, "workers = \"external\" needs a scope")),
        _ => Err(error_at(workers, "workers is \"external\" or \"any\"")),
    }
}

/// The worker pool in which all actions of the rule's clients must run. `None` if the rule names
/// none, or the default pool.
pub(super) fn assigned_pool(
    raw: &RawRule,
    rights: Rights,
    is_external_only: bool,
) -> Result<Option<Arc<str>>, SpannedError> {
    let Some(key) = &raw.pool else { return Ok(None) };
    if rights.allows_any(Rights::WORK) {
        return Err(error_at(key, "this key is for clients; that for workers is pools"));
    }
    // An assigned pool is not in the action's digest, so only a scope keeps its results apart from
    // those of other pools. Its workers must be external, because an action that ran on a node may
    // be rechecked on any other node.
    if !is_external_only {
        return Err(error_at(key, "pool needs a scope and workers = \"external\""));
    }
    let name = bbb_platform::parse_pool(key.get_ref()).ok().filter(|name| !name.contains('*'));
    let name = name.ok_or_else(|| error_at(key, "pool is the whole name of one pool"))?;
    Ok((!is_default(&name)).then(|| name.into()))
}

fn name_list(key: &Spanned<Value>, has_patterns: bool) -> Result<Vec<String>, SpannedError> {
    let names = texts(key)?;
    for name in &names {
        if has_patterns && name.strip_suffix('*').unwrap_or(name).contains('*') {
            return Err(error_at(key, format!("{name:?} may have a * only at its end")));
        }
        if !has_patterns && (name.is_empty() || name.contains('*')) {
            return Err(error_at(
                key,
                "a pool has a whole name; that of actions that name none is default",
            ));
        }
    }
    if names.is_empty() { Err(error_at(key, "the list is empty")) } else { Ok(names) }
}

/// A short name for the credentials that a rule is for. Actions and workers are matched by it, so
/// nodes of different releases must compute the same one.
fn id(selector: &Selector) -> String {
    let mut fields = Vec::new();
    match selector {
        Selector::Anyone | Selector::BuiltIn(_) => {}
        Selector::Token(patterns) => {
            fields.extend(["token"].into_iter().chain(patterns.iter().map(|it| it.text())));
        }
        Selector::Certificate(patterns) => {
            fields.extend(["certificate"].into_iter().chain(patterns.iter().map(|it| it.text())));
        }
        Selector::Issuer { name, claims, .. } => {
            fields.push(name);
            for (claim, patterns) in claims {
                fields.extend(["", claim].into_iter().chain(patterns.iter().map(|it| it.text())));
            }
        }
    }
    blake3::hash(fields.join("\0").as_bytes()).to_hex()[..16].to_owned()
}
