//! Finds the calls in a Starlark file such as `MODULE.bazel`. It reads arguments that are string
//! literals, and evaluates nothing.

/// The tokens of a Starlark file.
pub struct Starlark<'a>(Vec<&'a str>);

/// The tokens between the parentheses of a call.
#[derive(Clone, Copy)]
pub struct StarlarkCall<'a>(&'a [&'a str]);

impl<'a> Starlark<'a> {
    /// Accepts any text.
    pub fn new(text: &'a str) -> Self {
        Self(tokens(text))
    }

    /// The calls of `function`, in their order.
    pub fn calls(&self, function: &str) -> impl Iterator<Item = StarlarkCall<'_>> {
        self.0.split(|it| *it == ")").filter_map(move |part| {
            let at = part.windows(2).position(|it| it == [function, "("])?;
            Some(StarlarkCall(&part[at + 2..]))
        })
    }
}

impl<'a> StarlarkCall<'a> {
    /// All string literals among the arguments.
    pub fn strings(self) -> impl Iterator<Item = &'a str> {
        self.0.iter().copied().filter_map(unquoted)
    }

    /// The keyword argument `name`, which is empty if it is absent. `None` if it is no string.
    pub fn string(self, name: &str) -> Option<&'a str> {
        self.0.windows(3).find(|it| it[..2] == [name, "="]).map_or(Some(""), |it| unquoted(it[2]))
    }
}

/// Splits Starlark into names, strings with their quotes, and single characters. Drops comments and
/// spaces.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_name = |it: char| it.is_alphanumeric() || it == '_' || it == '.';
    let mut all = Vec::new();
    while let Some(first) = text.chars().next() {
        let len = match first {
            '#' => text.find('\n'),
            '"' | '\'' => string_len(text),
            _ if is_name(first) => text.find(|it| !is_name(it)),
            _ => Some(first.len_utf8()),
        };
        let (token, rest) = text.split_at(len.unwrap_or(text.len()));
        if first != '#' && !first.is_whitespace() {
            all.push(token);
        }
        text = rest;
    }
    all
}

/// The length of the string literal with which `text` begins, if it is closed.
fn string_len(text: &str) -> Option<usize> {
    let quote = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|it| text.starts_with(it))?;
    let mut characters = text.char_indices().skip(quote.len());
    loop {
        match characters.next()? {
            (_, '\\') => _ = characters.next(),
            (at, _) if text[at..].starts_with(quote) => return Some(at + quote.len()),
            _ => {}
        }
    }
}

fn unquoted(token: &str) -> Option<&str> {
    token.starts_with(['"', '\'']).then(|| token.trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn finds_a_call_but_not_its_text_in_comments_or_strings(
            value in "[a-zä#()=, ]{1,10}",
            quote in "'|\"|\"{3}",
            gap in "( |\n|# it's f\\(\\)\n){0,3}",
        ) {
            let literal = format!("{quote}{value}{quote}");
            let text = ["'\\'f()'", "f", "(", "a", "=", &literal, ",", "b", "=", "None", ")"].join(&gap);
            let file = Starlark::new(&text);
            let found = Vec::from_iter(file.calls("f").map(|it| ["a", "b", "c"].map(|name| it.string(name))));
            prop_assert_eq!(found, [[Some(value.as_str()), None, Some("")]]);
        }
    }
}
