//! Reads a text in which XML or HTML may have escaped any character, as in a test's report.

use std::ops::Range;

/// No longer escape is recognized.
pub(crate) const MAX_ESCAPE_BYTES: usize = 16;

/// Ends a CDATA section and begins the next, which is how `]]>` is written in one.
const CDATA_BREAK: &[u8] = b"]]><![CDATA[";

/// A text without its escapes.
#[derive(Default)]
pub(crate) struct Unescaped {
    pub(crate) text: Vec<u8>,
    /// In order.
    escapes: Vec<Escape>,
}

struct Escape {
    /// Its place in the original text.
    spelling: Range<usize>,
    /// Its place in the unescaped text.
    meaning: Range<usize>,
}

impl Unescaped {
    /// Reads what begins in `original` before `until`.
    pub(crate) fn of(original: &[u8], until: usize) -> Self {
        let mut this = Self::default();
        let mut copied = 0;
        for start in (0..until).filter(|&at| matches!(original[at], b'&' | b']')) {
            let rest = &original[start..];
            let mut buffer = [0; 4];
            let (length, meaning) = match reference(rest) {
                Some((length, character)) => (length, &*character.encode_utf8(&mut buffer)),
                None if rest.starts_with(CDATA_BREAK) => (CDATA_BREAK.len(), ""),
                None => continue,
            };
            this.text.extend_from_slice(&original[copied..start]);
            let before = this.text.len();
            this.text.extend_from_slice(meaning.as_bytes());
            copied = start + length;
            this.escapes.push(Escape { spelling: start..copied, meaning: before..this.text.len() });
        }
        this.text.extend_from_slice(&original[copied..until.max(copied)]);
        this
    }

    pub(crate) fn has_escapes(&self) -> bool {
        !self.escapes.is_empty()
    }

    /// Where the character at `position` of the unescaped text begins in the original.
    pub(crate) fn original_start(&self, position: usize) -> usize {
        self.after(self.escapes.partition_point(|escape| escape.meaning.end <= position), position)
    }

    /// Where the character before `position` of the unescaped text ends in the original.
    pub(crate) fn original_end(&self, position: usize) -> usize {
        self.after(self.escapes.partition_point(|escape| escape.meaning.start < position), position)
    }

    /// Moves a position of the original text to the start of the escape that it would cut.
    pub(crate) fn before_escape(&self, position: usize) -> usize {
        let cut = self.escapes.iter().rfind(|escape| escape.spelling.contains(&position));
        cut.map_or(position, |escape| escape.spelling.start)
    }

    /// Translates a position that follows the first `count` escapes.
    fn after(&self, count: usize, position: usize) -> usize {
        let last = self.escapes[..count].last();
        last.map_or(position, |last| last.spelling.end + position.saturating_sub(last.meaning.end))
    }
}

/// The length and the meaning of the character reference or entity with which `text` begins.
fn reference(text: &[u8]) -> Option<(usize, char)> {
    let text = text.strip_prefix(b"&")?;
    let end = text.iter().take(MAX_ESCAPE_BYTES).position(|byte| *byte == b';')?;
    let character = match str::from_utf8(&text[..end]).ok()? {
        "amp" => '&',
        "apos" => '\'',
        "gt" => '>',
        "lt" => '<',
        "quot" => '"',
        name => {
            let number = name.strip_prefix('#')?;
            let (digits, radix) =
                number.strip_prefix(['x', 'X']).map_or((number, 10), |digits| (digits, 16));
            char::from_u32(u32::from_str_radix(digits, radix).ok()?)?
        }
    };
    Some((end + "&;".len(), character))
}
