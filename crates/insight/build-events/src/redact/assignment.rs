//! Finds `NAME=value` in options and console output. The `Redactor` decides what to remove.

const QUOTES: [char; 2] = ['\'', '"'];

/// What an assignment sets, judged by the text before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AssignmentContext {
    /// After an option such as `--remote_header`.
    Header,
    /// After an option such as `--test_env`, or in the `exec env -` block of a printed command.
    Environment,
    Other,
}

pub(super) struct Assignment<'a> {
    pub context: AssignmentContext,
    pub name: &'a str,
    /// All text after the `=`.
    pub rest: &'a str,
    /// The quote that opens before the name.
    quote: Option<char>,
}

impl<'a> Assignment<'a> {
    /// One assignment for each `=`, so `--define=A=b` has two.
    pub(super) fn all(text: &'a str) -> impl Iterator<Item = Self> {
        text.match_indices('=').map(|(position, _)| {
            let (before, name) = split_last_name(&text[..position]);
            let quote = before.chars().next_back().filter(|last| QUOTES.contains(last));
            Self { context: context(before, name), name, rest: &text[position + 1..], quote }
        })
    }

    /// The assignment in `--option=NAME=value`, whatever characters the name has.
    pub(super) fn in_option(option: &'a str) -> Option<Self> {
        let (option, value) = option.split_once(['=', ' '])?;
        let (name, rest) = value.split_once('=')?;
        Some(Self { context: option_context(option), name, rest, quote: None })
            .filter(|found| found.context != AssignmentContext::Other)
    }

    /// A variable whose name and value are known apart.
    pub(super) fn of_variable(name: &'a str, value: &'a str) -> Self {
        Self { context: AssignmentContext::Other, name, rest: value, quote: None }
    }

    /// Whether this is a comparison or sets a boolean.
    pub(super) fn is_trivial(&self) -> bool {
        let ends = |rest: &str| rest.chars().next().is_none_or(char::is_whitespace);
        let is_value = |value| self.rest.strip_prefix(value).is_some_and(ends);
        self.rest.starts_with('=') || ["", "0", "1", "true", "false"].into_iter().any(is_value)
    }

    /// The length of the value within running text. In the `match`, an empty arm means that the
    /// value goes on.
    pub(super) fn value_bytes(&self) -> usize {
        // Bazel prints rc options unquoted, so their values reach to the next option.
        let has_spaces = self.context != AssignmentContext::Other;
        let mut open_quote = None;
        let mut escaped = false;
        for (position, next) in self.rest.char_indices() {
            let after = &self.rest[position + next.len_utf8()..];
            match next {
                _ if escaped => {}
                _ if open_quote == Some(next) => open_quote = None,
                '\r' | '\n' if self.context == AssignmentContext::Other => return position,
                _ if open_quote.is_some() => {}
                _ if self.quote == Some(next) => return position,
                '\'' | '"' if self.rest.starts_with(next) => open_quote = Some(next),
                ' ' if self.quote.is_some() => {}
                ' ' if has_spaces && !after.starts_with(['-', '\\']) => {}
                ' ' | '\t' | '\r' | '\n' | '\x1b' => return position,
                _ => {}
            }
            escaped = !escaped && next == '\\' && open_quote != Some('\'');
        }
        self.rest.len()
    }
}

fn context(before: &str, name: &str) -> AssignmentContext {
    if name.starts_with('-') {
        return AssignmentContext::Other;
    }
    let option = before.trim_end_matches(QUOTES).strip_suffix(['=', ' ']).unwrap_or("");
    let (_, option) = split_last_name(option);
    let previous_line = before.trim_end_matches(' ').strip_suffix('\n');
    let is_continuation = previous_line.is_some_and(|line| line.trim_end().ends_with('\\'));
    if is_continuation { AssignmentContext::Environment } else { option_context(option) }
}

fn option_context(option: &str) -> AssignmentContext {
    if option.starts_with("--") && option.ends_with("_header") {
        AssignmentContext::Header
    } else if option.starts_with("--") && option.ends_with("_env") {
        AssignmentContext::Environment
    } else {
        AssignmentContext::Other
    }
}

/// Splits off the name at the end.
fn split_last_name(text: &str) -> (&str, &str) {
    let before = text.trim_end_matches(|c: char| c.is_alphanumeric() || "_-.".contains(c));
    text.split_at(before.len())
}
