//! Parses one profile or SSO session out of `~/.aws/credentials` or `~/.aws/config`.
//!
//! The dialect is that of botocore's `configloader`: Python's INI format, in which a line that is
//! indented further than a setting without a value belongs to that setting. Such nested settings
//! are skipped.

use std::collections::HashMap;

/// The two files name their sections differently.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProfileFile {
    /// `[NAME]`
    Credentials,
    /// `[profile NAME]`, `[profile "NAME"]` or `[default]`
    Config,
}

/// The non-empty settings of a profile, with names in lower case; none if the file has no such
/// profile.
pub(crate) fn profile(
    text: &str,
    file: ProfileFile,
    name: &str,
) -> Option<HashMap<String, String>> {
    section(text, |header| profile_name(header, file) == Some(name))
}

/// The settings of `[sso-session NAME]`, in the same form.
pub(super) fn sso_session(text: &str, name: &str) -> Option<HashMap<String, String>> {
    section(text, |header| name_after("sso-session", header) == Some(name))
}

fn section(text: &str, is_wanted: impl Fn(&str) -> bool) -> Option<HashMap<String, String>> {
    let mut settings: Option<HashMap<_, _>> = None;
    let mut in_section = false;
    let mut parent_indent = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            in_section = is_wanted(header.trim());
            parent_indent = None;
            if in_section {
                settings.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once(['=', ':'])
            && in_section
            && parent_indent.is_none_or(|parent| indent <= parent)
        {
            let value = value.trim();
            // `s3 =` opens a block of nested settings.
            parent_indent = value.is_empty().then_some(indent);
            if !value.is_empty() {
                let key = key.trim().to_ascii_lowercase();
                settings.get_or_insert_default().insert(key, value.to_owned());
            }
        }
    }
    settings
}

fn profile_name(header: &str, file: ProfileFile) -> Option<&str> {
    if matches!(file, ProfileFile::Credentials) || header == "default" {
        return Some(header);
    }
    name_after("profile", header)
}

fn name_after<'a>(keyword: &str, header: &'a str) -> Option<&'a str> {
    let name = header.strip_prefix(keyword)?.strip_prefix(char::is_whitespace)?.trim();
    let unquoted = |quote| name.strip_prefix(quote)?.strip_suffix(quote);
    Some(unquoted('"').or_else(|| unquoted('\'')).unwrap_or(name))
}
