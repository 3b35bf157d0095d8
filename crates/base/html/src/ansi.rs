//! Converts terminal output with ANSI escape sequences to HTML, for the logs in the web UI.
//!
//! The result is what a terminal shows at the end: carriage returns, erasing and cursor movement
//! (ECMA-48) are applied, so progress bars leave only their last state. Colours and text attributes
//! become class names from a fixed set. Every other sequence is dropped, hyperlinks included.
//! Time and memory are linear in the input.

mod screen;
mod style;
mod terminal;
#[cfg(test)]
mod tests;

use maud::{Html, html};

pub use screen::{Line, Screen};
pub use style::Style;
pub use terminal::{MAX_COLUMNS, parse};

/// The stylesheet for the class names that this module writes.
pub const CSS: crate::Asset = crate::asset!("ansi.css");

/// All of `output` as a `<pre>` element.
pub fn block(output: &[u8]) -> Html {
    tail(output, usize::MAX)
}

/// The last `lines` lines of `output` as a `<pre>` element.
pub fn tail(output: &[u8], lines: usize) -> Html {
    let screen = parse(output);
    html! {
        pre.term {
            @for line in screen.lines().skip(screen.len().saturating_sub(lines)) { (line) "\n" }
        }
    }
}
