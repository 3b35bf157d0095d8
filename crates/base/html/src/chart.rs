//! The web UI's bar, line and band charts, rendered on the server as SVG. Each can also show its
//! numbers as a table.
//!
//! Positions are percentages, so a chart fills any width while its text keeps its size.

mod grid;
mod scale;

use maud::{Html, Output, ToHtml, html};

pub use grid::{Cell, HeatMap, Shade};
pub use scale::Unit;

use crate::asset::Asset;
use crate::format::NONE;
use crate::table::{Column, Table};
use crate::url::Url;
use scale::Scale;

/// The style sheet that charts and grids need.
pub const CSS: Asset = crate::asset!("chart.css");

/// The most labels below a chart. Narrow screens show every second one.
const MAX_LABELS: usize = 8;
/// The part of its column that a bar covers.
const BAR_WIDTH: f64 = 0.7;
/// Indexes into the pair of values that [`Chart::extent`] returns.
const LOWER: usize = 0;
const UPPER: usize = 1;

/// How a series is drawn. Numbers select the colours `--series-1` to `--series-6`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// Bars on top of the bars of earlier series.
    Bars(usize),
    /// A line through the values, which breaks at a gap.
    Line(usize),
    /// The area between this series and the nearest earlier series that is not a `Line`. The text
    /// is its name in the legend.
    Band(&'static str),
    /// Like `Band`, but lighter.
    OuterBand(&'static str),
    /// Nothing; the lower edge of a band.
    Hidden,
}

/// Series of values over labelled columns. The axis starts at zero.
#[derive(Debug)]
pub struct Chart<'a> {
    title: &'a str,
    unit: Unit<'a>,
    heading: &'a str,
    labels: Vec<String>,
    series: Vec<Series<'a>>,
    links: Vec<Url>,
    marked: Vec<usize>,
}

#[derive(Debug)]
struct Series<'a> {
    name: &'a str,
    mark: Mark,
    values: Vec<Option<f64>>,
}

impl<'a> Chart<'a> {
    /// A chart with a column for each label. `heading` says what the labels are, such as `Day`.
    pub fn new(title: &'a str, unit: Unit<'a>, heading: &'a str, labels: Vec<String>) -> Self {
        Self {
            title,
            unit,
            heading,
            labels,
            series: Vec::new(),
            links: Vec::new(),
            marked: Vec::new(),
        }
    }

    /// Adds a value for each column; `None` leaves a gap.
    pub fn series(
        mut self,
        name: &'a str,
        mark: Mark,
        values: impl IntoIterator<Item = Option<f64>>,
    ) -> Self {
        let mut values: Vec<_> =
            values.into_iter().map(|it| it.filter(|it| it.is_finite())).collect();
        values.resize(self.labels.len(), None);
        self.series.push(Series { name, mark, values });
        self
    }

    /// Makes each column with a value a link.
    pub fn links(self, links: Vec<Url>) -> Self {
        Self { links, ..self }
    }

    /// Draws a vertical line before each of these columns.
    pub fn marked(self, columns: impl IntoIterator<Item = usize>) -> Self {
        Self { marked: columns.into_iter().collect(), ..self }
    }

    /// The horizontal position, in percent, of a place `within` a column: 0 is its left edge, 1 its
    /// right edge.
    fn x(&self, column: usize, within: f64) -> f64 {
        (column as f64 + within) * 100.0 / self.labels.len() as f64
    }

    /// The lower and upper value of what a series draws in a column.
    fn extent(&self, series: usize, column: usize) -> Option<[f64; 2]> {
        let value = self.series[series].values[column]?;
        let mut earlier = self.series[..series].iter();
        Some(match self.series[series].mark {
            Mark::Bars(_) => {
                let bars = earlier.filter(|it| matches!(it.mark, Mark::Bars(_)));
                let base: f64 = bars.filter_map(|it| it.values[column]).sum();
                [base, base + value]
            }
            Mark::Band(_) | Mark::OuterBand(_) => {
                [earlier.rfind(|it| !matches!(it.mark, Mark::Line(_)))?.values[column]?, value]
            }
            Mark::Line(_) | Mark::Hidden => [value, value],
        })
    }

    /// The outline of a series in a box of 100 × 100.
    fn path(&self, series: usize, scale: &Scale<'_>) -> String {
        let mark = self.series[series].mark;
        let points: Vec<_> = (0..self.labels.len())
            .filter_map(|column| Some((column, self.extent(series, column)?.map(|it| scale.y(it)))))
            .collect();
        // Lines and bands continue through adjacent columns. Each bar is a shape of its own.
        let joined = |&(left, _): &(usize, _), &(right, _): &(usize, _)| {
            left + 1 == right && !matches!(mark, Mark::Bars(_))
        };
        let outline = |segment: &[(usize, [f64; 2])]| {
            // A single value is as wide as a bar, because a point would be invisible.
            let corners: Vec<_> = match *segment {
                [(column, ys)] => {
                    [-0.5, 0.5].map(|side| (self.x(column, 0.5 + side * BAR_WIDTH), ys)).into()
                }
                _ => segment.iter().map(|&(column, ys)| (self.x(column, 0.5), ys)).collect(),
            };
            // A line has only the upper edge.
            let edge =
                |side: usize| corners.iter().map(move |(x, ys)| format!(" {x:.2},{:.1}", ys[side]));
            let lower = edge(LOWER).rev().filter(|_| !matches!(mark, Mark::Line(_)));
            format!("M{}", edge(UPPER).chain(lower).collect::<String>())
        };
        points.chunk_by(joined).map(outline).collect()
    }

    fn filled_columns(&self) -> impl Iterator<Item = usize> {
        (0..self.labels.len())
            .filter(|&column| self.series.iter().any(|it| it.values[column].is_some()))
    }

    fn text(&self, series: &Series<'_>, column: usize) -> String {
        series.values[column].map_or_else(|| NONE.to_owned(), |value| self.unit.format(value))
    }

    fn plot(&self) -> Html {
        let tops = |series| {
            (0..self.labels.len())
                .filter_map(move |column| Some(self.extent(series, column)?[UPPER]))
        };
        let scale =
            Scale::new(self.unit, (0..self.series.len()).flat_map(tops).fold(0.0, f64::max));
        let label_step = self.labels.len().div_ceil(MAX_LABELS).max(1);
        html! {
            svg.plot aria-hidden="true" {
                @for (y, label) in scale.ticks() {
                    line x2="100%" y1=(percent(y)) y2=(percent(y)) {}
                    text.tick x="-8" y=(percent(y)) { (label) }
                }
                @for (column, label) in self.labels.iter().enumerate().step_by(label_step) {
                    text.wide[column / label_step % 2 == 1] x=(percent(self.x(column, 0.5))) y="100%" dy="20" { (label) }
                }
                svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                    @for (index, series) in self.series.iter().enumerate() {
                        @if let Some((class, _)) = series.classes_and_legend() { path class=(class) d=(self.path(index, &scale)) {} }
                    }
                }
                @for x in self.marked.iter().map(|&column| percent(self.x(column, 0.0))) {
                    line.marked x1=(x) x2=(x) y2="100%" {}
                }
                @for column in self.filled_columns() {
                    @if let Some(url) = self.links.get(column) {
                        a href=(url) tabindex="-1" { (self.tooltip(column)) }
                    } @else {
                        (self.tooltip(column))
                    }
                }
            }
        }
    }

    fn tooltip(&self, column: usize) -> Html {
        html! {
            rect x=(percent(self.x(column, 0.0))) width=(percent(self.x(1, 0.0))) height="100%" {
                title {
                    (self.labels[column])
                    @for series in &self.series { "\n" (series.name) ": " (self.text(series, column)) }
                }
            }
        }
    }

    fn table(&self) -> Table {
        let mut columns = vec![Column::text(self.heading)];
        columns.extend(self.series.iter().map(|series| Column::number(series.name)));
        let mut table = Table::new(self.title, columns);
        for column in self.filled_columns() {
            let label = &self.labels[column];
            let label = html! { @if let Some(url) = self.links.get(column) { a href=(url) { (label) } } @else { (label) } };
            let texts: Vec<_> =
                self.series.iter().map(|series| self.text(series, column)).collect();
            let mut cells: Vec<&dyn ToHtml> = vec![&label];
            cells.extend(texts.iter().map(|text| text as &dyn ToHtml));
            table.row(&cells);
        }
        table
    }
}

impl Series<'_> {
    /// The CSS classes, and the name in the legend.
    fn classes_and_legend(&self) -> Option<(String, &str)> {
        match self.mark {
            Mark::Bars(colour) => Some((format!("series-{colour}"), self.name)),
            Mark::Line(colour) => Some((format!("stroke series-{colour}"), self.name)),
            Mark::Band(name) => Some(("band".to_owned(), name)),
            Mark::OuterBand(name) => Some(("band outer".to_owned(), name)),
            Mark::Hidden => None,
        }
    }
}

impl ToHtml for Chart<'_> {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            figure.chart aria-label=(self.title) {
                @if self.series.len() > 1 {
                    ul.legend {
                        @for (class, name) in self.series.iter().filter_map(Series::classes_and_legend) { li class=(class) { (name) } }
                    }
                }
                (self.plot())
                details { summary { "Show as a table" } (self.table()) }
            }
        });
    }
}

fn percent(value: f64) -> String {
    format!("{value:.2}%")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(columns: usize) -> Chart<'static> {
        Chart::new("Title", Unit::Count, "Day", vec!["<b>".to_owned(); columns])
    }

    #[test]
    fn bars_stack() {
        let chart = chart(1).series("a", Mark::Bars(1), [Some(1.0)]).series(
            "b",
            Mark::Bars(2),
            [Some(3.0)],
        );
        // The axis ends at 4 and y counts from the top, so `b` spans 75 to 0. A bar covers 70% of
        // its column.
        assert!(
            chart.to_html().into_string().contains("M 15.00,0.0 85.00,0.0 85.00,75.0 15.00,75.0")
        );
    }

    #[test]
    fn a_line_breaks_at_a_gap_and_shows_a_single_value() {
        let chart = chart(4).series("a", Mark::Line(1), [Some(4.0), Some(2.0), None, Some(1.0)]);
        // Each column is 25 wide, and the axis ends at 4. The single value is a line as wide as a
        // bar.
        assert!(
            chart
                .to_html()
                .into_string()
                .contains("M 12.50,0.0 37.50,50.0M 78.75,75.0 96.25,75.0\"")
        );
    }

    #[test]
    fn odd_values_and_labels_give_valid_markup() {
        for columns in 0..4 {
            let html = chart(columns)
                .series("a", Mark::Bars(1), [Some(0.0), Some(f64::NAN)])
                .to_html()
                .into_string();
            assert!(!["NaN", "inf", "<b>"].iter().any(|text| html.contains(text)), "{html}");
        }
    }
}
