//! The subcommand `whoami`, which prints the caller's identity and permissions from the route
//! `/access/whoami`.
//!
//! Bazel sends the headers of its `.bazelrc` beside the stored credentials, so a build may have
//! another identity than this command. The command therefore repeats the request with those
//! headers, if they are meant for this node.

use http::HeaderMap;

use crate::{
    server::ServerArgs,
    stored_credentials::bearer,
    workspace::{ExtraHeaders, Workspace},
};

/// The route that explains a credential, or refuses it with 401.
pub const PATH: &str = "/access/whoami";

/// The command line of `whoami`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    #[command(flatten)]
    server: ServerArgs,
}

/// Returns the node's explanation, followed by each different explanation that it gives for Bazel's
/// headers.
///
/// # Errors
/// If the node cannot be reached, or the credential is not valid.
pub(crate) async fn run(Args { server }: Args) -> anyhow::Result<String> {
    let server = server.or_inferred(None)?;
    let mut connection = server.connect().await?;
    let mut text = connection.get_text(PATH).await?;
    let stored_headers = headers_of_stored_credentials(&server).await.unwrap_or_default();
    let (workspace, address) = (Workspace::here(), server.address()?);
    let mut extra_headers = if server.is_inferred() {
        workspace.headers_for_inferred(&address)
    } else {
        workspace.headers_for_explicit(&address)
    };
    if !stored_headers.is_empty() && !connection.headers.contains_key(http::header::AUTHORIZATION) {
        let source = "A client that sends your --header".to_owned();
        extra_headers.insert(0, ExtraHeaders { source, headers: connection.headers.clone() });
    }
    let beside = if stored_headers.is_empty() { "" } else { " beside your login" };
    let mut answers = vec![text.clone()];
    for ExtraHeaders { source, mut headers } in extra_headers {
        for (name, value) in &stored_headers {
            headers.append(name, value.clone());
        }
        connection.headers = headers;
        let (status, answer) = connection.get(PATH).await?;
        if !answers.contains(&answer) {
            let verb = if status.is_success() { "is told" } else { "is refused" };
            text += &format!("\n{source}{beside} {verb}:\n");
            text.extend(answer.lines().map(|line| format!("  {line}\n")));
            answers.push(answer);
        }
    }
    if !stored_headers.is_empty() && answers.len() > 1 {
        text += "\nBazel sends the login only if it has --credential_helper.\n";
    }
    Ok(text)
}

/// `None` if there are none or they cannot be read: broken stored credentials must not fail a
/// command that was given `--header`.
async fn headers_of_stored_credentials(server: &ServerArgs) -> Option<HeaderMap> {
    bearer(&server.stored_credentials().ok()??.source.token().await.ok()?).ok()
}
