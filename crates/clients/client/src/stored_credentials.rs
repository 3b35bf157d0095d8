//! The credentials that `login` stores for a host: a token, or where to get the current one. The
//! other client commands and the credential helper read them, and give the token to that host only.
//!
//! The files are in `buildbuildbuild/logins` of the user's folder for settings: `HOST.json` for the
//! user, and `HOST.jobs/ID.json` for each CI job. Beside those, `ID.token` is the job's latest
//! token from GitHub, and `HASH.latest` has the id of the last job that has logged in for a
//! checkout folder, or nothing for the user. `HOST.pem` or `ID.pem` has the CA of an invitation.

use std::{
    collections::BTreeSet,
    env, fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_outbound::Proxy;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::{
    age, ci_job,
    retry::{ByteCounter, CallError, RetryPolicy, is_retryable_status, root_cause},
    tls::pem,
};

/// How long a token is reused. It is well within the five minutes of GitHub's tokens.
pub(crate) const TOKEN_CACHE_TTL: Duration = Duration::from_mins(1);
/// The files of a job that has not logged out are removed after this time. GitHub ends a job after
/// five days.
const MAX_JOB_AGE: Duration = Duration::from_hours(7 * 24);

/// The content of `HOST.json`, or of a CI job's `ID.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredCredentials {
    pub(crate) source: TokenSource,
    /// Whether `login` reached the node with TLS.
    pub(crate) needs_tls: bool,
    /// The ports on which logins to this host have found TLS. A file without them allows every
    /// port.
    #[serde(default)]
    tls_ports: BTreeSet<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) invited: Option<InvitedCluster>,
    #[serde(skip)]
    path: PathBuf,
}

/// What a login knows from its invitation.
#[derive(Serialize, Deserialize)]
pub(crate) struct InvitedCluster {
    pub(crate) server: String,
    /// The file that has got Bazel's lines.
    pub(crate) bazelrc: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TokenSource {
    Token(String),
    /// A token file. It is read at each use, because Kubernetes replaces it.
    File(PathBuf),
    /// GitHub Actions' OIDC endpoint. Tokens are requested on demand, because they last five
    /// minutes. The job's variables are stored, because a Bazel server that outlives a job runs the
    /// helper for build events with those of an earlier one.
    Github {
        url: String,
        request_token: String,
    },
}

impl StoredCredentials {
    /// The credentials of this job, or else the user's.
    pub(crate) fn read(host: &str) -> anyhow::Result<Option<Self>> {
        ci_job::login_id().map_or_else(|| Self::read_own(host), |job| Self::read_for_job(host, job))
    }

    fn read_for_job(host: &str, job: String) -> anyhow::Result<Option<Self>> {
        if let Some(own) = path(host, Some(job)).map_or(Ok(None), Self::at)? {
            return Ok(Some(own));
        }
        let Ok(path) = path(host, None) else { return Ok(None) };
        // GitHub credentials in the user's file belong to another job.
        Ok(Self::at(path)?.filter(|stored| !matches!(stored.source, TokenSource::Github { .. })))
    }

    /// The credentials that [`StoredCredentials::write`] would replace.
    pub(crate) fn read_own(host: &str) -> anyhow::Result<Option<Self>> {
        path(host, ci_job::login_id()).map_or(Ok(None), Self::at)
    }

    /// Like [`StoredCredentials::read`], for a process whose variables may be those of an earlier
    /// job: takes the job that has last logged in for the current folder.
    pub(crate) fn read_for_current_checkout(host: &str) -> anyhow::Result<Option<Self>> {
        let latest = || {
            let own = path(host, Some(ci_job::login_id()?)).ok()?;
            let here = env::current_dir().ok()?;
            let job_files =
                here.ancestors().filter_map(|folder| latest_job_file(host, folder).ok());
            let modified = |file: &Path| file.metadata().and_then(|it| it.modified()).ok();
            let job_file = job_files.max_by_key(|job_file| modified(job_file))?;
            fs::read_to_string(&job_file).ok().filter(|_| modified(&job_file) >= modified(&own))
        };
        latest().map_or_else(|| Self::read(host), |job| Self::read_for_job(host, job))
    }

    /// The server of the last invitation that this job or the user has accepted.
    pub(crate) fn invited_server() -> Option<String> {
        let files = files_beside(&path("HOST", None).ok()?);
        let hosts = files.iter().filter_map(|file| file.file_stem()?.to_str());
        let logins = hosts.filter_map(|host| Self::read(host).ok()?);
        let servers = logins.filter_map(|it| Some((age(&it.path), it.invited?.server)));
        servers.min().map(|(_, server)| server)
    }

    /// Stores the credentials of this job, or outside of one the user's. `tls_port` is the node's
    /// port, if it has TLS.
    pub(crate) fn write(
        host: &str,
        source: TokenSource,
        tls_port: Option<u16>,
        invited: Option<InvitedCluster>,
    ) -> anyhow::Result<Self> {
        let job = ci_job::login_id();
        let path = path(host, job.clone())?;
        let earlier = Self::read_own(host).ok().flatten().filter(|_| tls_port.is_some());
        let stored = Self {
            source,
            needs_tls: tls_port.is_some(),
            tls_ports: earlier.into_iter().flat_map(|it| it.tls_ports).chain(tls_port).collect(),
            invited,
            path,
        };
        if job.is_some() {
            let is_old = |file: &PathBuf| age(file).is_some_and(|age| age > MAX_JOB_AGE);
            let old = files_beside(&stored.path).into_iter().filter(is_old);
            for file in old.chain([stored.token_path()]) {
                let _absent = fs::remove_file(file);
            }
        }
        write_secret(&stored.path, &serde_json::to_vec(&stored)?)?;
        let Some(checkout) = ci_job::checkout() else { return Ok(stored) };
        let job_file = latest_job_file(host, &checkout)?;
        // `HOST.jobs` exists only once a CI job has logged in. Before that, no `.latest` file is
        // needed.
        if job_file.parent().is_some_and(Path::is_dir) {
            write_secret(&job_file, job.unwrap_or_default().as_bytes())?;
        }
        Ok(stored)
    }

    /// Replaces the CAs of the login.
    pub(crate) fn write_authorities(&self, all: &[CertificateDer<'_>]) -> anyhow::Result<()> {
        let path = self.path.with_extension("pem");
        if all.is_empty() {
            let _absent = fs::remove_file(path);
            return Ok(());
        }
        write_secret(
            &path,
            all.iter().map(|it| pem("CERTIFICATE", it)).collect::<String>().as_bytes(),
        )
    }

    /// `None` if the login has no CA of its own.
    pub(crate) fn authorities_file(&self) -> Option<PathBuf> {
        Some(self.path.with_extension("pem")).filter(|path| path.exists())
    }

    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        self.write_authorities(&[])?;
        let _absent = fs::remove_file(self.token_path());
        fs::remove_file(&self.path)
            .with_context(|| format!("cannot remove {}", self.path.display()))
    }

    /// Whether the token may go to `port` for a client that does not say whether it uses TLS.
    pub(crate) fn allows_port(&self, port: u16) -> bool {
        self.tls_ports.is_empty() || self.tls_ports.contains(&port)
    }

    /// A token that may be [`TOKEN_CACHE_TTL`] old, so that GitHub is not asked each time that
    /// Bazel asks.
    pub(crate) async fn recent_token(&self) -> anyhow::Result<String> {
        // Only GitHub's tokens are cached, and only in a CI job: elsewhere, a new `login` would not
        // remove the stale token file.
        if !matches!(self.source, TokenSource::Github { .. }) || ci_job::login_id().is_none() {
            return self.source.token().await;
        }
        let path = self.token_path();
        if age(&path).is_some_and(|age| age < TOKEN_CACHE_TTL)
            && let Ok(token) = fs::read_to_string(&path)
        {
            return Ok(token);
        }
        let token = self.source.token().await?;
        let _asks_again = write_secret(&path, token.as_bytes());
        Ok(token)
    }

    fn token_path(&self) -> PathBuf {
        self.path.with_extension("token")
    }

    fn at(path: PathBuf) -> anyhow::Result<Option<Self>> {
        let context = || format!("cannot read {}; run login again", path.display());
        let stored: Self = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(context)?,
            // A service often has the home of another user, or none, so an inaccessible file counts
            // as absent.
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => return Err(error).with_context(context),
        };
        Ok(Some(Self { path, ..stored }))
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
                .context("cannot get a token from GitHub Actions")?,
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

fn path(host: &str, job: Option<String>) -> anyhow::Result<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let settings = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    let settings = settings.context("neither XDG_CONFIG_HOME nor HOME is set")?;
    // A host that `Uri` has parsed holds no slash, so it is safe as a file name.
    let host = host.to_ascii_lowercase();
    let name = job.map_or(format!("{host}.json"), |job| format!("{host}.jobs/{job}.json"));
    Ok(settings.join("buildbuildbuild/logins").join(name))
}

fn latest_job_file(host: &str, checkout: &Path) -> anyhow::Result<PathBuf> {
    let hash = Digest::of(Function::Sha256, checkout.as_os_str().as_encoded_bytes()).hex();
    Ok(path(host, Some(hash.to_string()))?.with_extension("latest"))
}

fn files_beside(path: &Path) -> Vec<PathBuf> {
    let entries = path.parent().and_then(|folder| fs::read_dir(folder).ok());
    entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn write_secret(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let write = || {
        let folder = path.parent().context("it has no folder")?;
        fs::create_dir_all(folder)?;
        anyhow::Ok(bbb_textfile::replace(path, content, bbb_textfile::Replacement::default())?)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

async fn github_token(url: &str, request_token: &str) -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        value: String,
    }
    bbb_outbound::crypto::install();
    let mut client = reqwest::Client::builder().no_proxy();
    if let Some(Proxy { uri, authorization, .. }) = Proxy::for_target(&url.parse()?)? {
        let proxy = reqwest::Proxy::all(uri.to_string())?;
        client =
            client.proxy(authorization.into_iter().fold(proxy, reqwest::Proxy::custom_http_auth));
    }
    let client = client.build()?;
    let lost = |error: reqwest::Error| CallError::Unavailable(root_cause(&error));
    let attempt = || async {
        let response = client.get(url).bearer_auth(request_token).send().await.map_err(lost)?;
        let status = response.status();
        if is_retryable_status(status) {
            return Err(CallError::Busy(status, "its service is unavailable".into()).into());
        }
        anyhow::ensure!(status.is_success(), "it refuses ({status}); run login in each job");
        Ok(response.bytes().await.map_err(lost)?)
    };
    let body = RetryPolicy::BEST_EFFORT.retrying(&ByteCounter::default(), attempt).await?;
    Ok(serde_json::from_slice::<TokenResponse>(&body)?.value)
}
