//! The result of parsing terminal output: finished lines of styled text, which pages search, cut
//! and render as HTML.

use maud::{Output, ToHtml};

use super::style::Style;

/// The lines that some output left on a terminal.
#[derive(Debug, Default)]
pub struct Screen {
    /// All lines, each followed by a line feed.
    text: String,
    /// The offset of each line feed in `text`.
    line_ends: Vec<usize>,
    /// The offsets in `text` at which the style changes.
    changes: Vec<StyleChange>,
}

#[derive(Clone, Copy, Debug)]
struct StyleChange {
    offset: usize,
    style: Style,
}

/// One line of a [`Screen`]. It renders as escaped text and `<span>` elements, without a line feed.
#[derive(Clone, Copy, Debug)]
pub struct Line<'a> {
    screen: &'a Screen,
    start: usize,
    end: usize,
}

impl Screen {
    /// The number of lines.
    pub fn len(&self) -> usize {
        self.line_ends.len()
    }

    /// Whether there are no lines.
    pub fn is_empty(&self) -> bool {
        self.line_ends.is_empty()
    }

    /// The memory that the lines take.
    pub fn memory_bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.line_ends) + size_of_val(&*self.changes)
    }

    /// All lines without styles, each followed by a line feed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The line at `index`, counted from 0.
    pub fn line(&self, index: usize) -> Option<Line<'_>> {
        (index < self.len()).then(|| self.line_at(index))
    }

    /// All lines in order.
    pub fn lines(&self) -> impl DoubleEndedIterator<Item = Line<'_>> + ExactSizeIterator {
        (0..self.len()).map(|index| self.line_at(index))
    }

    fn line_at(&self, index: usize) -> Line<'_> {
        let start = index.checked_sub(1).map_or(0, |previous| self.line_ends[previous] + 1);
        Line { screen: self, start, end: self.line_ends[index] }
    }

    pub(super) fn push_line(&mut self, cells: &[(char, Style)]) {
        let mut current = self.changes.last().map(|change| change.style);
        for &(character, style) in cells {
            if current != Some(style) {
                self.changes.push(StyleChange { offset: self.text.len(), style });
                current = Some(style);
            }
            self.text.push(character);
        }
        self.line_ends.push(self.text.len());
        self.text.push('\n');
    }
}

impl<'a> Line<'a> {
    /// The text without styles. It has no control characters other than tabs.
    pub fn text(self) -> &'a str {
        &self.screen.text[self.start..self.end]
    }

    /// The pieces of the text with their styles.
    pub fn spans(self) -> impl Iterator<Item = (&'a str, Style)> {
        let Screen { text, changes, .. } = self.screen;
        let first = changes.partition_point(|change| change.offset <= self.start).saturating_sub(1);
        (first..changes.len()).map_while(move |index| {
            let StyleChange { offset, style } = changes[index];
            let start = offset.max(self.start);
            let end = changes.get(index + 1).map_or(self.end, |next| next.offset.min(self.end));
            (start < end).then(|| (&text[start..end], style))
        })
    }
}

impl ToHtml for Line<'_> {
    fn append_html_to(&self, output: &mut Output) {
        for (text, style) in self.spans() {
            let classes = style.classes().collect::<Vec<_>>().join(" ");
            if classes.is_empty() {
                output.push(text);
            } else {
                output.push(maud::html! { span class=(classes) { (text) } });
            }
        }
    }
}
