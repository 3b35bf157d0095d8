//! The web UI's basic content blocks: sections, banners, empty states, copyable commands, key
//! figures and key-value lists. A page and a section space their children evenly.

use maud::{Html, Output, ToHtml, html};

use crate::controls::copy_button;
use crate::status::Tone;

/// The HTML of `content`, unless it renders as nothing.
pub fn non_empty(content: impl ToHtml) -> Option<Html> {
    let html = content.to_html().into_string();
    (!html.is_empty()).then(|| Html::from_already_escaped(html))
}

/// A part of a page under a heading.
pub fn section(title: &str, body: impl ToHtml) -> Html {
    section_with(title, "", body)
}

/// A [`section`] with a remark or link opposite its heading.
pub fn section_with(title: &str, aside: impl ToHtml, body: impl ToHtml) -> Html {
    html! { section { header { h2 { (title) } div.muted { (aside) } } (body) } }
}

/// A message that the reader should not miss: what happened, then what to do.
pub fn banner(tone: Tone, title: &str, detail: impl ToHtml) -> Html {
    html! { div.banner.(tone.class()) { div { strong { (title) } div { (detail) } } } }
}

/// Replaces content that does not exist, and says how to get some.
pub fn empty(title: &str, next_step: impl ToHtml) -> Html {
    html! { div.empty { strong { (title) } div.stack { (next_step) } } }
}

/// A command or flags with a copy button. The caller quotes for the shell.
pub fn command(text: &str) -> Html {
    html! { div.command {
        pre tabindex="0" {
            // Browsers would break a line between an option's dashes and its name, so each option
            // gets a span that keeps it together.
            @for piece in text.split_inclusive([' ', '\n']) {
                @let (word, space) = piece.split_at(piece.trim_end().len());
                @if word.trim_start_matches('\'').starts_with('-') { span { (word) } (space) } @else { (piece) }
            }
        }
        (copy_button("Copy", ""))
    } }
}

/// A row of two to six key figures.
#[derive(Debug, Default)]
pub struct Figures(Vec<Html>);

impl Figures {
    /// An empty row.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a number, with a note below it that may be empty.
    pub fn figure(mut self, label: &str, value: impl ToHtml, note: impl ToHtml) -> Self {
        self.0.push(html! { div { dt { (label) } dd.value { (value) } dd.note { (note) } } });
        self
    }
}

impl ToHtml for Figures {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { dl.figures { @for figure in &self.0 { (figure) } } });
    }
}

/// Names beside their values.
#[derive(Debug, Default)]
pub struct KeyValues(Vec<Html>);

impl KeyValues {
    /// An empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a row, unless `value` renders as nothing.
    pub fn row(mut self, key: impl ToHtml, value: impl ToHtml) -> Self {
        if let Some(value) = non_empty(value) {
            self.0.push(html! { dt { (key) } dd { (value) } });
        }
        self
    }

    /// Adds a row if there is a value.
    pub fn optional(self, key: &str, value: Option<impl ToHtml>) -> Self {
        self.row(key, html! { @if let Some(value) = value { (value) } })
    }
}

impl ToHtml for KeyValues {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { dl.pairs { @for row in &self.0 { (row) } } });
    }
}
