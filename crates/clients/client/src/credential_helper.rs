//! The subcommand `get`: the credential helper protocol, by which Bazel asks for the headers of a
//! server (<https://github.com/EngFlow/credential-helper-spec>).

use std::{
    io::{self, Read as _},
    time::SystemTime,
};

use anyhow::Context as _;
use chrono::{DateTime, SecondsFormat, Utc};
use http::Uri;
use serde_json::{Value, json};

use crate::{
    address::Address,
    ci_job,
    stored_credentials::{StoredCredentials, TOKEN_CACHE_TTL},
    warn,
    workspace::Workspace,
};

const BUILD_EVENT_SERVICE_PATH: &str = "/google.devtools.build.v1.PublishBuildEvent";
const MAX_REQUEST_BYTES: u64 = 1 << 20;

/// Reads the request from stdin and returns the response. A host without stored credentials gets no
/// header.
///
/// `BBB_TOKEN` is never returned, because it names no host and Bazel also asks for the hosts of its
/// downloads.
///
/// # Errors
/// If the request is malformed, or the token cannot be read.
pub(crate) async fn run() -> anyhow::Result<String> {
    const USAGE: &str = r#"expected {"uri": "https://HOST"} on stdin, as Bazel sends it"#;
    let request: Value =
        serde_json::from_reader(io::stdin().take(MAX_REQUEST_BYTES)).context(USAGE)?;
    let uri = request["uri"].as_str().context(USAGE)?.parse::<Uri>().ok();
    let headers = match uri.as_ref().map(credentials_for).transpose()?.flatten() {
        Some(credentials) => {
            json!({ "Authorization": [format!("Bearer {}", credentials.recent_token().await?)] })
        }
        None => json!({}),
    };
    let ttl =
        if ci_job::login_id().is_some() { ci_job::HELPER_RESPONSE_TTL } else { TOKEN_CACHE_TTL };
    let expires =
        DateTime::<Utc>::from(SystemTime::now() + ttl).to_rfc3339_opts(SecondsFormat::Secs, true);
    Ok(format!("{}\n", json!({ "headers": headers, "expires": expires })))
}

fn credentials_for(uri: &Uri) -> anyhow::Result<Option<StoredCredentials>> {
    let Some(host) = uri.host() else { return Ok(None) };
    // For build events, Bazel's server passes the variables of the first job that it has served.
    // But the current folder is the workspace, in which one job runs at a time, so the folder
    // identifies the job.
    let credentials = match uri.path() {
        BUILD_EVENT_SERVICE_PATH => StoredCredentials::read_for_current_checkout(host)?,
        _ => StoredCredentials::read(host)?,
    };
    let Some(credentials) = credentials else { return Ok(None) };
    if !credentials.needs_tls {
        return Ok(Some(credentials));
    }
    // Bazel writes `https` for every gRPC server, also for one without TLS. So only the port and
    // `.bazelrc` show whether the token would travel unencrypted.
    let port = uri.port_u16().unwrap_or(443);
    if matches!(uri.scheme_str(), Some("http" | "grpc")) || !credentials.allows_port(port) {
        warn(&format!("the login for {host} needs TLS, on a port to which you have logged in"));
        return Ok(None);
    }
    // For `grpc://HOST`, Bazel names no port, as for port 443, and connects to port 80.
    let is_port = |it: &Address| it.port == port || (uri.port().is_none() && it.port == 80);
    let is_plain = |it: &Address| !it.is_tls && it.host.eq_ignore_ascii_case(host) && is_port(it);
    if Workspace::here().names_server(is_plain) {
        warn(&format!("the login for {host} needs TLS, but .bazelrc has grpc:// for that host"));
        return Ok(None);
    }
    Ok(Some(credentials))
}
