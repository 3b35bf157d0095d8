//! The subcommand `replay`: downloads the inputs of an action and runs its command on this machine.
//!
//! The download writes only below its folder. The command itself runs without a sandbox, unless it
//! needs an image.

mod in_image;

use std::{
    collections::HashMap,
    fs,
    io::{self, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process,
};

use anyhow::Context as _;
use bbb_action_diff::{Error, Printable, load_action, read_action, read_command};
use bbb_digest::{Digest, InstanceName};
use bbb_reapi::Command;

pub use self::in_image::{ImageCommand, ImageRunner};
use crate::{
    digest,
    file_tree::{EntryKind, Tree, TreeReader, TreeWriter, ensure_distinct},
    progress::Progress,
    remote_cas::RemoteCas,
    server::ServerArgs,
};

/// The most files, folders and symlinks of an input tree.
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
    let inputs = list_inputs(&cas, action.input_root, &command).await?;
    let root = args.dir.unwrap_or_else(|| unused_folder(args.action));
    let root =
        empty_folder(&root).with_context(|| format!("cannot use {} (--dir)", root.display()))?;
    let inputs = Tree::from_iter(inputs.into_iter().map(|(path, it)| (root.join(path), it)));
    let mut writer = TreeWriter::new([root.clone()]);
    let downloads = writer.stage(&inputs)?;
    cas.download(&downloads, &Progress::default()).await.context("cannot download the inputs")?;
    writer.write_all(&inputs)?;
    ensure_distinct(&inputs)?;

    let folder = root.join(command.working_directory.as_str());
    let line = load_action(&cas, &Default::default(), args.action).await?.command_line();
    let _ = writeln!(
        io::stderr(),
        "Input files: {}\nFolder:      {}\nCommand:     {}",
        downloads.values().map(Vec::len).sum::<usize>(),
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

/// The entries of the input tree, and the folders that the command expects.
async fn list_inputs(cas: &RemoteCas, root: Digest, command: &Command) -> anyhow::Result<Tree> {
    let reader = TreeReader { cas, known: &HashMap::new(), progress: &Progress::default() };
    let listed = reader.list(Path::new(""), root, MAX_ENTRIES).await;
    let mut inputs = listed
        .context("cannot read the input tree; clients upload it only for remote execution")?;
    let parents = command.outputs.iter().filter_map(|output| output.path.parent());
    for folder in parents.chain([command.working_directory.clone()]) {
        let folder = Path::new(folder.as_str());
        // No folder takes the place of an input, or is made behind an input's symlink.
        let mut above = folder.ancestors().filter_map(|path| inputs.get(path));
        if above.all(|entry| entry.kind == EntryKind::Folder) {
            inputs.insert(folder.to_owned(), EntryKind::Folder.into());
        }
    }
    Ok(inputs)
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
