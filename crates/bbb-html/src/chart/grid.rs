//! A table of shaded cells, such as tests by day.

use maud::{Markup, Render, html};

/// The most column headings that are visible.
const MAX_HEADINGS: usize = 6;

/// The look of a cell. Each differs from the others in shape or lightness as well as in colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shade {
    /// Nothing happened.
    Empty,
    /// Nothing new happened.
    Faint,
    /// All is well.
    Good,
    /// Partly bad.
    Mixed,
    /// Bad.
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

/// Named rows of shaded cells. Each cell has its numbers as a tooltip, which screen readers announce.
#[derive(Debug)]
pub struct Grid<'a> {
    heading: &'a str,
    labels: Vec<String>,
    legend: &'a [(Shade, &'a str)],
    rows: Vec<Markup>,
}

impl<'a> Grid<'a> {
    /// A grid with a column for each label. `heading` says what the rows are.
    pub fn new(heading: &'a str, labels: Vec<String>, legend: &'a [(Shade, &'a str)]) -> Self {
        Self { heading, labels, legend, rows: Vec::new() }
    }

    /// Adds a row with the shade and the text of each cell.
    pub fn row(&mut self, name: impl Render, cells: impl IntoIterator<Item = (Shade, String)>) {
        self.rows.push(html! {
            tr {
                th scope="row" { (name) }
                @for ((shade, text), label) in cells.into_iter().zip(&self.labels) {
                    td class=(shade.class()) title=[(!text.is_empty()).then(|| format!("{label}: {text}"))] {}
                }
            }
        });
    }
}

impl Render for Grid<'_> {
    fn render(&self) -> Markup {
        let every = self.labels.len().div_ceil(MAX_HEADINGS).max(1);
        html! {
            div.cells {
                ul.legend { @for (shade, name) in self.legend { li class=(shade.class()) { (name) } } }
                table {
                    thead { tr {
                        th { (self.heading) }
                        @for (column, label) in self.labels.iter().enumerate() {
                            @let shown = column % every == 0 && column + every * 3 / 4 <= self.labels.len();
                            th scope="col" { span.visually-hidden[!shown] { (label) } }
                        }
                    } }
                    tbody { @for row in &self.rows { (row) } }
                }
            }
        }
    }
}
