//! For the savings report: finds the builds that download every output, judged by their flags and
//! Bazel version.

use rusqlite::{Connection, Result};

use crate::builds::{self, ScanPurpose};
use crate::period::Period;

/// From this release on, Bazel downloads only the outputs of top-level targets by default.
const FIRST_TOPLEVEL_RELEASE: u32 = 7;

/// The builds that are known to download every output: their number, and the bytes that they
/// downloaded.
pub(super) fn of_full_downloads(db: &Connection, period: Period) -> Result<(u64, u64)> {
    let mut count = 0;
    let mut bytes: u64 = 0;
    builds::scan(db, period.range(), ScanPurpose::Causes, |build| {
        // Without build events there is no command, and the flags are not known.
        if !build.command.is_empty() && downloads_everything(build.tool_version, build.flags) {
            count += 1;
            bytes = bytes.saturating_add(build.cluster.downloaded_bytes);
        }
    })?;
    Ok((count, bytes))
}

/// The last flag decides, or else the default of the release.
fn downloads_everything(version: &str, flags: &str) -> bool {
    let mode = |flag| {
        let option = flag_name(flag).strip_prefix("remote_download_")?;
        let is_shorthand = ["all", "toplevel", "minimal"].contains(&option);
        option.strip_prefix("outputs=").or(is_shorthand.then_some(option))
    };
    match flags.lines().rev().find_map(mode) {
        Some(mode) => mode.eq_ignore_ascii_case("all"),
        None => {
            let major = version.split('.').next().and_then(|number| number.parse::<u32>().ok());
            major.is_some_and(|major| major < FIRST_TOPLEVEL_RELEASE)
        }
    }
}

fn flag_name(flag: &str) -> &str {
    flag.trim_start_matches('-').trim_start_matches("experimental_")
}

#[cfg(test)]
mod tests {
    use super::downloads_everything;

    #[test]
    fn the_last_flag_or_the_release_decides() {
        for (version, flags, expected) in [
            ("6.5.0", "--remote_download_regex=.*", true),
            ("6.5.0", "--experimental_remote_download_outputs=minimal", false),
            ("7.0.0", "", false),
            ("", "", false),
            ("9.0.0", "--remote_download_toplevel\n--remote_download_outputs=all", true),
            ("9.0.0", "--remote_download_all\n--remote_download_minimal", false),
        ] {
            assert_eq!(downloads_everything(version, flags), expected, "{version} {flags}");
        }
    }
}
