//! Parses one section out of `~/.aws/credentials` or `~/.aws/config`.
//!
//! The dialect is that of botocore's `configloader`: Python's INI format, in which a line that is
//! indented further than a setting without a value belongs to that setting. Such a nested setting
//! gets a name like `s3.endpoint_url`.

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

/// The settings of `[KEYWORD NAME]`, in the same form.
pub(super) fn named_section(
    text: &str,
    keyword: &str,
    name: &str,
) -> Option<HashMap<String, String>> {
    section(text, |header| name_after(keyword, header) == Some(name))
}

fn section(text: &str, is_wanted: impl Fn(&str) -> bool) -> Option<HashMap<String, String>> {
    let mut settings: Option<HashMap<_, _>> = None;
    let mut in_section = false;
    // The indent and the name of the setting that has opened a block of nested settings.
    let mut parent: Option<(usize, String)> = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            in_section = is_wanted(header.trim());
            parent = None;
            if in_section {
                settings.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once(['=', ':'])
            && in_section
        {
            let mut key = key.trim().to_ascii_lowercase();
            let value = value.trim();
            match &parent {
                Some((outer, name)) if indent > *outer => key = format!("{name}.{key}"),
                _ => parent = value.is_empty().then(|| (indent, key.clone())),
            }
            if !value.is_empty() {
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
