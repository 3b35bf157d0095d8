//! The web UI's basic content blocks: sections, banners, empty states, copyable commands, key
//! figures and key-value lists. A page and a section space their children evenly.

use maud::{Markup, Render, html};

use crate::controls::copy_button;
use crate::status::Tone;

/// A part of a page under a heading.
pub fn section(title: &str, body: impl Render) -> Markup {
    section_with(title, "", body)
}

/// A [`section`] with a remark or link opposite its heading.
pub fn section_with(title: &str, aside: impl Render, body: impl Render) -> Markup {
    html! { section { header { h2 { (title) } div.muted { (aside) } } (body) } }
}

/// A message that the reader should not miss: what happened, then what to do.
pub fn banner(tone: Tone, title: &str, detail: impl Render) -> Markup {
    html! { div.banner.(tone.class()) { div { strong { (title) } div { (detail) } } } }
}

/// Replaces content that does not exist, and says how to get some.
pub fn empty(title: &str, next_step: impl Render) -> Markup {
    html! { div.empty { strong { (title) } div.stack { (next_step) } } }
}

/// A command or flags with a copy button. The caller quotes for the shell.
pub fn command(text: &str) -> Markup {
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
pub struct Figures(Vec<Markup>);

impl Figures {
    /// An empty row.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a number, with a note below it that may be empty.
    pub fn figure(mut self, label: &str, value: impl Render, note: impl Render) -> Self {
        self.0.push(html! { div { dt { (label) } dd.value { (value) } dd.note { (note) } } });
        self
    }
}

impl Render for Figures {
    fn render(&self) -> Markup {
        html! { dl.figures { @for figure in &self.0 { (figure) } } }
    }
}

/// Names beside their values.
#[derive(Debug, Default)]
pub struct KeyValues(Vec<Markup>);

impl KeyValues {
    /// An empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a row, unless `value` renders as nothing.
    pub fn row(mut self, key: impl Render, value: impl Render) -> Self {
        let value = value.render();
        if !value.0.is_empty() {
            self.0.push(html! { dt { (key) } dd { (value) } });
        }
        self
    }

    /// Adds a row if there is a value.
    pub fn optional(self, key: &str, value: Option<impl Render>) -> Self {
        self.row(key, html! { @if let Some(value) = value { (value) } })
    }
}

impl Render for KeyValues {
    fn render(&self) -> Markup {
        html! { dl.pairs { @for row in &self.0 { (row) } } }
    }
}
