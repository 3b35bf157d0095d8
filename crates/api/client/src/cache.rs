//! The subcommands `cache save` and `cache restore`, which keep a CI job's folders as a tree of blobs, and
//! `cache import`.

mod attributes;
mod contents;
mod import;
mod paths;
mod restore;
mod scan;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_tool_wire::{
    BlobName,
    files::{Found, TOOL, Wanted},
};

use self::{paths::Paths, restore::PartlyWritten, scan::Scan};
use crate::{
    blobs::Blobs,
    progress::{Progress, size},
    remote_cas::LocalBlob,
    retry::{Patience, is_denied, is_unavailable},
    server::ServerArgs,
    warn,
};

const INVALID_ENTRY: &str = "the entry is not valid";
/// How often a save begins again without the files that have changed.
const MAX_RESCANS: u32 = 3;
const MAX_NAMED_FILES: usize = 5;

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
    /// Bring them back with their times; downloads only what differs, and prints hit, fallback or miss first
    Restore {
        /// The name of the entry
        key: String,
        /// The paths of one save [default: all that were saved under the key]
        #[arg(value_name = "PATH")]
        paths: Vec<PathBuf>,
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
    /// The folder that the paths are relative to
    #[arg(long, value_name = "DIR", default_value = ".")]
    directory: PathBuf,
    /// Warn instead of failing, wait at most 6 s for the cluster, and save without absent paths and changing files
    #[arg(long = "best_effort")]
    best_effort: bool,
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

type Saved = bbb_tool_wire::files::Saved<Paths>;

/// Why an entry cannot be restored here without harm. It is found before anything is written, and makes a miss.
#[derive(Debug)]
struct Conflict(String);

/// Returns a line that says what was done.
///
/// # Errors
/// If the node or a file cannot be used. A miss is no error, nor is a save without the right to upload. With
/// `--best_effort`, only if a path is not allowed, or a restore has failed after it began to replace files.
pub(crate) async fn run(Args { action }: Args) -> anyhow::Result<String> {
    match action {
        Action::Save { key, paths, place } => match save(key, paths.try_into()?, &place).await {
            Err(error) if place.best_effort || is_denied(&error) => {
                warn(&format!("nothing was saved: {error:#}"));
                Ok(String::new())
            }
            saved => saved,
        },
        Action::Restore { key, paths, fallback, place } => {
            let is_miss = |error: &anyhow::Error| {
                error.is::<Conflict>() || (place.best_effort && !error.is::<PartlyWritten>())
            };
            let restored = match restore(&key, paths.try_into()?, &fallback, &place).await {
                Err(error) if is_miss(&error) => {
                    warn(&format!("nothing was restored: {error:#}"));
                    None
                }
                restored => restored?,
            };
            Ok(restored.unwrap_or_else(|| format!("miss {key:?}\n")))
        }
        Action::Import { source, cluster } => {
            import::run(&source, &cluster.connect(Patience::USUAL).await?).await
        }
    }
}

impl Cluster {
    async fn connect(&self, patience: Patience) -> anyhow::Result<Blobs> {
        let connection = self.server.connect_with(patience).await?;
        Ok(Blobs { connection, instance: self.instance.clone() })
    }
}

impl Place {
    async fn connect(&self) -> anyhow::Result<Blobs> {
        self.cluster.connect(if self.best_effort { Patience::BRIEF } else { Patience::USUAL }).await
    }

    /// Warns that a save goes on without something, or fails if it may not.
    fn leave_out(&self, problem: &str) -> anyhow::Result<()> {
        anyhow::ensure!(self.best_effort, "{problem}");
        warn(&format!("left out of the save: {problem}"));
        Ok(())
    }
}

async fn save(key: String, mut paths: Paths, place: &Place) -> anyhow::Result<String> {
    let directory = &place.directory;
    let is_absent = |path: &Path| directory.join(path).symlink_metadata().is_err();
    for path in paths.iter().filter(|path| is_absent(path)) {
        place.leave_out(&format!("{path:?} is not in {}", directory.display()))?;
    }
    paths.retain(|path| !is_absent(path));
    let blobs = place.connect().await?;
    let progress = Progress::new("Saving");
    let mut left_out = BTreeSet::new();
    let mut rescans = 0;
    let (scan, attributes) = loop {
        paths.retain(|path| !left_out.contains(path));
        anyhow::ensure!(!paths.is_empty(), "no path is left");
        let mut scan = Scan::without(directory, &paths, &left_out)?;
        if !scan.vanished.is_empty() {
            place.leave_out(&have_changed(&scan.vanished))?;
        }
        check_paths(&scan, directory, &paths)?;
        let encoded = attributes::encode(scan.metadata.values());
        let attributes = Digest::of(Function::Sha256, &encoded);
        scan.blobs.insert(attributes, LocalBlob::Bytes(encoded.into()));
        let Err(error) = blobs.upload(&scan.blobs, &progress).await else {
            break (scan, attributes);
        };
        // The node refuses a file that no longer has its hash.
        let changed = scan.changed_files(directory);
        if changed.is_empty() || is_unavailable(&error) || is_denied(&error) {
            return Err(error);
        }
        anyhow::ensure!(rescans < MAX_RESCANS, "{}", have_changed(&changed));
        place.leave_out(&have_changed(&changed))?;
        left_out.extend(changed);
        rescans += 1;
    };
    let saved = Saved {
        key,
        root: BlobName::of(scan.root),
        attributes: Some(BlobName::of(attributes)),
        paths,
        content_bytes: scan.content_bytes,
    };
    blobs.post(TOOL, "save", &saved).await?;
    let [all, moved] = [scan.content_bytes, progress.done_bytes()].map(size);
    Ok(format!("saved {:?}: {} files, {all}; uploaded {moved}\n", saved.key, scan.files.len()))
}

fn have_changed(files: &BTreeSet<PathBuf>) -> String {
    let named: Vec<_> = files.iter().take(MAX_NAMED_FILES).map(|it| format!("{it:?}")).collect();
    let more = match files.len() - named.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!("{}{more} changed during the save", named.join(", "))
}

fn check_paths(scan: &Scan, directory: &Path, paths: &Paths) -> anyhow::Result<()> {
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

/// `None` for a miss.
async fn restore(
    key: &str,
    named: Paths,
    fallbacks: &[String],
    place: &Place,
) -> anyhow::Result<Option<String>> {
    let directory = &place.directory;
    let blobs = place.connect().await?;
    let mut saves = look_up(&blobs, key, &named, fallbacks).await?;
    // Nodes up to f8e1ca7f ignore the paths.
    if !named.is_empty() && paths_of(&saves) != named {
        saves.clear();
    }
    let is_hit = |saves: &[Saved]| saves.last().is_some_and(|latest| latest.key == key);
    // A save with `--best_effort` lacks the paths that were absent, and is stored under the others.
    if place.best_effort && named.iter().count() > 1 && !is_hit(&saves) {
        let mut parts = look_up(&blobs, key, &Paths::from_iter([]), fallbacks).await?;
        parts.retain(|saved| saved.paths.iter().all(|it| named.iter().any(|own| own == it)));
        if saves.is_empty() || is_hit(&parts) {
            saves = parts;
        }
    }
    let Some(Saved { key: found_key, .. }) = saves.last() else { return Ok(None) };
    let all = paths_of(&saves);
    let locations = all.locate(directory, &named)?;
    let local = Scan::of(directory, &all)?;
    let progress = Progress::new("Restoring");
    let contents = contents::read(&blobs, &saves, &local, &progress).await?;
    let written = restore::write(&blobs, &contents, &locations, &local, &progress).await?;
    // Nothing tells a save whose other paths were absent from one that never named them.
    let is_whole = named.iter().all(|path| all.cover(path));
    let outcome = if found_key == key && is_whole { "hit" } else { "fallback" };
    let content_bytes = contents.values().map(contents::Item::size_bytes).sum();
    let [all, moved] = [content_bytes, progress.done_bytes()].map(size);
    Ok(Some(format!("{outcome} {found_key:?}: {all}; wrote {written} files, downloaded {moved}\n")))
}

/// The saves that the node finds, oldest first. Without `paths`, all of one key.
async fn look_up(
    blobs: &Blobs,
    key: &str,
    paths: &Paths,
    fallbacks: &[String],
) -> anyhow::Result<Vec<Saved>> {
    let wanted = Wanted { key: key.to_owned(), fallbacks: fallbacks.to_vec(), paths };
    let found = blobs.post(TOOL, "restore", &wanted).await?;
    let found: Option<Found<Paths>> = serde_json::from_str(&found).context(INVALID_ENTRY)?;
    Ok(found.into_iter().flat_map(|it| it.earlier.into_iter().chain([it.latest])).collect())
}

fn paths_of(saves: &[Saved]) -> Paths {
    saves.iter().map(|saved| &saved.paths).collect()
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Conflict {}
