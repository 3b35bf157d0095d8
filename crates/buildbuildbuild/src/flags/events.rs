//! `--bes_keep`, `--redact`, `--keep_env`: what is kept of build events, and for how long.

use std::time::Duration;

use bbb_build_events::SecretPattern;

use super::{raw::Flags, refusal::Refusal, values::parse_timeout};

const DEFAULT_KEEP: Duration = Duration::from_secs(30 * 86_400);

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
    pub(super) fn parse(flags: &Flags) -> Result<Self, Refusal> {
        let names = flags.keep_env.iter().flat_map(|names| names.split(','));
        Ok(Self {
            keep: parse_timeout("bes_keep", flags.bes_keep.as_deref(), DEFAULT_KEEP, false)?,
            redact: flags.redact.iter().map(|text| pattern(text)).collect::<Result<_, _>>()?,
            keep_env: names.map(variable).collect::<Result<_, _>>()?,
        })
    }
}

fn pattern(text: &str) -> Result<SecretPattern, Refusal> {
    text.parse().map_err(|error: String| {
        // The lines before the last repeat the pattern.
        let cause = error.lines().last().unwrap_or("").trim_start_matches("error: ");
        Refusal::value("redact", text, format!("{cause}; use a regular expression, like 'sk-\\w+'"))
    })
}

fn variable(text: &str) -> Result<String, Refusal> {
    let name = text.trim();
    let start = name.strip_suffix('*').unwrap_or(name);
    if name.is_empty() || start.contains(['=', '*', ' ', '$']) {
        let advice = "use the name of a variable, like CFLAGS, or its start, like 'MY_*'";
        return Err(Refusal::value("keep_env", text, advice));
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
        assert!(variable("A=b").is_err() && variable("*_A").is_err());
        assert!(pattern("(a").unwrap_err().to_string().starts_with("--redact=(a: unclosed group;"));
        assert!(pattern("a*").unwrap_err().to_string().contains("matches empty text"));
    }
}
