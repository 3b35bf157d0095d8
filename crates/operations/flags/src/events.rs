//! Validates the flags for the retention and redaction of build events: `--bes_keep`, `--redact`
//! and `--keep_env`.

use std::time::Duration;

use bbb_build_events::SecretPattern;

use super::{
    error::FlagError,
    raw::Flags,
    values::{Zero, parse_timeout},
};

/// The default of `--bes_keep`.
pub const DEFAULT_BES_KEEP: Duration = Duration::from_secs(30 * 86_400);

/// The settings for build events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventFlags {
    /// How long the events of a build are kept.
    pub keep: Duration,
    /// Further secrets to remove.
    pub redact: Vec<SecretPattern>,
    /// Further environment variables whose values are kept.
    pub keep_env: Vec<String>,
}

impl EventFlags {
    pub(super) fn parse(flags: &Flags) -> Result<Self, FlagError> {
        let names = flags.keep_env.iter().flat_map(|names| names.split(','));
        Ok(Self {
            keep: parse_timeout(
                "bes_keep",
                flags.bes_keep.as_deref(),
                DEFAULT_BES_KEEP,
                Zero::Refused,
            )?,
            redact: flags
                .redact
                .iter()
                .map(|text| parse_pattern(text))
                .collect::<Result<_, _>>()?,
            keep_env: names.map(parse_variable_name).collect::<Result<_, _>>()?,
        })
    }
}

fn parse_pattern(text: &str) -> Result<SecretPattern, FlagError> {
    text.parse().map_err(|error: String| {
        // The lines before the last repeat the pattern.
        let cause = error.lines().last().unwrap_or("").trim_start_matches("error: ");
        FlagError::value(
            "redact",
            text,
            format!("{cause}; use a regular expression, like 'sk-\\w+'"),
        )
    })
}

fn parse_variable_name(text: &str) -> Result<String, FlagError> {
    let name = text.trim();
    let start = name.strip_suffix('*').unwrap_or(name);
    if name.is_empty() || start.contains(['=', '*', ' ', '$']) {
        let advice = "use the name of a variable, like CFLAGS, or its start, like 'MY_*'";
        return Err(FlagError::value("keep_env", text, advice));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_lists_of_variables_and_names_the_cause_of_a_refusal() {
        let flags = Flags { keep_env: vec!["A, MY_*".into()], ..Flags::default() };
        assert_eq!(EventFlags::parse(&flags).unwrap().keep_env, ["A", "MY_*"]);
        assert!(parse_variable_name("A=b").is_err() && parse_variable_name("*_A").is_err());
        assert!(
            parse_pattern("(a")
                .unwrap_err()
                .to_string()
                .starts_with("--redact=(a: unclosed group;")
        );
        assert!(parse_pattern("a*").unwrap_err().to_string().contains("matches empty text"));
    }
}
