//! The subcommands `login` and `logout`, which store and remove the credentials that client
//! commands and Bazel's credential helper send to a host.
//!
//! Without an invitation or a token, `login` generates a token and shows a link with its hash. The
//! person signs in there, on any machine, and confirms. The token never passes through a browser.

mod bazel_helper;
mod input;
mod invited;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use http::{Method, StatusCode};

use self::bazel_helper::BazelHelper;
use crate::{
    ci_job,
    connection::Connection,
    invitation::Invitation,
    print,
    retry::RetryPolicy,
    server::ServerArgs,
    stored_credentials::{StoredCredentials, TokenSource, bearer},
    whoami,
};

const PATH: &str = "/access/login";
const MAX_WAIT: Duration = Duration::from_mins(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many digits of the token's hash the page shows.
const CODE_DIGITS: usize = 12;

/// The command line of `login`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// What `token create --invitation` has printed; - reads it from stdin
    #[arg(conflicts_with_all = ["token_file", "github_audience", "header", "server"])]
    invitation: Option<String>,
    /// With an invitation: put Bazel's lines into this file, in a marked block. They hold no secret
    /// [without a value: ~/.bazelrc]
    #[arg(long, value_name = "FILE", requires = "invitation", num_args = 0..=1, require_equals = true, default_missing_value = "~/.bazelrc")]
    bazelrc: Option<PathBuf>,
    /// Use the token in this file, which is read at each use; - reads it once from stdin [default:
    /// sign in with a browser]
    #[arg(long = "token_file", value_name = "FILE", conflicts_with = "header")]
    token_file: Option<PathBuf>,
    /// In GitHub Actions: use the job's own tokens for this audience
    #[arg(long = "github_audience", value_name = "AUDIENCE", conflicts_with_all = ["token_file", "header"])]
    github_audience: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// The command line of `logout`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct LogoutArgs {
    #[command(flatten)]
    server: ServerArgs,
}

/// Stores the credentials once the node has accepted them. Returns their permissions and the flag
/// for Bazel.
///
/// # Errors
/// If the node cannot be reached or refuses the token.
pub(crate) async fn run(
    Args { invitation, bazelrc, token_file, github_audience, server }: Args,
) -> anyhow::Result<String> {
    let started = Instant::now();
    if let Some(text) = invitation {
        let text =
            if text == "-" { input::read("invitation", Invitation::is_cut_off)? } else { text };
        let report = invited::accept(text.parse()?, server, bazelrc.as_deref()).await?;
        wait_for_helper_cache_expiry(started).await;
        return Ok(report);
    }
    let (host, origin) = server.host_and_origin()?;
    let address = server.address()?;
    let mut connection = server.connect_anonymously(RetryPolicy::DEFAULT)?;
    let source = match (token_file, github_audience) {
        (Some(path), _) if path.as_os_str() == "-" => {
            TokenSource::Token(input::read("token", |_| false)?)
        }
        (Some(path), _) => TokenSource::File(std::path::absolute(path)?),
        (None, Some(audience)) => TokenSource::of_github_job(audience.trim())?,
        (None, None) => {
            TokenSource::Token(sign_in_with_browser(connection.clone(), &origin).await?)
        }
    };
    connection.headers = bearer(&source.token().await?)?;
    let rights = connection.get_text(whoami::PATH).await?;
    StoredCredentials::write(&host, source, address.is_tls.then_some(address.port), None)?;
    wait_for_helper_cache_expiry(started).await;
    let BazelHelper { option, note } = BazelHelper::for_host(&host)?;
    let option = option.map(|option| format!("For Bazel: {option}\n")).unwrap_or_default();
    Ok(format!("{rights}{option}{note}"))
}

/// Removes the stored credentials from this machine. If they are a person's sign-in, the cluster
/// also revokes the token.
///
/// # Errors
/// If no credentials are stored, or the node cannot be reached.
pub(crate) async fn log_out(LogoutArgs { server }: LogoutArgs) -> anyhow::Result<String> {
    let (host, _) = server.host_and_origin()?;
    let credentials = StoredCredentials::read_own(&host)?
        .with_context(|| format!("you are not signed in to {host}"))?;
    if let Some(cluster) = &credentials.invited {
        invited::remove_lines(cluster)?;
    }
    let outcome = match credentials.source {
        TokenSource::Token(_) if credentials.invited.is_none() => {
            async { server.connect().await?.text(Method::DELETE, PATH).await.map(drop) }.await
        }
        _ => Ok(()),
    };
    credentials.remove()?;
    wait_for_helper_cache_expiry(Instant::now()).await;
    outcome.context("the token is gone from this machine, but works until it expires")?;
    Ok(format!("Signed out of {host}.\n"))
}

/// In a CI job, waits until Bazel's server no longer uses what the credential helper has answered
/// before `time`.
async fn wait_for_helper_cache_expiry(time: Instant) {
    if ci_job::login_id().is_some() {
        tokio::time::sleep_until((time + ci_job::HELPER_RESPONSE_TTL).into()).await;
    }
}

/// Returns a token once a person has confirmed it.
async fn sign_in_with_browser(mut connection: Connection, origin: &str) -> anyhow::Result<String> {
    // The node answers with the web UI's URL, or with an empty body if the web UI is on this port.
    let web_ui_url = connection.get_text(PATH).await?;
    let web_ui_url = if web_ui_url.is_empty() { origin } else { &web_ui_url };
    let sha256 = |bytes: &[u8]| Digest::of(Function::Sha256, bytes).hex().to_string();
    let token = format!("bbb_{}", sha256(&rand::random::<[u8; 32]>()));
    let hash = sha256(token.as_bytes());
    print(&format!(
        "Open this link on any machine, and confirm the code {}:\n{web_ui_url}/login/terminal/{hash}\n",
        &hash[..CODE_DIGITS]
    ));
    connection.headers = bearer(&token)?;
    let started = Instant::now();
    while started.elapsed() < MAX_WAIT {
        match connection.get(whoami::PATH).await? {
            (StatusCode::OK, _) => return Ok(token),
            (StatusCode::UNAUTHORIZED | StatusCode::SERVICE_UNAVAILABLE, _) => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            (status, text) => anyhow::bail!("{} ({status})", text.trim()),
        }
    }
    anyhow::bail!("nobody has confirmed the code within {} minutes", MAX_WAIT.as_secs() / 60)
}
