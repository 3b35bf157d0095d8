//! Writes Starlark values, for the files of both Bazel and Buck2.

/// A string for Starlark or `.bazelrc`.
pub(crate) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

/// The value of an attribute, laid out as Buildifier does.
pub(crate) fn dict<'a>(entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let entry = |(key, value)| format!("{}: {}", quoted(key), quoted(value));
    let entries = Vec::from_iter(entries.into_iter().map(entry));
    if entries.is_empty() {
        return "{}".to_owned();
    }
    format!("{{\n        {},\n    }}", entries.join(",\n        "))
}
