//! The subcommand `image`: pins a tag to its digest, or has every worker unpack an image.

mod warm;

use anyhow::Context as _;
use bbb_digest::{Digest, InstanceName};
use bbb_platform::names::IMAGE_SCHEME;
use http::Method;
use serde_json::Value;

use crate::{connection::Connection, retry::RetryPolicy, server::ServerArgs};

/// The command line of `image`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// What to do
    action: ImageAction,
    /// The image, like docker://debian:12
    #[arg(value_name = "IMAGE")]
    image: String,
    /// The instance name
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ImageAction {
    /// Print the reference by digest of what the tag names now
    Pin,
    /// Have every worker pull and unpack the image
    Warm,
}

/// An image as the node has resolved it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResolvedImage {
    /// The image's reference by digest.
    pub(crate) digest_reference: String,
    /// The image's packed layers, the lowest first.
    pub(crate) layers: Vec<Digest>,
    /// Defaults for the environment of commands.
    pub(crate) environment: Vec<(String, String)>,
    /// The image's entry point, if the node knows it.
    pub(crate) entrypoint: Option<Vec<String>>,
    /// The default path at which the cluster's actions see their exec root.
    pub(crate) exec_root: String,
}

/// Runs the subcommand and prints its output.
///
/// # Errors
/// If the node cannot be reached, or the image cannot be pulled.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let connection = args.server.or_inferred(None)?.connect().await?;
    let instance = args.instance.unwrap_or_default();
    let image = with_scheme(&args.image);
    match args.action {
        ImageAction::Pin => {
            let resolved = resolve(&connection, &instance, &image, "pin").await?;
            crate::print(&format!("{}\n", resolved.digest_reference));
            Ok(())
        }
        ImageAction::Warm => warm::run(&connection, &instance, &image).await,
    }
}

/// Adds `docker://` if the scheme is missing, as it is in references copied from `docker pull`
/// lines.
pub(crate) fn with_scheme(image: &str) -> String {
    let image = image.trim();
    if image.contains("://") { image.to_owned() } else { format!("{IMAGE_SCHEME}{image}") }
}

/// Calls the route `PUT /images/VERB`.
pub(crate) async fn resolve(
    connection: &Connection,
    instance: &InstanceName,
    image: &str,
    verb: &str,
) -> anyhow::Result<ResolvedImage> {
    let query = serde_urlencoded::to_string([("instance", instance.as_str()), ("image", image)])?;
    let text = connection
        .with_policy(RetryPolicy::LONG)
        .text(Method::PUT, &format!("/images/{verb}?{query}"))
        .await?;
    let parse = || {
        let answer: Value = serde_json::from_str(&text).ok()?;
        let layers = answer["layers"].as_array()?.iter();
        Some(ResolvedImage {
            digest_reference: answer["pinned"].as_str()?.to_owned(),
            layers: layers
                .map(|layer| crate::digest::parse(layer.as_str()?).ok())
                .collect::<Option<_>>()?,
            environment: serde_json::from_value(answer["environment"].clone()).ok()?,
            entrypoint: serde_json::from_value(answer["entrypoint"].clone()).ok()?,
            exec_root: answer["exec_root"].as_str()?.to_owned(),
        })
    };
    parse().context("the node's answer does not describe an image")
}
