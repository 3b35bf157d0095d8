//! Two checks of `doctor`: that systemd's `EnvironmentFile=` would parse the `--config` file as the
//! node does, and that `--cache_size` can hold a build.

use std::{collections::BTreeMap, path::Path};

use bbb_flags::{Flags, Settings, is_library_variable, read_bytes, variable_of};
use bbb_platform::decimal::format_bytes;
use bbb_textfile::{Assignment, SystemdVariable, assignments, decode, systemd_variables};

use super::finding::Check;

/// Where distributions keep the files that units name in `EnvironmentFile=`.
const SERVICE_FOLDERS: [&str; 2] = ["/etc/default", "/etc/sysconfig"];

/// Without a bucket, a smaller cache does not hold the outputs of an ordinary build.
const MIN_CACHE_BYTES: u64 = 1 << 30;

/// A line that the service does not get as it is written, and how to write it instead. Neither text
/// quotes the value, which may be a secret.
#[derive(Debug)]
struct Difference {
    what: String,
    fix: String,
}

/// Differences are errors in the service's file, and warnings in another file with `BBB_` names,
/// which may be installed for the service later.
pub(super) fn check_file(mut check: Check<'_>, flags: &Flags) {
    let Some(path) = &flags.config else { return };
    let Ok(bytes) = read_bytes(path) else { return };
    let paths = [std::path::absolute(path), Path::new(path).canonicalize()];
    let is_for_service = (paths.iter().flatten())
        .any(|path| SERVICE_FOLDERS.iter().any(|folder| path.starts_with(folder)));
    if !is_for_service && !assignments(&decode(&bytes)).any(|it| it.name.starts_with("BBB_")) {
        return;
    }
    for Difference { what, fix } in differences(&bytes) {
        let what = format!("{path}: {what}");
        if is_for_service {
            let consequence = "The service runs with other settings than those checked here, perhaps open to all.";
            check.error(what, consequence, fix);
        } else {
            let consequence =
                "--config reads the file as intended, but EnvironmentFile= of a service would not.";
            check.warning(what, consequence, fix);
        }
    }
}

pub(super) fn check_cache_size(mut check: Check<'_>, settings: &Settings) {
    if settings.bucket.is_none() && settings.cache_size_bytes < MIN_CACHE_BYTES {
        check.warning(
            format!("--cache_size is only {}", format_bytes(settings.cache_size_bytes)),
            "A build whose outputs do not fit loses them before it ends, and fails.",
            bbb_health::kinds::CACHE_TOO_SMALL.remedy,
        );
    }
}

fn differences(bytes: &[u8]) -> Vec<Difference> {
    let raw = String::from_utf8_lossy(bytes);
    let variables = systemd_variables(&raw);
    let is_garbled = variables.values().any(|it| it.value.contains(char::REPLACEMENT_CHARACTER));
    if is_garbled || raw.contains('\0') {
        let what = "systemd cannot read a file that is not in UTF-8".to_owned();
        return vec![Difference {
            what,
            fix: "Save it as UTF-8 without a byte-order mark.".to_owned(),
        }];
    }
    assignments(&decode(bytes)).filter_map(|line| difference(line, &variables)).collect()
}

/// Compares a line as the node reads it with `variables`, which systemd makes of the same file.
/// `None` if they agree.
fn difference(
    Assignment { line, name, value }: Assignment<'_>,
    variables: &BTreeMap<String, SystemdVariable>,
) -> Option<Difference> {
    let correct_name = if is_library_variable(name) {
        name.to_owned()
    } else {
        let flag = name.strip_prefix("BBB_").unwrap_or(name);
        variable_of(&flag.trim_start_matches('-').replace('-', "_"))
    };
    let is_read = is_library_variable(name) || name.starts_with("BBB_");
    let (what, fix) = match variables.get(name).filter(|_| is_read) {
        Some(found) if Some(found.value.trim()) == value.map(str::trim) => return None,
        Some(found) if found.line == line => (
            format!("systemd reads the quotes or backslashes in line {line} differently"),
            format!("Put the whole value of {name} between single quotes, on one line."),
        ),
        Some(found) if found.line > line => (
            format!("systemd drops line {line}, because line {} sets {name} again", found.line),
            format!("Remove one. To repeat a flag, number it: {correct_name}_2."),
        ),
        _ if !is_read => (
            format!(
                "under systemd the node ignores line {line}, whose name does not begin with BBB_"
            ),
            format!("Write {correct_name}=VALUE."),
        ),
        _ => (
            format!("systemd ignores line {line}"),
            format!(
                "Write {correct_name}=VALUE, without `export` or a byte-order mark before it. \
                 The line above must not end with a backslash."
            ),
        ),
    };
    Some(Difference { what, fix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_each_line_that_the_service_would_not_get_but_no_value() {
        for (file, expected) in [
            (&b"export BBB_REQUIRED_HEADER=a=hunter2"[..], "systemd ignores line 1"),
            (b"\xef\xbb\xbfBBB_SECRET_KEY=hunter2", "systemd ignores line 1"),
            (b"BBB_WRITE_BACK", "systemd ignores line 1"),
            (b"# key \\\nBBB_SECRET_KEY=hunter2", "systemd ignores line 2"),
            (b"export AWS_SECRET_ACCESS_KEY=hunter2", "systemd ignores line 1"),
            (b"required_header=a=hunter2", "ignores line 1, whose name"),
            (b"--required-header=a=hunter2", "Write BBB_REQUIRED_HEADER=VALUE."),
            (b"BBB_REDACT=hunter2\nBBB_REDACT=hunter3", "drops line 1, because line 2"),
            (b"BBB_SECRET_KEY=hunter2\nBBB_SECRET_KEY=", "drops line 1, because line 2"),
            (b"BBB_REDACT=hunter\\d", "backslashes in line 1"),
            (b"BBB_REDACT=hunter\xfc", "not in UTF-8"),
            (b"\xff\xfeB\0B\0B\0", "not in UTF-8"),
        ] {
            let found = differences(file);
            let text = format!("{found:?}");
            assert!(
                found.len() == 1 && text.contains(expected) && !text.contains("hunter"),
                "{text}"
            );
        }
    }

    #[test]
    fn accepts_the_file_of_the_package_and_what_both_read_alike() {
        let package = include_bytes!("../../../../../packaging/systemd/buildbuildbuild.default");
        let other = b"# Schl\xfcssel\r\n BBB_PORT = \"1\"\r\nBBB_REDACT='a\\d'\nBBB_REDACT_2=b\nBBB_JOIN=\nno_proxy=a";
        for file in [&package[..], other] {
            assert!(differences(file).is_empty(), "{:?}", differences(file));
        }
    }
}
