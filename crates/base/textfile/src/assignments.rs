//! Reads a file of `NAME=VALUE` lines, as shells and systemd's `EnvironmentFile=` write them.

/// One line of such a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment<'a> {
    /// The number of the line, from 1.
    pub line: usize,
    /// The text before `=`, without a leading `export`.
    pub name: &'a str,
    /// The text after `=`, without spaces and one pair of quotes around it. `None` if the line has
    /// no `=`.
    pub value: Option<&'a str>,
}

/// The lines of `text` that are neither blank nor comments. As for systemd, `#` and `;` start a
/// comment only at the beginning of a line. Nothing is expanded or unescaped.
pub fn assignments(text: &str) -> impl Iterator<Item = Assignment<'_>> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, text)| !text.is_empty() && !text.starts_with(['#', ';'])).map(
        |(line, text)| {
            let text = text.strip_prefix("export ").unwrap_or(text).trim_start();
            match text.split_once('=') {
                Some((name, value)) => {
                    Assignment { line, name: name.trim_end(), value: Some(unquoted(value.trim())) }
                }
                None => Assignment { line, name: text, value: None },
            }
        },
    )
}

fn unquoted(value: &str) -> &str {
    let inside = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_way_to_write_a_line_gives_the_same_assignment(
            name in "[A-Z_]{1,8}",
            value in "([!#-&(-~]([ -~]{0,10}[!-~])?)?",
            start in "[ \t]{0,2}(export )?",
            space in " ?",
            quote in "['\"]?",
        ) {
            let text = format!("# a=b\n\n{start}{name}{space}={space}{quote}{value}{quote} \n; c=d");
            let expected = Assignment { line: 3, name: &name, value: Some(&value) };
            prop_assert_eq!(assignments(&text).collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn a_line_without_a_value_is_reported() {
        let found: Vec<_> = assignments("--write_back").collect();
        assert_eq!(found, [Assignment { line: 1, name: "--write_back", value: None }]);
    }
}
