//! The web UI's HTML tables. Each [`Column`] decides its alignment, its wrapping, and whether
//! narrow screens hide it.

use maud::{Markup, Render, html};

use crate::url::Url;

/// The heading and the layout of a column.
#[derive(Clone, Debug)]
pub struct Column {
    heading: Markup,
    class: Option<String>,
}

impl Column {
    /// The column that names the row. It takes the spare width, and wraps.
    pub fn main(heading: &str) -> Self {
        Self::text(heading).class("main")
    }

    /// Short text on one line.
    pub fn text(heading: &str) -> Self {
        Self { heading: heading.render(), class: None }
    }

    /// Sentences, which wrap.
    pub fn prose(heading: &str) -> Self {
        Self::text(heading).class("prose")
    }

    /// Numbers, aligned on the right.
    pub fn number(heading: &str) -> Self {
        Self::text(heading).class("num")
    }

    /// Leaves the column out on narrow screens.
    pub fn wide_only(self) -> Self {
        self.class("wide")
    }

    /// Makes the heading a link that sorts by this column.
    pub fn sortable(self, url: &Url, current: bool) -> Self {
        let heading =
            html! { a href=(url) aria-current=[current.then_some("true")] { (self.heading) } };
        Self { heading, class: self.class }
    }

    fn class(self, name: &str) -> Self {
        let class = self.class.map_or_else(|| name.to_owned(), |known| format!("{known} {name}"));
        Self { heading: self.heading, class: Some(class) }
    }
}

/// A table. If it is wider than the screen, it scrolls and the page does not.
#[derive(Debug)]
pub struct Table {
    label: String,
    columns: Vec<Column>,
    rows: Vec<Markup>,
}

impl Table {
    /// An empty table that screen readers announce as `label`.
    pub fn new(label: &str, columns: impl Into<Vec<Column>>) -> Self {
        Self { label: label.to_owned(), columns: columns.into(), rows: Vec::new() }
    }

    /// Adds a row with one cell for each column.
    pub fn row(&mut self, cells: &[&dyn Render]) {
        debug_assert_eq!(cells.len(), self.columns.len(), "cells of {}", self.label);
        self.rows.push(html! {
            tr {
                @for (cell, column) in cells.iter().zip(&self.columns) {
                    td class=[&column.class] { (cell.render()) }
                }
            }
        });
    }

    /// The table, or `otherwise` if it has no rows.
    pub fn or(&self, otherwise: Markup) -> Markup {
        if self.rows.is_empty() { otherwise } else { self.render() }
    }
}

impl Render for Table {
    fn render(&self) -> Markup {
        html! {
            div.table tabindex="0" role="group" aria-label=(self.label) {
                table {
                    thead { tr {
                        @for column in &self.columns { th class=[&column.class] { (column.heading) } }
                    } }
                    tbody { @for row in &self.rows { (row) } }
                }
            }
        }
    }
}
