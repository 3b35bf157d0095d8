//! A heat map for the analytics pages: a table of shaded cells, such as tests by day.

use maud::{Html, Output, ToHtml, html};

use crate::url::Url;

/// The most column headings that are visible.
const MAX_HEADINGS: usize = 6;

/// The look of a cell. Each differs from the others in shape or lightness as well as in colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shade {
    /// Nothing happened.
    Empty,
    /// Nothing of note happened, such as only cached results.
    Faint,
    /// Everything succeeded, or stayed within its limit.
    Good,
    /// Some runs failed, or a limit was exceeded moderately.
    Mixed,
    /// All runs failed, or a limit was far exceeded.
    Bad,
}

impl Shade {
    fn class(self) -> &'static str {
        match self {
            Self::Empty => "c-empty",
            Self::Faint => "c-faint",
            Self::Good => "c-good",
            Self::Mixed => "c-mixed",
            Self::Bad => "c-bad",
        }
    }
}

/// One cell of a [`HeatMap`].
#[derive(Clone, Debug)]
pub struct Cell {
    /// The colour and shape with which the cell is filled.
    pub shade: Shade,
    /// The tooltip; empty if nothing happened.
    pub text: String,
    /// The page with the builds or actions behind it. A cell without text is no link.
    pub url: Option<Url>,
}

/// Named rows of shaded cells. Each cell has its numbers as a tooltip, which screen readers
/// announce.
#[derive(Debug)]
pub struct HeatMap<'a> {
    heading: &'a str,
    labels: Vec<String>,
    legend: &'a [(Shade, &'a str)],
    rows: Vec<Html>,
}

impl<'a> HeatMap<'a> {
    /// A grid with a column for each label. `heading` says what the rows are.
    pub fn new(heading: &'a str, labels: Vec<String>, legend: &'a [(Shade, &'a str)]) -> Self {
        Self { heading, labels, legend, rows: Vec::new() }
    }

    /// Adds a row. The links of its cells are not tab stops, because a grid has thousands.
    pub fn row(&mut self, name: impl ToHtml, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(html! {
            tr {
                th scope="row" { (name) }
                @for (Cell { shade, text, url }, label) in cells.into_iter().zip(&self.labels) {
                    @let title = (!text.is_empty()).then(|| format!("{label}: {text}"));
                    @if let (Some(url), Some(title)) = (url, &title) {
                        td class=(shade.class()) { a href=(url) title=(title) tabindex="-1" {} }
                    } @else {
                        td class=(shade.class()) title=[title] {}
                    }
                }
            }
        });
    }
}

impl ToHtml for HeatMap<'_> {
    fn append_html_to(&self, output: &mut Output) {
        let every = self.labels.len().div_ceil(MAX_HEADINGS).max(1);
        output.push(html! {
            div.cells {
                ul.legend { @for (shade, name) in self.legend { li class=(shade.class()) { (name) } } }
                table {
                    thead { tr {
                        th { (self.heading) }
                        @for (column, label) in self.labels.iter().enumerate() {
                            // A heading too near the right edge has no room.
                            @let shown = column % every == 0 && column + every * 3 / 4 <= self.labels.len();
                            th scope="col" { span.visually-hidden[!shown] { (label) } }
                        }
                    } }
                    tbody { @for row in &self.rows { (row) } }
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cell_with_numbers_is_a_link() {
        let cell =
            |text: &str| Cell { shade: Shade::Good, text: text.into(), url: Some(Url::new("/i")) };
        let mut grid = HeatMap::new("Test", vec!["Mon".into(), "Tue".into()], &[]);
        grid.row("a", [cell("1 passed"), cell("")]);
        let html = grid.to_html().into_string();
        assert_eq!(html.matches("<a ").count(), 1);
        assert!(html.contains(r#"<a href="/i" title="Mon: 1 passed""#), "{html}");
    }
}
