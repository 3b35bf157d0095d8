//! The end of what an action printed: from its worker while it runs, from the CAS afterwards.

use std::time::Duration;

use bbb_digest::Digest;
use bbb_html::{Url, ansi, format, section_with};
use bbb_logs::Logs;
use bbb_reapi::Resource;
use futures::StreamExt;
use maud::{Markup, html};
use serde::Serialize;
use tokio::time::timeout;

use crate::error::Result;
use crate::stored::Stored;
use crate::urls;

const TAIL_BYTES: usize = 32 << 10;
/// A growing log does not say where it ends for now. A pause of this length is taken as the end.
const PAUSE: Duration = Duration::from_millis(150);
const MAX_READ_TIME: Duration = Duration::from_secs(2);

#[derive(Default, Serialize)]
pub(super) struct Output {
    /// The end of the output. Empty despite a size if it is no longer in the cache.
    tail: String,
    size_bytes: u64,
    /// The whole output, once the action has ended.
    url: Option<Url>,
}

impl Output {
    /// What the log with this resource name holds now; nothing if it cannot be read yet.
    pub(super) async fn live(logs: &dyn Logs, resource: &str) -> Self {
        let Ok(Resource::Log(log)) = Resource::parse(resource) else { return Self::default() };
        let mut tail = Vec::new();
        let mut size_bytes = 0;
        let read = async {
            let Ok(mut chunks) = logs.read(&log, 0).await else { return };
            while let Ok(Some(Ok(chunk))) = timeout(PAUSE, chunks.next()).await {
                size_bytes += chunk.len() as u64;
                tail.extend_from_slice(&chunk);
                tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
            }
        };
        // An action that prints without a pause is shown as far as it was read.
        let _ = timeout(MAX_READ_TIME, read).await;
        Self { size_bytes, ..Self::inline(&tail) }
    }

    /// The output of a result, which has a `digest`, `inline` bytes, or neither.
    pub(super) async fn stored(
        stored: &Stored,
        digest: Option<Digest>,
        inline: &[u8],
        name: &str,
    ) -> Result<Self> {
        let Some(digest) = digest else { return Ok(Self::inline(inline)) };
        let size_bytes = digest.size_bytes();
        let limit = TAIL_BYTES as u64;
        match stored.read(digest, size_bytes.saturating_sub(limit), limit).await {
            Err(bbb_cas::Error::Missing(_)) => Ok(Self { size_bytes, ..Self::default() }),
            tail => {
                let url = Some(urls::raw(&stored.instance, &digest, name));
                Ok(Self { size_bytes, url, ..Self::inline(&tail?) })
            }
        }
    }

    fn inline(bytes: &[u8]) -> Self {
        let tail = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        Self { tail: tail.into_owned(), size_bytes: bytes.len() as u64, url: None }
    }

    /// A section, or nothing if there is no output.
    pub(super) fn draw(&self, title: &str) -> Markup {
        let aside = html! {
            div.row {
                @if self.size_bytes > TAIL_BYTES as u64 { span { "The end of " (format::bytes(self.size_bytes)) } }
                @if let Some(url) = &self.url { a href=(url) { "Raw" } }
            }
        };
        let text = html! {
            @if self.tail.is_empty() {
                p.muted { "It is no longer in the cache." }
            } @else {
                div.scroll data-follow tabindex="0" { (ansi::block(self.tail.as_bytes())) }
            }
        };
        html! { @if self.size_bytes > 0 { (section_with(title, aside, text)) } }
    }
}
