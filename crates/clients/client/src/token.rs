//! The subcommand `token`, which creates, lists and revokes a cluster's access tokens through the
//! route `/access/tokens`.

use std::collections::BTreeSet;

use anyhow::Context as _;
use chrono::{DateTime, SecondsFormat};
use http::Method;
use serde::Deserialize;

use crate::{
    address::Address,
    invitation::{Invitation, MAX_AUTHORITIES},
    server::ServerArgs,
};

const PATH: &str = "/access/tokens";
const ROTATION_PATH: &str = "/access/rotation";

/// The command line of `token`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: TokenAction,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
enum TokenAction {
    /// Make a token and print it. The cluster keeps only its hash
    Create {
        /// Its name, which chooses its rule, as in dev/NAME, ci/NAME or pr/NAME
        name: String,
        /// How long it works, like 12h or 90d [default: until it is revoked]
        #[arg(long = "expires_in", value_name = "DURATION")]
        expires_in: Option<String>,
        /// Print the token with the cluster's address and CA, as one word for `login`
        #[arg(long)]
        invitation: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// List the tokens, sessions and logins
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Revoke one token by its id, or all with a name or identity
    Revoke {
        /// An id, name or identity from the list
        name: String,
        #[command(flatten)]
        server: ServerArgs,
    },
}

#[derive(Deserialize)]
struct TokenList {
    tokens: Vec<ListedToken>,
}

#[derive(Deserialize)]
struct ListedToken {
    id: String,
    identity: String,
    kind: String,
    expires_ms: Option<u64>,
}

/// A part of the answer of the route `/access/client`.
#[derive(Deserialize)]
struct NodeAddress {
    /// The node's own address, if the caller is on its machine.
    server: Option<String>,
}

/// Sends the request and returns the text to print.
///
/// # Errors
/// If the node cannot be reached or refuses.
pub(crate) async fn run(Args { action }: Args) -> anyhow::Result<String> {
    match action {
        TokenAction::Create { name, expires_in, invitation: false, server } => {
            change(Method::PUT, name, expires_in, &server.or_administered()?).await
        }
        TokenAction::Create { name, expires_in, invitation: true, server } => {
            invite(name, expires_in, &server.or_administered()?).await
        }
        TokenAction::Revoke { name, server } => {
            change(Method::DELETE, name, None, &server.or_administered()?).await
        }
        TokenAction::List { json, server } => {
            let text = server.or_administered()?.connect().await?.get_text(PATH).await?;
            if json { Ok(text + "\n") } else { table(&text) }
        }
    }
}

impl ServerArgs {
    /// Makes a token that works until it is revoked.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn create_token(&self, name: &str) -> anyhow::Result<String> {
        Ok(change(Method::PUT, name.to_owned(), None, self).await?.trim().to_owned())
    }

    /// Revokes all tokens with this name, if there are any.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn revoke_tokens(&self, name: &str) -> anyhow::Result<()> {
        if self.token_names().await?.contains(name) {
            change(Method::DELETE, name.to_owned(), None, self).await?;
        }
        Ok(())
    }

    /// The names of the tokens that are not revoked.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn token_names(&self) -> anyhow::Result<BTreeSet<String>> {
        let list: TokenList = serde_json::from_str(&self.connect().await?.get_text(PATH).await?)?;
        let names = list.tokens.iter().filter_map(|token| token.identity.strip_prefix("token:"));
        Ok(names.map(str::to_owned).collect())
    }

    /// Has the cluster sign with a new key, and revoke the secrets with these hashes. Returns the
    /// argument of [`Self::finish_rotation`].
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn begin_rotation(&self, hashes: &[String]) -> anyhow::Result<u64> {
        let path = format!("{ROTATION_PATH}?revoke={}", hashes.join(","));
        Ok(self.connect().await?.text(Method::PUT, &path).await?.parse()?)
    }

    /// Deletes the old signing keys. Returns false instead while running work may need them.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn finish_rotation(&self, began_ms: u64) -> anyhow::Result<bool> {
        let path = format!("{ROTATION_PATH}?began_ms={began_ms}");
        Ok(self.connect().await?.text(Method::DELETE, &path).await?.parse()?)
    }
}

async fn change(
    method: Method,
    name: String,
    expires_in: Option<String>,
    server: &ServerArgs,
) -> anyhow::Result<String> {
    let query = serde_urlencoded::to_string([("name", Some(name)), ("expires_in", expires_in)])?;
    server.connect().await?.text(method, &format!("{PATH}?{query}")).await
}

/// The invitation names the address and the CA by which this command has reached the cluster.
async fn invite(
    name: String,
    expires_in: Option<String>,
    server: &ServerArgs,
) -> anyhow::Result<String> {
    let address = address_for_others(server).await?;
    let authorities =
        if address.is_tls { server.certificates().read_authorities()? } else { Vec::new() };
    anyhow::ensure!(
        authorities.len() <= MAX_AUTHORITIES,
        "--tls_certificate has more than {MAX_AUTHORITIES} certificates; for an invitation, name a \
         file with only the cluster's CA"
    );
    let token = change(Method::PUT, name, expires_in, server).await?.trim().to_owned();
    Ok(format!("{}\n", Invitation { token, server: address, authorities }))
}

/// On a node's own machine, this command reaches the node on loopback, which others cannot.
async fn address_for_others(server: &ServerArgs) -> anyhow::Result<Address> {
    let address = server.address()?;
    // With TLS, only the user knows which names the certificate has.
    if address.is_tls || !["localhost", "127.0.0.1", "[::1]"].contains(&&*address.host) {
        return Ok(address);
    }
    let answer = server.connect().await?.get_text("/access/client").await?;
    let NodeAddress { server } = serde_json::from_str(&answer)?;
    Ok(server.as_deref().and_then(Address::of_bazel_flag).unwrap_or(address))
}

fn table(json: &str) -> anyhow::Result<String> {
    let TokenList { tokens } =
        serde_json::from_str(json).context("the server's answer is no list of tokens")?;
    let line = |id: &str, kind: &str, expires: &str, identity: &str| {
        format!("{id:14}{kind:9}{expires:22}{identity}\n")
    };
    let mut text = line("ID", "KIND", "EXPIRES", "IDENTITY");
    for token in tokens {
        let time =
            token.expires_ms.and_then(|ms| DateTime::from_timestamp_millis(ms.try_into().ok()?));
        let expires =
            time.map_or("never".to_owned(), |time| time.to_rfc3339_opts(SecondsFormat::Secs, true));
        text += &line(&token.id, &token.kind, &expires, &token.identity);
    }
    Ok(text)
}
