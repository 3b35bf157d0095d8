//! Warns about flag values with shell syntax: `$NAME`, `~` or a trailing comment. The node and
//! systemd take these literally.
//!
//! Such a value is not an error, because a password may contain any of these characters.

use super::{Origin, RawSetting};

/// The AWS tools expand `~` in these, and so does a node.
const WITH_HOME: [&str; 2] = ["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];

/// The note about a value, if it needs one. It does not show the value, which may be a secret.
pub(super) fn note(RawSetting { name, value, origin }: &RawSetting) -> Option<String> {
    // Regular expressions and templates have their own use for these characters.
    if name == "redact" || value.contains("{{") {
        return None;
    }
    let has_comment = value.contains(" #") || value.contains("\t#");
    let what = if has_comment && *origin != Origin::CommandLine {
        "has a comment, which becomes part of the value; put the comment on a line of its own"
    } else if (value == "~" || value.starts_with("~/")) && !WITH_HOME.contains(&&**name) {
        "begins with ~, which is not expanded; write the whole path"
    } else if names_a_variable(value) {
        "has a $ expression, which is not expanded; write the value itself"
    } else {
        return None;
    };
    let dashes =
        if name.starts_with(char::is_lowercase) && !name.ends_with("_proxy") { "--" } else { "" };
    Some(format!("{dashes}{name}, set by {origin}, {what}"))
}

/// `${NAME}` or `$(command)` anywhere, or `$NAME` as a word of its own.
fn names_a_variable(value: &str) -> bool {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_uppercase())
            && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_')
    };
    let encloses =
        |open, close| value.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    let mut words = value.split(['=', '/', ':', ' ', ',', '@', '.', '-']);
    encloses("${", '}')
        || encloses("$(", ')')
        || words.any(|word| word.strip_prefix('$').is_some_and(is_name))
}
