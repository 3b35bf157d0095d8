//! Parses `env-secrets`, the property that lists an action's secret environment variables. Their
//! values come in a request header, so that they are not stored with the action.

use std::collections::BTreeSet;

use crate::table::{FALSE, is_one_of};

/// An action with secrets requires this pair. A node removes it from the offer of an external
/// worker whose rule does not allow secrets.
pub const TAKES_SECRETS: (&str, &str) = ("bbb-masking", "on");

/// Whether `name` can be the environment variable of a secret.
pub fn is_secret_name(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Parses the value of `env-secrets`. The error describes a valid value.
pub(crate) fn parse_names(list: &str) -> Result<BTreeSet<String>, &'static str> {
    if is_one_of(list, FALSE) {
        return Ok(BTreeSet::new());
    }
    let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: Option<_> =
        names.map(|name| is_secret_name(name).then(|| name.to_owned())).collect();
    names.ok_or("names of environment variables, separated by commas and without values")
}
