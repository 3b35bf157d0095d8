//! Draws each failure of a build as a card on its overview: the reason, what earlier builds say
//! about it, then its output, command and circumstances.

use bbb_html::{KeyValues, Tone, command, copy_button, format, status_icon};
use maud::{Html, html};

use super::Failure;
use crate::action_failure::with_circumstances;
use crate::build::paging::Paged;
use crate::headline;
use crate::request::PageRequest;

/// A longer command is folded away, so that the output stays in view.
const MAX_OPEN_COMMAND_BYTES: usize = 300;
/// A longer command is cut in HTML.
const MAX_COMMAND_CHARS: usize = 10_000;

pub(in crate::build) fn draw(request: &PageRequest, failures: &Paged<Failure>) -> Html {
    html! { div.stack {
        @for failure in &failures.items { (card(request, failure)) }
        (failures.links(&request.url))
    } }
}

impl Failure {
    /// The title of a failure that belongs to no target.
    pub(in crate::build) fn general_title(&self) -> &'static str {
        if self.kind == "call" { "The call failed" } else { "The build failed" }
    }

    /// Whether a failed case has a message, which then takes the place of the test's log.
    pub(in crate::build) fn has_case_messages(&self) -> bool {
        self.cases.iter().any(|case| !case.text.is_empty())
    }
}

fn card(request: &PageRequest, failure: &Failure) -> Html {
    let title = if failure.label.is_empty() { failure.general_title() } else { &failure.label };
    let output = html! { @for output in &failure.output { (output) } };
    html! { article.card.failure {
        header {
            h2 { (status_icon(Tone::Bad, "Failed")) (format::clip(title, 200)) }
            p { (failure.message) }
        }
        (headline::draw(request, &failure.history))
        (cases(request, failure))
        @if !failure.has_case_messages() {
            (output)
        } @else if let Some(output) = bbb_html::non_empty(&output) {
            details { summary { "Log" } (output) }
        }
        @match &failure.command {
            Some(line) if line.len() <= MAX_OPEN_COMMAND_BYTES => (command(line)),
            Some(line) => details {
                summary { "Command" }
                @if line.len() <= MAX_COMMAND_CHARS { (command(line)) }
                @else { pre { (format::clip(line, MAX_COMMAND_CHARS)) } }
            },
            None => {}
        }
        @if !failure.circumstances.is_empty() {
            (with_circumstances(KeyValues::new(), failure.circumstances.iter().map(String::as_str)))
        }
        (buttons(request, failure))
    } }
}

fn cases(request: &PageRequest, failure: &Failure) -> Html {
    let more = (failure.failed_cases - failure.cases.len()) as u64;
    html! {
        @for case in &failure.cases { div.case {
            h3 {
                (request.link(&case.url, format::clip(&case.name, 200)))
                " " span.muted { (format::clip(&case.suite, 200)) }
            }
            @if !case.text.is_empty() { pre { (case.text) } }
        } }
        @if more > 0 { p { a href=[&failure.url] { (format::plural(more, "more failed case")) } } }
    }
}

fn buttons(request: &PageRequest, failure: &Failure) -> Html {
    // A test's page is part of the build. An action's is not, so a share link does not open it.
    let url = failure.url.as_ref().filter(|_| failure.kind == "test" || !request.is_restricted());
    html! { div.row {
        @if let Some(url) = url { a.button href=(url) { "Open " (failure.kind) } }
        @for output in &failure.output {
            @if let Some(url) = &output.url {
                a.button href={ (url) @if let Some(line) = url.get("line") { "#L" (line) } } {
                    "Full " (output.name)
                }
            }
        }
        @if let Some(repeat) = &failure.repeat { (copy_button("Copy Bazel command", repeat)) }
    } }
}
