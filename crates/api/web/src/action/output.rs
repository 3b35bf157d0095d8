//! Reads and draws the end of an action's stdout or stderr, for the action's overview. It comes
//! from the worker's growing log while the action runs, and from the CAS afterwards. Secrets in it
//! are masked.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_html::{Url, ansi, format, section_with};
use bbb_logs::Logs;
use bbb_reapi::Resource;
use futures::StreamExt;
use maud::{Html, html};
use serde::Serialize;
use tokio::time::timeout;

use crate::addressed_blob::{AddressedBlob, digest_text};
use crate::error::Result;
use crate::excerpt::{self, Excerpt};
use crate::memo::blocking;
use crate::secrets::Secrets;
use crate::urls;

const TAIL_BYTES: usize = 32 << 10;
/// A growing log does not say where it ends for now. A pause of this length is taken as the end.
const END_OF_LOG_PAUSE: Duration = Duration::from_millis(150);
const MAX_READ_TIME: Duration = Duration::from_secs(2);

/// The end of an action's stdout or stderr.
#[derive(Default, Serialize)]
pub(crate) struct OutputTail {
    /// The end of the output. Empty despite a size if it is no longer in the cache.
    tail: String,
    size_bytes: u64,
    /// The download URL of the whole output, once the action has ended.
    url: Option<Url>,
    /// For a failed command, the lines around its first error.
    first_error: Option<Excerpt>,
}

impl OutputTail {
    /// The current end of a growing log. Empty if the log cannot be read yet.
    pub(crate) async fn live(logs: &dyn Logs, resource: &str, secrets: &Secrets) -> Self {
        Self::of_log(logs, resource, secrets, END_OF_LOG_PAUSE, MAX_READ_TIME).await
    }

    /// The end of a finished log. The timeouts are longer, because a lost worker's log is read in
    /// many small pieces.
    pub(super) async fn ended(logs: &dyn Logs, resource: &str, secrets: &Secrets) -> Self {
        Self::of_log(logs, resource, secrets, MAX_READ_TIME, 5 * MAX_READ_TIME).await
    }

    async fn of_log(
        logs: &dyn Logs,
        resource: &str,
        secrets: &Secrets,
        longest_pause: Duration,
        longest_read: Duration,
    ) -> Self {
        let Ok(Resource::Log(log)) = Resource::parse(resource) else { return Self::default() };
        let mut tail = Vec::new();
        let mut size_bytes = 0;
        let read = async {
            let Ok(mut chunks) = logs.read(&log, 0).await else { return };
            while let Ok(Some(Ok(chunk))) = timeout(longest_pause, chunks.next()).await {
                size_bytes += chunk.len() as u64;
                tail.extend_from_slice(&chunk);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            }
        };
        // An action that prints without a pause is shown as far as it was read.
        let _ = timeout(longest_read, read).await;
        Self::of_end(&tail, size_bytes, secrets)
    }

    /// The output of a result, which has a `digest`, `inline` bytes, or neither.
    pub(super) async fn from_cas(
        address: &AddressedBlob,
        digest: Option<Digest>,
        inline: &[u8],
        name: &str,
        secrets: &Secrets,
        failed: bool,
    ) -> Result<Self> {
        let Some(digest) = digest else {
            return Ok(Self::of_end(inline, inline.len() as u64, secrets));
        };
        let size_bytes = digest.size_bytes();
        let limit = TAIL_BYTES as u64;
        let read = if failed {
            excerpt::read_ends(&*address.stores.cas, digest).await
        } else {
            address.read(digest, size_bytes.saturating_sub(limit), limit).await
        };
        let bytes = match read {
            Err(bbb_store::Error::Missing(_)) => return Ok(Self { size_bytes, ..Self::default() }),
            read => read?,
        };
        let url = urls::raw(&address.instance, &digest, name);
        let url = Some(url.with("action", digest_text(&address.digest)));
        let (name, secrets) = (name.to_owned(), secrets.clone());
        blocking(move || {
            let screen = failed.then(|| secrets.screen(&bytes));
            // The 0 is the number of lines to show if no error is recognized; such an excerpt is
            // dropped.
            let first_error = screen.map(|screen| Excerpt::of_failure(&screen, 0..screen.len(), 0));
            let first_error = first_error.filter(|excerpt| excerpt.first_error.is_some());
            let first_error = first_error.map(|excerpt| excerpt.with_source(&name, url.clone()));
            Self { url, first_error, ..Self::of_end(&bytes, size_bytes, &secrets) }
        })
        .await
    }

    /// `bytes` end where the output of `size_bytes` ends.
    fn of_end(bytes: &[u8], size_bytes: u64, secrets: &Secrets) -> Self {
        let tail = &bytes[bytes.len().saturating_sub(TAIL_BYTES)..];
        let tail = excerpt::whole_lines(tail, size_bytes);
        Self { tail: secrets.output(tail), size_bytes, ..Self::default() }
    }

    /// The excerpt around the first error, to show at the top of the page. `None` if no error was
    /// recognized, or if the excerpt would only repeat the whole output.
    pub(super) fn buried_error(&self) -> Option<&Excerpt> {
        self.first_error.as_ref().filter(|excerpt| excerpt.is_partial)
    }

    /// A section, or nothing if there is no output.
    pub(crate) fn draw(&self, title: &str) -> Html {
        let aside = html! {
            div.row {
                @if self.size_bytes > TAIL_BYTES as u64 { span { "The end of " (format::bytes(self.size_bytes)) } }
                @if let Some(url) = &self.url { a href=(url) { "Raw" } }
            }
        };
        html! { @if !self.is_empty() { (section_with(title, aside, self.text())) } }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.size_bytes == 0
    }

    /// The output without a heading.
    pub(super) fn text(&self) -> Html {
        html! {
            @if self.tail.is_empty() {
                p.muted { "It is no longer in the cache." }
            } @else {
                div.scroll data-follow tabindex="0" { (ansi::block(self.tail.as_bytes())) }
            }
        }
    }
}
