//! Status icons, and bars that show proportions. Each has a shape or a label beside its colour, so
//! that colour is never the only signal.

use maud::{Html, html};

use crate::url::Url;

/// The icon and colour of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// Passed, healthy, cached: a green check mark.
    Good,
    /// Failed: a red cross.
    Bad,
    /// Flaky, degraded, incomplete: an amber triangle.
    Warn,
    /// In progress: a blue half circle.
    Running,
    /// Queued: an empty circle.
    Waiting,
    /// Skipped, cancelled, unknown: a grey dash.
    Neutral,
    /// A remark: a blue `i`.
    Info,
}

impl Tone {
    /// The CSS class that sets the variables `--tone` and `--tint`.
    pub fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Neutral => "neutral",
            Self::Info => "info",
        }
    }
}

/// An icon and its label.
pub fn status(tone: Tone, label: &str) -> Html {
    html! { span.status.(tone.class()) { (label) } }
}

/// The icon alone; `label` is its tooltip and its name for screen readers.
pub fn status_icon(tone: Tone, label: &str) -> Html {
    html! { span.status.(tone.class()) role="img" title=(label) {} }
}

/// A small bar that accompanies a number in a table.
pub fn meter(part: u64, whole: u64) -> Html {
    html! { svg.meter aria-hidden="true" { rect height="100%" width=(share(part, whole)) {} } }
}

/// One bar of up to six named parts, with a legend whose values `show` formats.
pub fn stacked_bar(parts: &[(&str, u64)], show: fn(u64) -> String) -> Html {
    linked_stacked_bar(parts, &[], show)
}

/// A [`stacked_bar`] whose parts open `urls`, in the same order.
pub fn linked_stacked_bar(parts: &[(&str, u64)], urls: &[Url], show: fn(u64) -> String) -> Html {
    let sum =
        |end: usize| parts[..end].iter().map(|&(_, value)| value).fold(0, u64::saturating_add);
    let total = sum(parts.len());
    html! {
        div {
            svg.stacked aria-hidden="true" {
                @for (index, (_, value)) in parts.iter().enumerate() {
                    a href=[urls.get(index)] tabindex="-1" {
                        rect class={ "series-" (index + 1) } height="100%"
                            x=(share(sum(index), total)) width=(share(*value, total)) {}
                    }
                }
            }
            ul.legend {
                @for (index, (name, value)) in parts.iter().enumerate() {
                    li class={ "series-" (index + 1) } {
                        @if let Some(url) = urls.get(index) { a href=(url) { (name) } } @else { (name) }
                        " " b { (show(*value)) }
                    }
                }
            }
        }
    }
}

fn share(part: u64, whole: u64) -> String {
    format!("{:.1}%", part.min(whole) as f64 * 100.0 / whole.max(1) as f64)
}
