//! What `login` remembers for a host: a token, or where to get the current one. The other client commands and the
//! credential helper read it, and give the token to that host only.

use std::{
    env, fs,
    io::{self, Write as _},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context as _;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use serde::{Deserialize, Serialize};

const GITHUB_TIMEOUT: Duration = Duration::from_secs(8);

/// The content of `HOST.json` in `buildbuildbuild/logins` of the user's folder for settings.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredLogin {
    pub(crate) source: TokenSource,
    /// Whether `login` reached the node with TLS.
    pub(crate) needs_tls: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TokenSource {
    Token(String),
    /// Read at each use, because Kubernetes replaces it.
    File(PathBuf),
    /// Asked for at each use, because these tokens last five minutes. The job's variables are stored, because a Bazel
    /// server that outlives a job runs the helper for build events with those of an earlier one.
    Github {
        url: String,
        request_token: String,
    },
}

impl StoredLogin {
    pub(crate) fn read(host: &str) -> anyhow::Result<Option<Self>> {
        let Ok(path) = path(host) else { return Ok(None) };
        let context = || format!("cannot read {}; run login again", path.display());
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(context),
            // A service often has the home of another user, or none.
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error).with_context(context),
        }
    }

    pub(crate) fn write(&self, host: &str) -> anyhow::Result<()> {
        let path = path(host)?;
        let write = || {
            let folder = path.parent().context("it has no folder")?;
            fs::create_dir_all(folder)?;
            // Only its owner can read a temporary file.
            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            anyhow::Ok(file.persist(&path).map(drop)?)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    pub(crate) fn remove(host: &str) -> anyhow::Result<()> {
        let path = path(host)?;
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }
}

impl TokenSource {
    /// The tokens for `audience` of the GitHub Actions job that runs this process.
    pub(crate) fn of_github_job(audience: &str) -> anyhow::Result<Self> {
        let variable = |name| {
            env::var(name)
                .with_context(|| format!("{name}: give the job the permission id-token: write"))
        };
        let mut url: reqwest::Url = variable("ACTIONS_ID_TOKEN_REQUEST_URL")?.parse()?;
        url.query_pairs_mut().append_pair("audience", audience);
        Ok(Self::Github {
            url: url.into(),
            request_token: variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")?,
        })
    }

    pub(crate) async fn token(&self) -> anyhow::Result<String> {
        let token = match self {
            Self::Token(token) => token.clone(),
            Self::File(path) => bbb_textfile::decode(
                &fs::read(path).with_context(|| format!("cannot read {}", path.display()))?,
            ),
            Self::Github { url, request_token } => github_token(url, request_token)
                .await
                .context("cannot get a token from GitHub Actions; run login in each job")?,
        };
        anyhow::ensure!(!token.trim().is_empty(), "the token is empty");
        Ok(token.trim().to_owned())
    }
}

/// The headers of a request with `token`.
pub(crate) fn bearer(token: &str) -> anyhow::Result<HeaderMap> {
    let value = HeaderValue::try_from(format!("Bearer {token}"))
        .context("the token is not one line of text")?;
    Ok(HeaderMap::from_iter([(AUTHORIZATION, value)]))
}

fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | NotADirectory | PermissionDenied)
}

fn path(host: &str) -> anyhow::Result<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let settings = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    let settings = settings.context("neither XDG_CONFIG_HOME nor HOME is set")?;
    // A host that `Uri` has parsed holds no slash.
    Ok(settings.join(format!("buildbuildbuild/logins/{}.json", host.to_ascii_lowercase())))
}

async fn github_token(url: &str, request_token: &str) -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct Answer {
        value: String,
    }
    let _already_installed = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().timeout(GITHUB_TIMEOUT).build()?;
    let request = client.get(url).bearer_auth(request_token);
    let body = request.send().await?.error_for_status()?.bytes().await?;
    Ok(serde_json::from_slice::<Answer>(&body)?.value)
}
