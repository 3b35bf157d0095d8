//! The forms in which programs print a secret.

/// A part of a secret is masked from this length on. pytest shortens a long value to that many
/// characters of each end.
const PART_CHARS: usize = 12;

/// `text` as it is, and as in the string literals of a failed assertion or a shell.
pub(crate) fn spellings(text: &str) -> Vec<String> {
    let literal = |text: &str, quote: char| {
        let text = text.replace('\\', r"\\").replace(quote, &format!(r"\{quote}"));
        text.replace('\t', r"\t").replace('\r', r"\r").replace('\n', r"\n")
    };
    let unicode = |character: char| {
        Vec::from_iter(
            character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!(r"\u{unit:04x}")),
        )
        .concat()
    };
    let json = literal(text, '"');
    let ascii_json = escape(&json, |c| (!c.is_ascii()).then(|| unicode(c)));
    let python = literal(text, '\'');
    let python_bytes = escape(&python, |c| {
        (!c.is_ascii()).then(|| c.to_string().as_bytes().escape_ascii().to_string())
    });
    let json_in_python = literal(&ascii_json, '\'');
    let go_json = escape(&json, |c| "<>&".contains(c).then(|| unicode(c)));
    let php_json = ascii_json.replace('/', r"\/");
    let shell_export = escape(text, |c| "$`\"\\".contains(c).then(|| format!(r"\{c}")));
    let shell_trace = text.replace('\'', r"'\''");
    // Bazel sends an option with its UTF-8 read as Latin-1.
    let latin_1 = text.bytes().map(char::from).collect();
    vec![
        text.into(),
        json,
        ascii_json,
        python,
        python_bytes,
        json_in_python,
        go_json,
        php_json,
        shell_export,
        shell_trace,
        latin_1,
    ]
}

fn escape(text: &str, escaped: impl Fn(char) -> Option<String>) -> String {
    text.chars().map(|c| escaped(c).unwrap_or_else(|| c.into())).collect()
}

/// The parts of `text` that have [`PART_CHARS`] characters of one line.
pub(crate) fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).flat_map(|line| {
        let bounds = || line.char_indices().map(|(at, _)| at).chain([line.len()]);
        bounds().zip(bounds().skip(PART_CHARS)).map(|(start, end)| &line[start..end])
    })
}
