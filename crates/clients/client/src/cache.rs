//! The subcommands `cache save`, `cache restore` and `cache import`.
//!
//! Like GitHub's `actions/cache`, save and restore keep a CI job's folders under a key. The folders
//! are stored as a [tree of blobs](bbb_store::saved_tree) instead of an archive, so only the parts
//! with changed files are transferred.

mod contents;
mod import;
mod paths;
mod restore;
mod scan;
mod times;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_digest::InstanceName;
use bbb_platform::decimal::format_bytes;
use bbb_tool_wire::{
    WireDigest,
    files::{RestoreRequest, RestoreResponse, TOOL},
};

use self::{
    paths::SavedPaths,
    restore::PartlyWritten,
    scan::{TreeListing, TreeScan},
};
use crate::{
    progress::Progress,
    remote_cas::RemoteCas,
    retry::{RetryPolicy, is_denied, is_unavailable},
    server::ServerArgs,
    warn,
};

const INVALID_ENTRY: &str = "the entry is not valid";
/// How often a save begins again without the files that have changed.
const MAX_RESCANS: u32 = 3;
const MAX_NAMED_FILES: usize = 5;
/// A save asks for the node's size limit only if it has a larger file, which spares most saves a
/// call.
const UNCHECKED_FILE_BYTES: u64 = 4 << 20;
/// The most files, folders and links of an entry.
const MAX_ITEMS: usize = 5_000_000;

/// The command line of `cache`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
#[command(disable_help_subcommand = true)]
pub struct Args {
    #[command(subcommand)]
    action: CacheCommand,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Subcommand)]
enum CacheCommand {
    /// Store files and folders under a key; uploads only what the cluster lacks
    Save {
        /// The name of the entry, like npm-linux-HASH
        key: String,
        /// Files and folders below --directory
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        #[command(flatten)]
        options: FolderArgs,
    },
    /// Bring them back, older than the checkout; downloads only what differs, and prints hit,
    /// fallback or miss first
    Restore {
        /// The name of the entry
        key: String,
        /// The paths of one save [default: all that were saved under the key]
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Without that entry, take the latest whose key begins with this, which ends in - / or :;
        /// repeatable
        #[arg(long, value_name = "PREFIX")]
        fallback: Vec<String>,
        #[command(flatten)]
        options: FolderArgs,
    },
    /// Copy the cache of bazel-remote into the cluster
    Import {
        /// Its --dir, or its bucket as s3://BUCKET/PREFIX, with keys and endpoint in the AWS_
        /// variables
        source: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
struct FolderArgs {
    /// The folder that the paths are relative to
    #[arg(long, value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    /// Warn instead of failing, wait at most 6 s for the cluster, and save without absent paths and
    /// changing files
    #[arg(long = "best_effort")]
    best_effort: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
struct ClusterArgs {
    /// The instance name
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    instance: InstanceName,
    #[command(flatten)]
    server: ServerArgs,
}

/// The record of one `cache save`: its key, paths and tree. A cache entry consists of all saves
/// under one key.
type Saved = bbb_tool_wire::files::SavedTree<SavedPaths>;

/// Why an entry cannot be restored here without harm. It is found before anything is written, and
/// the restore then reports a miss.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RestoreConflict(String);

/// Returns a line that says what was done.
///
/// # Errors
/// If the node or a file cannot be used. A miss is no error, nor is a save without the right to
/// upload. With `--best_effort`, only if a path is not allowed, or a restore has failed after it
/// began to replace files.
pub(crate) async fn run(Args { action }: Args) -> anyhow::Result<String> {
    match action {
        CacheCommand::Save { key, paths, options } => {
            match save(key, paths.try_into()?, &options).await {
                Err(error) if options.best_effort || is_denied(&error) => {
                    warn(&format!("nothing was saved: {error:#}"));
                    Ok(String::new())
                }
                saved => saved,
            }
        }
        CacheCommand::Restore { key, paths, fallback, options } => {
            let is_miss = |error: &anyhow::Error| {
                error.is::<RestoreConflict>()
                    || (options.best_effort && !error.is::<PartlyWritten>())
            };
            let restored = match restore(&key, paths.try_into()?, &fallback, &options).await {
                Err(error) if is_miss(&error) => {
                    warn(&format!("nothing was restored: {error:#}"));
                    None
                }
                restored => restored?,
            };
            Ok(restored.unwrap_or_else(|| format!("miss {key:?}\n")))
        }
        CacheCommand::Import { source, cluster } => {
            import::run(&source, &cluster.connect(RetryPolicy::DEFAULT).await?).await
        }
    }
}

impl ClusterArgs {
    async fn connect(&self, policy: RetryPolicy) -> anyhow::Result<RemoteCas> {
        let connection = self.server.connect_with(policy).await?;
        Ok(RemoteCas { connection, instance: self.instance.clone() })
    }
}

impl FolderArgs {
    async fn connect(&self) -> anyhow::Result<RemoteCas> {
        self.cluster
            .connect(if self.best_effort { RetryPolicy::BEST_EFFORT } else { RetryPolicy::DEFAULT })
            .await
    }

    /// With `--best_effort`, warns that the save omits some files. Otherwise fails.
    fn leave_out(&self, problem: &str) -> anyhow::Result<()> {
        anyhow::ensure!(self.best_effort, "{problem}");
        warn(&format!("left out of the save: {problem}"));
        Ok(())
    }
}

async fn save(key: String, mut paths: SavedPaths, options: &FolderArgs) -> anyhow::Result<String> {
    let directory = &options.directory;
    let is_absent = |path: &Path| directory.join(path).symlink_metadata().is_err();
    for path in paths.iter().filter(|path| is_absent(path)) {
        options.leave_out(&format!("{path:?} is not in {}", directory.display()))?;
    }
    paths.retain(|path| !is_absent(path));
    let client = options.connect().await?;
    let progress = Progress::new("Saving");
    let mut left_out = BTreeSet::new();
    let mut rescans = 0;
    let scan = loop {
        paths.retain(|path| !left_out.contains(path));
        anyhow::ensure!(!paths.is_empty(), "no path is left");
        let listing = TreeListing::of(directory, &paths, &left_out)?;
        check_sizes(&client, &listing).await?;
        let scan = TreeScan::hash(directory, listing)?;
        if !scan.vanished.is_empty() {
            options.leave_out(&changed_files_message(&scan.vanished))?;
        }
        check_paths(&scan, directory, &paths)?;
        let Err(error) = client.upload(&scan.blobs, &progress).await else {
            break scan;
        };
        // The node refuses a file that changed after it was hashed. If that can explain the error,
        // the scan is repeated without the changed files.
        let changed = scan.changed_files(directory);
        if changed.is_empty() || is_unavailable(&error) || is_denied(&error) {
            return Err(error);
        }
        anyhow::ensure!(rescans < MAX_RESCANS, "{}", changed_files_message(&changed));
        options.leave_out(&changed_files_message(&changed))?;
        left_out.extend(changed);
        rescans += 1;
    };
    let saved = record_of(key, paths, &scan);
    client.post(TOOL, "save", &saved).await?;
    let [all, transferred] = [scan.content_bytes, progress.done_bytes()].map(format_bytes);
    Ok(format!(
        "saved {:?}: {} files, {all}; uploaded {transferred}\n",
        saved.key,
        scan.files.len()
    ))
}

fn record_of(key: String, paths: SavedPaths, scan: &TreeScan) -> Saved {
    Saved {
        key,
        root: WireDigest::of(scan.root),
        attributes: Some(WireDigest::of(scan.attributes)),
        paths,
        content_bytes: scan.content_bytes,
        description: None,
        call: None,
    }
}

fn changed_files_message(files: &BTreeSet<PathBuf>) -> String {
    let named: Vec<_> = files.iter().take(MAX_NAMED_FILES).map(|it| format!("{it:?}")).collect();
    let more = match files.len() - named.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!("{}{more} changed during the save", named.join(", "))
}

/// Refuses what the node or a restore would refuse, because hashing it can take minutes.
async fn check_sizes(client: &RemoteCas, listing: &TreeListing) -> anyhow::Result<()> {
    anyhow::ensure!(listing.item_count() < MAX_ITEMS, "the paths have over {MAX_ITEMS} files");
    if let Some((path, size_bytes)) = listing.largest_file()
        && size_bytes > UNCHECKED_FILE_BYTES
        && let Some(limit_bytes) = client.max_blob_bytes().await?
        && size_bytes > limit_bytes
    {
        let [size, limit] = [size_bytes, limit_bytes].map(format_bytes);
        anyhow::bail!("{path:?} has {size}, and the cluster stores no file above {limit}");
    }
    Ok(())
}

fn check_paths(scan: &TreeScan, directory: &Path, paths: &SavedPaths) -> anyhow::Result<()> {
    for path in paths.iter() {
        let metadata = scan.metadata.get(path).with_context(|| {
            format!("{path:?} is no file, folder or link, or lies behind a link that is saved too")
        })?;
        if metadata.is_symlink() && directory.join(path).is_dir() {
            warn(&format!("{path:?} is saved as a symbolic link, without the files behind it"));
        }
    }
    Ok(())
}

/// Returns the line to print, or `None` for a miss. `named` has the paths on the command line, and
/// is empty to restore all.
async fn restore(
    key: &str,
    named: SavedPaths,
    fallbacks: &[String],
    options: &FolderArgs,
) -> anyhow::Result<Option<String>> {
    let directory = &options.directory;
    let client = options.connect().await?;
    let mut saves = look_up(&client, key, &named, fallbacks).await?;
    let is_hit = |saves: &[Saved]| saves.last().is_some_and(|latest| latest.key == key);
    // A save with `--best_effort` lacks the paths that were absent, so the lookup by all named
    // paths misses it. Look for saves of a subset of those paths too.
    if options.best_effort && named.iter().count() > 1 && !is_hit(&saves) {
        let mut partial_saves =
            look_up(&client, key, &SavedPaths::from_iter([]), fallbacks).await?;
        partial_saves
            .retain(|saved| saved.paths.iter().all(|it| named.iter().any(|own| own == it)));
        if saves.is_empty() || is_hit(&partial_saves) {
            saves = partial_saves;
        }
    }
    let Some(Saved { key: found_key, .. }) = saves.last() else { return Ok(None) };
    let all = paths_of(&saves);
    let locations = all.locate(directory, &named)?;
    let local = TreeScan::of(directory, &all)?;
    let progress = Progress::new("Restoring");
    let mut contents = contents::read(&client, &saves, &local, &progress, MAX_ITEMS).await?;
    times::move_before_checkout(&mut contents.tree, &locations, directory);
    let allowed = restore::allowed_by_umask();
    let written =
        restore::write(&client, &contents, &locations, &local, allowed, &progress).await?;
    // A save that lacks some of the named paths is only a fallback: those paths may have been
    // absent, or never part of the save.
    let is_whole = named.iter().all(|path| all.cover(path));
    let outcome = if found_key == key && is_whole { "hit" } else { "fallback" };
    let content_bytes = contents.size_bytes();
    let [all, transferred] = [content_bytes, progress.done_bytes()].map(format_bytes);
    Ok(Some(format!(
        "{outcome} {found_key:?}: {all}; wrote {written} files, downloaded {transferred}\n"
    )))
}

/// The saves that the node finds, oldest first. If `paths` is empty, they are all saves of the
/// matching key.
async fn look_up(
    client: &RemoteCas,
    key: &str,
    paths: &SavedPaths,
    fallbacks: &[String],
) -> anyhow::Result<Vec<Saved>> {
    let (key, fallbacks) = (key.to_owned(), fallbacks.to_vec());
    find_saves(client, &RestoreRequest { key, fallbacks, paths, is_of_worker: false }).await
}

async fn find_saves(
    client: &RemoteCas,
    request: &RestoreRequest<&SavedPaths>,
) -> anyhow::Result<Vec<Saved>> {
    let found = client.post(TOOL, "restore", request).await?;
    let found: Option<RestoreResponse<SavedPaths>> =
        serde_json::from_str(&found).context(INVALID_ENTRY)?;
    Ok(found.into_iter().flat_map(|it| it.earlier.into_iter().chain([it.latest])).collect())
}

fn paths_of(saves: &[Saved]) -> SavedPaths {
    saves.iter().map(|saved| &saved.paths).collect()
}
