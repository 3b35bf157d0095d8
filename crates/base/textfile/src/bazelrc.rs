//! Splits a `.bazelrc` into its commands and their words.

/// One logical line, such as `build:remote --jobs=50` or `try-import user.bazelrc`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BazelrcLine {
    /// The first word, up to any colon.
    pub command: String,
    /// The name after the colon, which `--config` selects.
    pub config: Option<String>,
    /// The remaining words, unquoted.
    pub words: Vec<String>,
}

/// The lines of `text` that are neither blank nor comments. A backslash at its end continues a
/// line.
pub fn bazelrc_lines(text: &str) -> Vec<BazelrcLine> {
    let parse = |line: &str| {
        // Bazel tolerates an unclosed quote. The words before it are kept.
        let mut words = shlex::Shlex::new(line);
        let first = words.next()?;
        let (command, config) = match first.split_once(':') {
            Some((command, config)) => (command.to_owned(), Some(config.to_owned())),
            None => (first, None),
        };
        Some(BazelrcLine { command, config, words: words.collect() })
    };
    text.replace("\\\n", "").lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn quoted_words_come_back_whatever_separates_them(
            words in prop::collection::vec("[ -~]{1,10}", 0..4),
            gap in "[ \t]{1,2}(\\\\\n *)?",
        ) {
            let quoted = words.iter().map(|word| format!("{gap}{}", shlex::try_quote(word).unwrap()));
            let text = format!("# it's\n\nbuild:ci{} # remark\n", quoted.collect::<String>());
            let expected = BazelrcLine { command: "build".into(), config: Some("ci".into()), words };
            prop_assert_eq!(bazelrc_lines(&text), [expected]);
        }
    }
}
