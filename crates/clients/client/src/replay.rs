//! The subcommand `replay`: downloads the inputs of an action and runs its command on this machine.
//!
//! The download writes only below its folder: names are single path segments, nothing is
//! overwritten, and symbolic links are made last. The command itself runs without a sandbox, unless
//! it needs an image.

mod in_image;

use std::{
    fs::{self, Permissions},
    io::{self, Write as _},
    os::unix::{
        fs::{PermissionsExt as _, symlink},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process,
};

use anyhow::Context as _;
use bbb_action_diff::{Error, Printable, load_action, read_action, read_command, read_directory};
use bbb_digest::{Digest, InstanceName};
use bbb_reapi::{Command, FileNode};
use bbb_store::{Cas, ReadOptions};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use tokio::io::AsyncWriteExt as _;

pub use self::in_image::{ImageCommand, ImageRunner};
use crate::{digest, remote_cas::RemoteCas, server::ServerArgs};

const CONCURRENT_READS: usize = 32;
/// Bounds the input tree, because a few `Directory` messages can describe a tree of any size.
const MAX_ENTRIES: usize = 2_000_000;

/// The command line of `replay`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The digest of the action: HASH/SIZE or FUNCTION/HASH/SIZE
    #[arg(value_name = "DIGEST", value_parser = digest::parse)]
    action: Digest,
    /// The instance name
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    /// A new or empty folder for the inputs and outputs [default: a new folder replay-HASH here]
    #[arg(long, value_name = "FOLDER")]
    dir: Option<PathBuf>,
    /// The image to run it in, or none for this machine's tools [default: the action's
    /// container-image]
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Download the inputs and print the command, but do not run it
    #[arg(long = "download_only")]
    download_only: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// Downloads the inputs, then replaces this process with the command, or exits with its code if it
/// needs an image.
///
/// # Errors
/// If the action cannot be downloaded or its program cannot be started.
pub(crate) async fn run(args: Args, image_runner: Option<ImageRunner>) -> anyhow::Result<()> {
    let cas = RemoteCas {
        connection: args.server.or_inferred(None)?.connect().await?,
        instance: args.instance.unwrap_or_default(),
    };
    let action = match read_action(&cas, args.action).await {
        Err(Error::Missing(digest)) => anyhow::bail!(
            "action {digest} is not in the cache; check --instance and the digest function"
        ),
        action => action?,
    };
    let command = read_command(&cas, action.command).await.context("cannot read the command")?;
    let inputs = Inputs::list(&cas, action.input_root).await?;
    let root = args.dir.unwrap_or_else(|| unused_folder(args.action));
    let root =
        empty_folder(&root).with_context(|| format!("cannot use {} (--dir)", root.display()))?;
    inputs.download(&cas, &root, &command).await?;

    let folder = root.join(command.working_directory.as_str());
    let line = load_action(&cas, &Default::default(), args.action).await?.command_line();
    let _ = writeln!(
        io::stderr(),
        "Input files: {}\nFolder:      {}\nCommand:     {}",
        inputs.files.len(),
        Printable(&folder.to_string_lossy()),
        Printable(&line)
    );
    if args.download_only {
        return Ok(());
    }
    let options = action.properties(&command).options()?;
    if options.uses_docker_or_secrets() {
        let _ = writeln!(
            io::stderr(),
            "Warning:     a replay lacks the action's Docker daemon and secrets"
        );
    }
    let Some(image) = in_image::find(&cas, args.image.as_deref(), &options).await? else {
        return execute(command, &folder);
    };
    let _ = writeln!(io::stderr(), "Image:       {}", Printable(&image.digest_reference));
    let run = image_runner.context(
        "bbb cannot run images: use `buildbuildbuild replay` on Linux, or --image=none for this machine's tools",
    )?;
    let code = run(in_image::download(&cas, image, &root, command, options).await?).await?;
    #[expect(
        clippy::disallowed_methods,
        reason = "as in `execute`, the command takes the place of this process"
    )]
    process::exit(code)
}

/// Replaces this process with the command.
fn execute(command: Command, folder: &Path) -> anyhow::Result<()> {
    let (name, arguments) = command.arguments.split_first().context("the command is empty")?;
    let in_folder = folder.join(name);
    let program = if name.contains('/') || in_folder.is_file() { in_folder } else { name.into() };
    let error = process::Command::new(program)
        .arg0(name)
        .args(arguments)
        .env_clear()
        .envs(command.environment)
        .current_dir(folder)
        .stdin(process::Stdio::null())
        .exec();
    Err(error).with_context(|| {
        format!("cannot start {}; it may exist only on the workers", Printable(name))
    })
}

/// The entries of an input tree, with paths from its root. A directory comes before those in it.
#[derive(Default)]
struct Inputs {
    directories: Vec<PathBuf>,
    files: Vec<(PathBuf, FileNode)>,
    links: Vec<(PathBuf, String)>,
}

impl Inputs {
    async fn list(cas: &dyn Cas, root: Digest) -> anyhow::Result<Self> {
        let mut inputs = Self::default();
        let mut pending = vec![(PathBuf::new(), root)];
        let mut entries = 0;
        while !pending.is_empty() {
            let batch = pending.split_off(pending.len().saturating_sub(CONCURRENT_READS));
            let read =
                future::try_join_all(batch.iter().map(|(_, digest)| read_directory(cas, *digest)))
                    .await;
            let read = read.context(
                "cannot read the input tree; clients upload it only for remote execution",
            )?;
            for ((path, _), directory) in batch.into_iter().zip(read) {
                entries += directory.names().count();
                anyhow::ensure!(
                    entries <= MAX_ENTRIES,
                    "the input tree has more than {MAX_ENTRIES} entries"
                );
                pending.extend(
                    directory
                        .directories
                        .iter()
                        .map(|node| (path.join(node.name.as_str()), node.digest)),
                );
                inputs.files.extend(
                    directory.files.into_iter().map(|node| (path.join(node.name.as_str()), node)),
                );
                inputs.links.extend(
                    directory
                        .symlinks
                        .into_iter()
                        .map(|node| (path.join(node.name.as_str()), node.target)),
                );
                inputs.directories.push(path);
            }
        }
        Ok(inputs)
    }

    async fn download(&self, cas: &dyn Cas, root: &Path, command: &Command) -> anyhow::Result<()> {
        let parents = command.outputs.iter().filter_map(|output| output.path.parent());
        let needed = parents
            .chain([command.working_directory.clone()])
            .map(|path| PathBuf::from(path.as_str()));
        // A directory at or below an input symlink is not created, because it would take the
        // symlink's place.
        let needed =
            needed.filter(|path| !self.links.iter().any(|(link, _)| path.starts_with(link)));
        for path in self.directories.iter().cloned().chain(needed) {
            fs::create_dir_all(root.join(&path))
                .with_context(|| format!("cannot make {path:?}"))?;
        }
        let downloads = stream::iter(&self.files).map(async |(path, file)| {
            download_file(cas, file, &root.join(path))
                .await
                .with_context(|| format!("cannot download {path:?}"))
        });
        downloads.buffer_unordered(CONCURRENT_READS).try_collect::<()>().await?;
        for (path, target) in &self.links {
            symlink(target, root.join(path)).with_context(|| format!("cannot make {path:?}"))?;
        }
        Ok(())
    }
}

async fn download_blob(cas: &dyn Cas, digest: Digest, path: &Path) -> anyhow::Result<fs::File> {
    let mut pieces = cas.get(digest, ReadOptions::ALL).await?.into_stream();
    let mut file = tokio::fs::File::create_new(path).await?;
    while let Some(piece) = pieces.try_next().await? {
        file.write_all(&piece).await?;
    }
    file.flush().await?;
    Ok(file.into_std().await)
}

async fn download_file(cas: &dyn Cas, node: &FileNode, path: &Path) -> anyhow::Result<()> {
    let file = download_blob(cas, node.digest, path).await?;
    let usual_mode = if node.is_executable { 0o755 } else { 0o644 };
    file.set_permissions(Permissions::from_mode(node.properties.unix_mode.unwrap_or(usual_mode)))?;
    Ok(node.properties.mtime.map_or(Ok(()), |mtime| file.set_modified(mtime))?)
}

/// `replay-HASH`, or else the first of `replay-HASH-2`, `replay-HASH-3`, … that does not exist.
fn unused_folder(action: Digest) -> PathBuf {
    let first = format!("replay-{}", &action.hex().as_str()[..8]);
    let mut names =
        [first.clone()].into_iter().chain((2..1000).map(|number| format!("{first}-{number}")));
    let unused = names.find(|name| fs::symlink_metadata(name).is_err());
    unused.as_ref().unwrap_or(&first).into()
}

/// Makes the folder if needed, and returns its absolute path. Fails if it has entries.
fn empty_folder(path: &Path) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(path)?;
    anyhow::ensure!(fs::read_dir(path)?.next().is_none(), "the folder is not empty");
    Ok(path.canonicalize()?)
}
