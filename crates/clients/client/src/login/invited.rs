//! `login` with an invitation: stores its token and its CA, and writes Bazel's lines. Those name
//! this program as the credential helper, so they hold no secret.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde::Deserialize;

use super::bazel_helper::{BazelHelper, quoted};
use crate::{
    bazel_lines::BazelLines,
    ci_job,
    invitation::Invitation,
    retry::RetryPolicy,
    server::ServerArgs,
    setup::files::UserFile,
    stored_credentials::{InvitedCluster, StoredCredentials, TokenSource, bearer},
    variables::variable,
    whoami,
};

/// Enough for a cluster of this many slots. Actions beyond them wait in its queue.
const JOBS: usize = 200;

/// The answer of the route `/access/client`.
#[derive(Deserialize)]
struct ClientPermissions {
    executes: bool,
    uploads: bool,
    sends_events: bool,
    /// Empty if the web UI is on the server's port, and `None` if it is off.
    web_ui: Option<String>,
}

/// Returns what to print. Nothing is stored unless the cluster accepts the token.
pub(super) async fn accept(
    Invitation { token, server: address, authorities }: Invitation,
    server: ServerArgs,
    bazelrc: Option<&Path>,
) -> anyhow::Result<String> {
    let bazelrc = bazelrc.map(full_path).transpose()?;
    let file = bazelrc.as_deref().map(UserFile::for_login).transpose()?;
    let mut server = server.or_invited(&address)?;
    server.tls.authorities.clone_from(&authorities);
    let mut connection = server.connect_anonymously(RetryPolicy::DEFAULT)?;
    connection.headers = bearer(&token)?;
    let rights = connection.get_text(whoami::PATH).await?;
    let permissions = serde_json::from_str(&connection.get_text("/access/client").await?)?;
    let earlier = StoredCredentials::read_own(&address.host).ok().flatten();
    let bazelrc = bazelrc.or_else(|| earlier?.invited?.bazelrc);
    let file = file.map(Ok).or_else(|| bazelrc.as_deref().map(UserFile::for_login)).transpose()?;
    let cluster = InvitedCluster { server: address.to_string(), bazelrc };
    let tls_port = address.is_tls.then_some(address.port);
    let stored = StoredCredentials::write(
        &address.host,
        TokenSource::Token(token),
        tls_port,
        Some(cluster),
    )?;
    let stored_authorities = || stored.authorities_file().and_then(|path| fs::read(path).ok());
    let earlier_authorities = stored_authorities();
    stored.write_authorities(&authorities)?;
    let BazelHelper { option, mut note } = BazelHelper::for_host(&address.host)?;
    let Some(helper) = option else {
        // The lines of an earlier login would break every build.
        stored.invited.iter().try_for_each(remove_lines)?;
        return Ok(rights + &note);
    };
    if earlier_authorities.is_some() && earlier_authorities != stored_authorities() {
        note += "The CA has changed, and a running Bazel keeps the old one. Run `bazel shutdown` in each workspace.\n";
    }
    let own = file.iter().flat_map(UserFile::text_around_block).collect::<String>();
    let lines = bazel_lines(&server, &stored, helper, permissions)?
        .text(&bbb_textfile::bazelrc_lines(&own));
    Ok(match file {
        Some(file) => format!("{rights}{}\n{note}", file.with_block(Some(lines)).write()?),
        None => format!(
            "{rights}{note}\nBazel needs these lines. With --bazelrc, login puts them into ~/.bazelrc.\n\n{lines}"
        ),
    })
}

/// Removes Bazel's lines, unless a later login has replaced them with those of another cluster.
pub(super) fn remove_lines(cluster: &InvitedCluster) -> anyhow::Result<()> {
    let Some(path) = &cluster.bazelrc else { return Ok(()) };
    let file = UserFile::for_login(path)?;
    if file.block_text().contains(&format!("={}", cluster.server)) {
        file.with_block(None).write()?;
    }
    Ok(())
}

fn bazel_lines(
    server: &ServerArgs,
    stored: &StoredCredentials,
    helper: String,
    ClientPermissions { executes, uploads, sends_events, web_ui }: ClientPermissions,
) -> anyhow::Result<BazelLines> {
    let (_, origin) = server.host_and_origin()?;
    let mut connection = vec![helper];
    let authorities = stored.authorities_file();
    for (flag, path) in server.tls.client_files().chain(authorities.map(|it| ("certificate", it))) {
        connection.push(format!("--tls_{flag}={}", quoted(&std::path::absolute(path)?)?));
    }
    Ok(BazelLines {
        server: server.address()?.to_string(),
        web_ui: web_ui.map(|url| if url.is_empty() { origin } else { url }),
        executes,
        uploads,
        sends_events,
        // Under the policy of `init`, only CI uploads.
        is_ci_job: uploads
            || ci_job::login_id().is_some()
            || variable("CI").is_some_and(|it| it != "false"),
        jobs: JOBS,
        connection,
    })
}

/// A shell leaves the `~` in `--bazelrc=~/FILE` as it is.
fn full_path(typed: &Path) -> anyhow::Result<PathBuf> {
    Ok(match typed.strip_prefix("~") {
        Ok(below) => Path::new(&variable("HOME").context("HOME is not set")?).join(below),
        Err(_) => std::path::absolute(typed)?,
    })
}
