//! The TOML tables of a policy file before validation. Values keep their position in the text, so
//! that errors can name a line.

use std::{
    collections::BTreeMap,
    fmt,
    num::{NonZeroU16, NonZeroU32},
    ops::Range,
};

use serde::Deserialize;
use toml::{Spanned, Value};

use crate::policy_file::preset::Preset;

/// An error at these bytes of the text.
pub(super) struct SpannedError(pub(super) Range<usize>, pub(super) String);

pub(super) fn error_at<T>(value: &Spanned<T>, what: impl fmt::Display) -> SpannedError {
    SpannedError(value.span(), what.to_string())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFile {
    pub(super) scope_lifetime: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) revoked_certificates: Vec<Spanned<String>>,
    #[serde(default)]
    pub(super) tokens: BTreeMap<String, Spanned<String>>,
    #[serde(default)]
    pub(super) issuer: BTreeMap<String, Spanned<RawIssuer>>,
    pub(super) sign_in: Option<RawSignIn>,
    #[serde(default)]
    pub(super) rule: Vec<Spanned<RawRule>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawIssuer {
    pub(super) preset: Option<Preset>,
    pub(super) url: Option<Spanned<String>>,
    pub(super) audience: Spanned<String>,
    pub(super) name: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSignIn {
    pub(super) issuer: Spanned<String>,
    pub(super) client_secret: Option<String>,
    pub(super) scopes: Option<Spanned<Value>>,
    #[serde(default)]
    pub(super) parameters: BTreeMap<String, Spanned<String>>,
    pub(super) lifetime: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRule {
    pub(super) anyone: Option<Spanned<bool>>,
    pub(super) token: Option<Spanned<Value>>,
    pub(super) certificate: Option<Spanned<Value>>,
    pub(super) issuer: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) claims: BTreeMap<String, Spanned<Value>>,
    pub(super) repository_id: Option<Spanned<Value>>,
    pub(super) trusted_branches: Option<Spanned<Value>>,
    pub(super) trust_child_pipelines: Option<Spanned<bool>>,
    pub(super) instances: Option<Spanned<Value>>,
    pub(super) rights: Spanned<Value>,
    pub(super) scope: Option<Spanned<String>>,
    pub(super) share: Option<Spanned<bool>>,
    pub(super) secrets: Option<Spanned<bool>>,
    pub(super) weight: Option<NonZeroU16>,
    pub(super) max_slots: Option<NonZeroU32>,
    pub(super) highest_priority: Option<i32>,
    pub(super) workers: Option<Spanned<String>>,
    pub(super) pool: Option<Spanned<String>>,
    pub(super) scopes: Option<Spanned<Value>>,
    pub(super) pools: Option<Spanned<Value>>,
}

/// One value or a list of them, as text.
pub(super) fn texts(value: &Spanned<Value>) -> Result<Vec<String>, SpannedError> {
    let text = |item: &Value| match item {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Boolean(flag) => Ok(flag.to_string()),
        _ => Err(error_at(value, "expected a text or a list of texts")),
    };
    match value.get_ref() {
        Value::Array(items) => items.iter().map(text).collect(),
        item => Ok(vec![text(item)?]),
    }
}
