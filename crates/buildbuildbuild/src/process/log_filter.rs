//! Builds the filter of the node's log from the directives of `--loglevel`.
//!
//! A directive is `LEVEL` or `TARGET=LEVEL`. It selects the lines whose module path starts with the
//! target. The longest matching target decides, and of equal targets the last.

use tracing_subscriber::{EnvFilter, filter::ParseError};

/// Libraries that log each frame or connection at the level debug.
const NOISY_LIBRARIES: [&str; 7] =
    ["h2", "hyper", "hyper_util", "reqwest", "rustls", "tonic", "tower"];

/// `fuser` warns of every kind of request that is refused on purpose, and of each reply to a killed
/// action, so its log is turned off.
const WITHOUT_FUSER: &str = "fuser=off";

/// The filter for `directives`, which are separated by commas as in
/// [`Settings::log_filter`](bbb_flags::Settings::log_filter).
///
/// # Errors
/// If a directive is malformed.
pub fn build(directives: &str) -> Result<EnvFilter, ParseError> {
    // The user's own directives come last, so that they win over the derived ones.
    let all = [vec![WITHOUT_FUSER.into()], quiet_libraries(directives), vec![directives.into()]];
    EnvFilter::try_new(all.concat().join(","))
}

/// Directives that keep the level debug to the node's own lines. `debug,h2=debug` still shows
/// frames.
fn quiet_libraries(directives: &str) -> Vec<String> {
    let is_debug = directives.split(',').any(|directive| directive == "debug");
    NOISY_LIBRARIES.iter().filter(|_| is_debug).map(|name| format!("{name}=info")).collect()
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    /// The most verbose level at which the filter for `directives` lets the module at `path` log.
    fn level(directives: &str, path: &str) -> Level {
        let targets: Targets = build(directives).unwrap().to_string().parse().unwrap();
        let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
        levels.into_iter().find(|level| targets.would_enable(path, level)).unwrap()
    }

    #[test]
    fn debug_leaves_out_noisy_libraries_unless_they_are_named() {
        assert_eq!(level("debug", "bbb_disk"), Level::DEBUG);
        assert_eq!(level("debug", "h2::codec"), Level::INFO);
        assert_eq!(level("debug,h2=debug", "h2::codec"), Level::DEBUG);
        assert_eq!(level("warn", "h2::codec"), Level::WARN);
        assert_eq!(level("trace", "h2::codec"), Level::TRACE);
    }
}
