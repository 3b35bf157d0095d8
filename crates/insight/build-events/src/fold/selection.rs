//! Decides which targets a command runs as tests, while its events are folded into a `Build`.
//!
//! Bazel announces a test's result only once the test is built. Its summary also counts the tests
//! that failed to build or were never reached, so these are recognised as Bazel selects them: by
//! their rule and by the filter options.

use crate::{model::Build, proto::TargetConfigured};

/// The sizes of tests, by their numbers in the protocol.
const SIZES: [&str; 5] = ["", "small", "medium", "large", "enormous"];

/// The filters of a command that runs tests. `--test_timeout_filters` is absent: events lack the
/// timeout of a test that is not built.
pub(super) struct TestSelection {
    tags: OptionFilter,
    sizes: OptionFilter,
    languages: OptionFilter,
}

/// A list such as `fast,unit,-manual`.
struct OptionFilter {
    any_of: Vec<String>,
    none_of: Vec<String>,
}

impl TestSelection {
    /// `None` if the command runs no tests.
    pub(super) fn of(build: &Build) -> Option<Self> {
        let filter = |name| OptionFilter::parse(build.option(name).unwrap_or_default());
        matches!(&*build.command, "test" | "coverage").then(|| Self {
            tags: filter("test_tag_filters"),
            sizes: filter("test_size_filters"),
            languages: filter("test_lang_filters"),
        })
    }

    pub(super) fn contains(&self, target: &TargetConfigured) -> bool {
        let Some(language) = target.kind.strip_suffix("_test rule") else { return false };
        let size = SIZES.get(target.test_size as usize).copied().unwrap_or_default();
        self.tags.admits(|tag| target.tags.iter().any(|own| own == tag))
            && (size.is_empty() || self.sizes.admits(|wanted| wanted.eq_ignore_ascii_case(size)))
            && self.languages.admits(|wanted| wanted == language)
    }
}

impl OptionFilter {
    fn parse(list: &str) -> Self {
        let words = || list.split(',').filter(|word| !word.is_empty());
        let wanted = words().filter(|word| !word.starts_with('-'));
        Self {
            any_of: wanted.map(|word| word.trim_start_matches('+').to_owned()).collect(),
            none_of: words().filter_map(|word| word.strip_prefix('-')).map(String::from).collect(),
        }
    }

    fn admits(&self, has: impl Fn(&str) -> bool) -> bool {
        (self.any_of.is_empty() || self.any_of.iter().any(|word| has(word)))
            && !self.none_of.iter().any(|word| has(word))
    }
}
