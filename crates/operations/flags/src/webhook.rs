//! `--webhook`: the URL to which the cluster posts its findings.

use std::fmt;

use reqwest::Url;

use super::{error::FlagError, raw::Flags};

/// A webhook's URL. It is the only credential that the webhook asks for, so it is never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookUrl(pub Url);

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WebhookUrl(..)")
    }
}

pub(super) fn resolve(flags: &Flags) -> Result<Option<WebhookUrl>, FlagError> {
    let Some(text) = &flags.webhook else { return Ok(None) };
    let url = Url::parse(text.trim()).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let advice = "use the URL of an incoming webhook, like https://hooks.slack.com/services/...";
    url.map(|url| Some(WebhookUrl(url))).ok_or_else(|| FlagError::value("webhook", "...", advice))
}
