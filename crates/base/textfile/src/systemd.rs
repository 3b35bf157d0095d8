//! Reads a file as systemd's `EnvironmentFile=` does, which is stricter than
//! [`assignments`](crate::assignments).
//!
//! The rules are those of `systemd.exec(5)`. Where versions differ, this follows those before 254,
//! which continue a comment after a backslash at the end of its line.

use std::{collections::BTreeMap, iter::Peekable, str::Chars};

/// A variable that a service gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemdVariable {
    /// The number of the line on which its last assignment begins, from 1.
    pub line: usize,
    /// The value, unquoted and unescaped.
    pub value: String,
}

/// The variables that systemd sets from a file, by name. `text` must not be
/// [decoded](crate::decode), because that would remove a byte-order mark, which systemd takes as a
/// part of the first line.
pub fn systemd_variables(text: &str) -> BTreeMap<String, SystemdVariable> {
    let mut reader = EnvironmentFileReader { rest: text.chars().peekable(), line: 1 };
    let mut variables = BTreeMap::new();
    loop {
        while reader.next_if(|c| is_blank(c) || is_line_end(c)).is_some() {}
        let line = reader.line;
        match reader.rest.peek() {
            None => return variables,
            // Skips a comment.
            Some('#' | ';') => _ = reader.unquoted(),
            Some(_) => {
                let name: String =
                    std::iter::from_fn(|| reader.next_if(|c| c != '=' && !is_line_end(c)))
                        .collect();
                let name = name.trim_end_matches(is_blank);
                let value = reader.next_if(|c| c == '=').map(|_| reader.value());
                if let Some(value) = value.filter(|_| is_valid_name(name)) {
                    variables.insert(name.to_owned(), SystemdVariable { line, value });
                }
            }
        }
    }
}

struct EnvironmentFileReader<'a> {
    rest: Peekable<Chars<'a>>,
    line: usize,
}

impl EnvironmentFileReader<'_> {
    fn next_if(&mut self, is_wanted: impl Fn(char) -> bool) -> Option<char> {
        let next = self.rest.next_if(|c| is_wanted(*c))?;
        // A line ends with `\n`, `\r\n` or `\r`.
        self.line += usize::from(next == '\n' || next == '\r' && self.rest.peek() != Some(&'\n'));
        Some(next)
    }

    /// Any number of quoted parts, then the rest of the line.
    fn value(&mut self) -> String {
        let mut value = String::new();
        loop {
            while self.next_if(is_blank).is_some() {}
            match self.next_if(|c| c == '\'' || c == '"') {
                Some(quote) => value += &self.quoted(quote),
                None => return value + &self.unquoted(),
            }
        }
    }

    /// Up to the closing quote, which may be on a later line.
    fn quoted(&mut self, quote: char) -> String {
        let mut text = String::new();
        while let Some(next) = self.next_if(|_| true).filter(|c| *c != quote) {
            if next != '\\' || quote == '\'' {
                text.push(next);
                continue;
            }
            match self.next_if(|_| true) {
                Some(escaped @ ('"' | '\\' | '`' | '$')) => text.push(escaped),
                Some('\n') | None => {}
                Some(other) => text.extend(['\\', other]),
            }
        }
        text
    }

    /// Up to the end of the line. A backslash protects the next character, or joins the next line.
    fn unquoted(&mut self) -> String {
        let mut text = String::new();
        let mut trimmed_len = 0;
        while let Some(next) = self.next_if(|c| !is_line_end(c)) {
            if next == '\\' {
                text.extend(self.next_if(|_| true).filter(|c| !is_line_end(*c)));
            } else {
                text.push(next);
            }
            if !is_blank(next) {
                trimmed_len = text.len();
            }
        }
        text.truncate(trimmed_len);
        text
    }
}

const fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t')
}

const fn is_line_end(c: char) -> bool {
    matches!(c, '\n' | '\r')
}

fn is_valid_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    /// The variables as `LINE:NAME=VALUE`.
    fn read(text: &str) -> Vec<String> {
        let variables = systemd_variables(text).into_iter();
        variables.map(|(name, it)| format!("{}:{name}={}", it.line, it.value)).collect()
    }

    #[test]
    fn follows_the_manual_of_systemd() {
        for (text, expected) in [
            ("export A=1\n--b=2\nC\n1D=3\n\u{feff}E=4", &[][..]),
            ("A=1\r\nA=2\r\n; B=3", &["2:A=2"]),
            (" A = x  # y \nB=", &["1:A=x  # y", "2:B="]),
            (r#"A=a\d\\"b""#, &[r#"1:A=ad\"b""#]),
            (r#"A="a\d\\\"\$" 'b\\' c"#, &[r#"1:A=a\d\"$b\\c"#]),
            ("A=a\\\nb\nB='c\nC=d'", &["1:A=ab", "3:B=c\nC=d"]),
            ("# a \\\nA=1\nB=2", &["3:B=2"]),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn single_quotes_protect_any_value(name in "[A-Z_]{1,8}", value in "[ -&(-~ä]{0,20}") {
            let text = format!("# a=b\n\n{name}='{value}'\n");
            prop_assert_eq!(read(&text), [format!("3:{name}={value}")]);
        }

        #[test]
        fn any_text_gives_valid_names_on_its_own_lines(text in "[A=#'\"\\\\ \n\rä]{0,40}") {
            let lines = crate::decode(text.as_bytes());
            for (name, variable) in systemd_variables(&text) {
                let line = lines.lines().nth(variable.line - 1).unwrap();
                prop_assert!(is_valid_name(&name) && line.trim_start().starts_with(&name));
            }
        }
    }
}
