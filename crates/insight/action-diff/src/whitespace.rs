//! Describes differences that a reader cannot see in a diff: line endings, trailing whitespace and
//! byte order marks.

const BYTE_ORDER_MARK: char = '\u{feff}';

/// What happened to a file, to follow its path in a sentence, if the texts differ only invisibly.
pub(crate) fn invisible_change(before: &str, after: &str) -> Option<&'static str> {
    let lacks_newline = |whole: &str, part| {
        whole.strip_suffix("\r\n").or(whole.strip_suffix('\n')) == Some(part)
            && !str::ends_with(part, '\n')
    };
    let trimmed = |text| str::lines(text).map(str::trim_end);
    let words = |text| str::lines(text).map(|line| line.split_whitespace().collect::<Vec<_>>());
    Some(if lacks_newline(before, after) {
        "lost its final newline"
    } else if lacks_newline(after, before) {
        "gained a final newline"
    } else if before.strip_prefix(BYTE_ORDER_MARK) == Some(after) {
        "lost its byte order mark"
    } else if after.strip_prefix(BYTE_ORDER_MARK) == Some(before) {
        "gained a byte order mark"
    } else if before.lines().eq(after.lines()) {
        "changed only in its line endings"
    } else if trimmed(before).eq(trimmed(after)) {
        "changed only in trailing whitespace"
    } else if words(before).eq(words(after)) {
        "changed only in whitespace"
    } else {
        return None;
    })
}

/// Describes the whitespace at the end of a line or value, such as `2 trailing spaces`.
pub fn trailing_whitespace(text: &str) -> Option<String> {
    let end = &text[text.trim_end().len()..];
    Some(match end.len() {
        0 => return None,
        _ if end.bytes().any(|byte| byte != b' ') => format!("ends with {end:?}"),
        1 => "trailing space".to_owned(),
        count => format!("{count} trailing spaces"),
    })
}

/// Which traits of line ends differ between two texts, and so deserve a note.
pub(crate) struct LineEnds {
    has_both_endings: bool,
    final_newline_differs: bool,
}

impl LineEnds {
    pub(crate) fn of(before: &[&str], after: &[&str]) -> Self {
        let ended = || before.iter().chain(after).filter(|line| line.ends_with('\n'));
        let crlf_lines = ended().filter(|line| line.ends_with("\r\n")).count();
        let has_newline = |lines: &[&str]| lines.last().is_none_or(|last| last.ends_with('\n'));
        Self {
            has_both_endings: crlf_lines > 0 && crlf_lines < ended().count(),
            final_newline_differs: has_newline(before) != has_newline(after),
        }
    }

    /// What is invisible in a changed line, which still has its ending. Empty if nothing is.
    pub(crate) fn note(&self, line: &str) -> String {
        let ending = match line {
            _ if line.ends_with("\r\n") => self.has_both_endings.then_some("CRLF"),
            _ if line.ends_with('\n') => self.has_both_endings.then_some("LF"),
            _ => self.final_newline_differs.then_some("no newline at the end of the file"),
        };
        let mark = line.starts_with(BYTE_ORDER_MARK).then_some("byte order mark");
        let trailing = trailing_whitespace(without_ending(line));
        [mark, trailing.as_deref(), ending].into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

pub(crate) fn without_ending(line: &str) -> &str {
    line.strip_suffix("\r\n").or(line.strip_suffix('\n')).unwrap_or(line)
}
