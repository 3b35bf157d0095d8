//! Parses one profile out of `~/.aws/credentials` or `~/.aws/config`.
//!
//! The dialect is that of botocore's `configloader`: Python's INI format, in which a line that is indented further
//! than the setting above it belongs to that setting.

use std::collections::HashMap;

/// The two files name their sections differently.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProfileFile {
    /// `[NAME]`
    Credentials,
    /// `[profile NAME]`, `[profile "NAME"]` or `[default]`
    Config,
}

/// The non-empty settings of a profile, with names in lower case; none if the file has no such profile.
pub(crate) fn profile(
    text: &str,
    file: ProfileFile,
    name: &str,
) -> Option<HashMap<String, String>> {
    let mut settings: Option<HashMap<_, _>> = None;
    let mut in_profile = false;
    let mut parent_indent = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            in_profile = profile_name(section.trim(), file) == Some(name);
            parent_indent = None;
            if in_profile {
                settings.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once(['=', ':'])
            && in_profile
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

fn profile_name(section: &str, file: ProfileFile) -> Option<&str> {
    if matches!(file, ProfileFile::Credentials) || section == "default" {
        return Some(section);
    }
    let name = section.strip_prefix("profile")?.strip_prefix(char::is_whitespace)?.trim();
    let unquoted = |quote| name.strip_prefix(quote)?.strip_suffix(quote);
    Some(unquoted('"').or_else(|| unquoted('\'')).unwrap_or(name))
}
