//! The subcommand `get`: the credential helper protocol, by which Bazel asks for the headers of a server
//! (<https://github.com/EngFlow/credential-helper-spec>).

use std::{
    io::{self, Read as _},
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use chrono::{DateTime, SecondsFormat, Utc};
use http::Uri;
use serde_json::{Value, json};

use crate::stored_login::StoredLogin;

/// How long Bazel may reuse an answer. It is well within the five minutes of GitHub's tokens.
const REUSE_FOR: Duration = Duration::from_mins(1);
const MAX_REQUEST_BYTES: u64 = 1 << 20;

/// Reads the request from stdin and returns the response. A host without a login gets no header.
///
/// # Errors
/// If the request is malformed, or the token cannot be read.
pub(crate) async fn run() -> anyhow::Result<String> {
    const USAGE: &str = r#"expected {"uri": "https://HOST"} on stdin, as Bazel sends it"#;
    let request: Value =
        serde_json::from_reader(io::stdin().take(MAX_REQUEST_BYTES)).context(USAGE)?;
    let uri = request["uri"].as_str().context(USAGE)?.parse::<Uri>().ok();
    let is_plain =
        uri.as_ref().is_some_and(|uri| matches!(uri.scheme_str(), Some("http" | "grpc")));
    let login = uri.as_ref().and_then(Uri::host).map(StoredLogin::read).transpose()?.flatten();
    let headers = match login.filter(|login| !(login.needs_tls && is_plain)) {
        Some(login) => {
            json!({ "Authorization": [format!("Bearer {}", login.source.token().await?)] })
        }
        None => json!({}),
    };
    let expires = DateTime::<Utc>::from(SystemTime::now() + REUSE_FOR)
        .to_rfc3339_opts(SecondsFormat::Secs, true);
    Ok(format!("{}\n", json!({ "headers": headers, "expires": expires })))
}
