//! The subcommands `cache save` and `cache restore`, which keep a CI job's folders as a tree of blobs, and
//! `cache import`.

mod import;
mod restore;
mod scan;

use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use bbb_digest::{Digest, Function, InstanceName};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::scan::Scan;
use crate::{
    blobs::{Blobs, is_denied},
    connection::ServerArgs,
    progress::{Progress, size},
    warn,
};

/// The name of these commands' cache on the node.
const TOOL: &str = "files";

/// The command line of `cache`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(disable_help_subcommand = true)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
enum Action {
    /// Store files and folders under a key; uploads only what the cluster lacks
    Save {
        /// The name of the entry, like npm-linux-HASH
        key: String,
        /// Files and folders below --directory
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        #[command(flatten)]
        place: Place,
    },
    /// Bring them back; downloads only what differs, and prints hit, fallback or miss first
    Restore {
        /// The name of the entry
        key: String,
        /// Without that entry, take the latest whose key begins with this, which ends in - / or :; repeatable
        #[arg(long, value_name = "PREFIX")]
        fallback: Vec<String>,
        #[command(flatten)]
        place: Place,
    },
    /// Copy the cache of bazel-remote into the cluster
    Import {
        /// Its --dir, or its bucket as s3://BUCKET/PREFIX, with keys and endpoint in the AWS_ variables
        source: String,
        #[command(flatten)]
        cluster: Cluster,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
struct Place {
    /// The folder that the paths are relative to. Nothing outside it is written
    #[arg(long, value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
struct Cluster {
    /// The instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: InstanceName,
    #[command(flatten)]
    server: ServerArgs,
}

/// An entry, as the node takes and returns it.
#[derive(Deserialize, Serialize)]
struct Saved {
    key: String,
    hash: String,
    size: i64,
    paths: Vec<String>,
    content_bytes: u64,
}

/// Returns a line that says what was done.
///
/// # Errors
/// If the node or a file cannot be used. A miss is no error, nor is a save without the right to upload.
pub(crate) async fn run(Args { action }: Args) -> anyhow::Result<String> {
    match action {
        Action::Save { key, paths, place } => match save(key, &paths, place).await {
            Err(error) if is_denied(&error) => {
                warn(&format!("nothing was saved: {error}"));
                Ok(String::new())
            }
            saved => saved,
        },
        Action::Restore { key, fallback, place } => restore(&key, &fallback, place).await,
        Action::Import { source, cluster } => import::run(&source, &cluster.connect().await?).await,
    }
}

impl Cluster {
    async fn connect(self) -> anyhow::Result<Blobs> {
        Ok(Blobs { connection: self.server.connect().await?, instance: self.instance })
    }
}

async fn save(key: String, paths: &[PathBuf], place: Place) -> anyhow::Result<String> {
    let Place { directory, cluster } = place;
    let paths = paths.iter().map(|path| relative(path)).collect::<anyhow::Result<Vec<_>>>()?;
    if let Some(path) = paths.iter().find(|path| !scan::exists(&directory, path)) {
        anyhow::bail!("{path:?} is not in {}, or lies behind a symbolic link", directory.display());
    }
    let blobs = cluster.connect().await?;
    let scan = Scan::of(&directory, &paths)?;
    let progress = Progress::new("Saving");
    blobs.upload(&scan.blobs, &progress).await?;
    let saved = Saved {
        key,
        hash: scan.root.hex().to_string(),
        size: scan.root.size_bytes().cast_signed(),
        paths,
        content_bytes: scan.content_bytes,
    };
    blobs.post(TOOL, "save", &saved).await?;
    let [all, moved] = [scan.content_bytes, progress.done_bytes()].map(size);
    Ok(format!("saved {:?}: {} files, {all}; uploaded {moved}\n", saved.key, scan.files.len()))
}

async fn restore(key: &str, fallbacks: &[String], place: Place) -> anyhow::Result<String> {
    let Place { directory, cluster } = place;
    let blobs = cluster.connect().await?;
    let found = blobs.post(TOOL, "restore", &json!({"key": key, "fallbacks": fallbacks})).await?;
    let Some(saved) = serde_json::from_str::<Option<Saved>>(&found)? else {
        return Ok(format!("miss {key:?}\n"));
    };
    let paths = saved.paths.iter().map(|path| relative(Path::new(path)));
    let paths = paths.collect::<anyhow::Result<Vec<_>>>().context("the entry is not valid")?;
    let root = Digest::parse(Function::Sha256, &saved.hash, saved.size)?;
    let progress = Progress::new("Restoring");
    let written = restore::tree(&blobs, root, &directory, &paths, &progress).await?;
    let outcome = if saved.key == key { "hit" } else { "fallback" };
    let [all, moved] = [saved.content_bytes, progress.done_bytes()].map(size);
    Ok(format!("{outcome} {:?}: {all}; wrote {written} files, downloaded {moved}\n", saved.key))
}

/// The path in its normal form, which is empty for `.`.
fn relative(path: &Path) -> anyhow::Result<String> {
    let names = path.components().filter(|it| *it != Component::CurDir).map(|it| match it {
        Component::Normal(name) => name.to_str().with_context(|| format!("{path:?} is not UTF-8")),
        _ => anyhow::bail!("{path:?} is not below --directory: give a relative path without `..`"),
    });
    Ok(names.collect::<anyhow::Result<Vec<_>>>()?.join("/"))
}
