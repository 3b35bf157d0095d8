//! The web UI's HTML tables. Each [`Column`] decides its alignment and its wrapping.

use maud::{Html, Output, ToHtml, html};

use crate::url::Url;

const NUMBER: &str = "num";

/// The heading and the layout of a column.
#[derive(Clone, Debug)]
pub struct Column {
    heading: Html,
    /// The text of the heading.
    label: String,
    class: Option<&'static str>,
}

impl Column {
    /// The column that names the row. It takes the spare width, and wraps.
    pub fn main(heading: &str) -> Self {
        Self { class: Some("main"), ..Self::text(heading) }
    }

    /// Short text on one line.
    pub fn text(heading: &str) -> Self {
        Self { heading: heading.to_html(), label: heading.to_owned(), class: None }
    }

    /// Sentences, which wrap.
    pub fn prose(heading: &str) -> Self {
        Self { class: Some("prose"), ..Self::text(heading) }
    }

    /// Numbers, aligned on the right.
    pub fn number(heading: &str) -> Self {
        Self { class: Some(NUMBER), ..Self::text(heading) }
    }

    /// Makes the heading a link that sorts by this column.
    pub fn sortable(self, url: &Url, current: bool) -> Self {
        let heading =
            html! { a href=(url) aria-current=[current.then_some("true")] { (self.heading) } };
        Self { heading, ..self }
    }
}

/// A table. If it is wider than the screen, it scrolls and the page does not. On a phone, each row
/// of a wide table becomes a card, in which the values have their headings beside them.
#[derive(Debug)]
pub struct Table {
    label: String,
    columns: Vec<Column>,
    rows: Vec<Html>,
}

impl Table {
    /// An empty table that screen readers announce as `label`.
    pub fn new(label: &str, columns: impl Into<Vec<Column>>) -> Self {
        Self { label: label.to_owned(), columns: columns.into(), rows: Vec::new() }
    }

    /// Adds a row with one cell for each column.
    pub fn row(&mut self, cells: &[&dyn ToHtml]) {
        debug_assert_eq!(cells.len(), self.columns.len(), "cells of {}", self.label);
        let has_cards = self.has_cards();
        self.rows.push(html! {
            tr {
                @for (cell, column) in cells.iter().zip(&self.columns) {
                    td class=[column.class] data-label=[has_cards.then_some(&column.label)] { (cell.to_html()) }
                }
            }
        });
    }

    /// The table, or `otherwise` if it has no rows.
    pub fn or(&self, otherwise: Html) -> Html {
        if self.rows.is_empty() { otherwise } else { self.to_html() }
    }

    /// A phone has room for two columns, or for a name and two numbers.
    fn has_cards(&self) -> bool {
        match &self.columns[..] {
            [] | [_] | [_, _] => false,
            [_, second, third] => [second.class, third.class] != [Some(NUMBER); 2],
            _ => true,
        }
    }
}

impl ToHtml for Table {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            div.table.cards[self.has_cards()] tabindex="0" role="group" aria-label=(self.label) {
                table {
                    thead { tr {
                        @for column in &self.columns { th class=[column.class] { (column.heading) } }
                    } }
                    tbody { @for row in &self.rows { (row) } }
                }
            }
        });
    }
}
