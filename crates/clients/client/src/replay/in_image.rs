//! Finds and downloads the container image for `replay`. Running the command in the image needs the
//! Linux sandbox, on which this crate must not depend, so the binary passes in an [`ImageRunner`].

use std::{
    collections::HashMap,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_platform::{
    ActionOptions,
    names::{IMAGE, IMAGE_SCHEME},
    redacted,
};
use bbb_reapi::Command;
use futures::future::BoxFuture;

use crate::{
    image::{self, ResolvedImage},
    progress::Progress,
    remote_cas::RemoteCas,
};

/// Runs a command in an image, with this process's stdout and stderr. Returns the command's exit
/// code.
pub type ImageRunner = fn(ImageCommand) -> BoxFuture<'static, anyhow::Result<i32>>;

/// A command, and all that it needs on this machine.
#[derive(Debug)]
pub struct ImageCommand {
    /// The arguments, environment and working directory.
    pub command: Command,
    /// What the action's platform properties ask for.
    pub options: ActionOptions,
    /// The folder with the inputs.
    pub root: PathBuf,
    /// The files with the image's packed layers, the lowest first.
    pub layers: Vec<PathBuf>,
    /// The image's defaults for the environment.
    pub environment: Vec<(String, String)>,
    /// A folder beside `root` that is removed afterwards.
    pub scratch: tempfile::TempDir,
}

/// Has the node pull the image that `--image` or the action names. `None` means that the command
/// runs with this machine's tools. A failed pull of the action's own image is only a warning,
/// because workers may use the image name as a mere label for their installed tools.
pub(super) async fn find(
    cas: &RemoteCas,
    flag: Option<&str>,
    options: &ActionOptions,
) -> anyhow::Result<Option<ResolvedImage>> {
    let named = options.image.as_deref().filter(|image| image.starts_with(IMAGE_SCHEME));
    let Some(image) = flag.or(named).filter(|image| *image != "none") else { return Ok(None) };
    match image::resolve(&cas.connection, &cas.instance, &image::with_scheme(image), "pull").await {
        Err(error) if flag.is_none() => {
            let image = Printable(redacted(IMAGE, image));
            let _ = writeln!(
                io::stderr(),
                "Warning: using this machine's tools instead of {image}: {error:#}"
            );
            Ok(None)
        }
        resolved => resolved.map(Some),
    }
}

/// Downloads the layers of `image` into a new folder beside `root`.
pub(super) async fn download(
    cas: &RemoteCas,
    image: ResolvedImage,
    root: &Path,
    mut command: Command,
    mut options: ActionOptions,
) -> anyhow::Result<ImageCommand> {
    options.input_root = options.input_root.or(Some(image.exec_root));
    if options.uses_entrypoint {
        let entrypoint =
            image.entrypoint.context("the node does not know the image's entry point")?;
        command.arguments = [entrypoint, command.arguments].concat();
    }
    let parent = root.parent().unwrap_or(root);
    let scratch = tempfile::Builder::new().prefix(".replay-image-").tempdir_in(parent);
    let scratch = scratch
        .with_context(|| format!("cannot make a folder for the image in {}", parent.display()))?;
    let mut layers = Vec::new();
    let mut downloads = HashMap::<_, Vec<_>>::new();
    for (index, digest) in image.layers.into_iter().enumerate() {
        let path = scratch.path().join(format!("layer-{index}"));
        downloads.entry(digest).or_default().push(path.clone());
        layers.push(path);
    }
    cas.download(&downloads, &Progress::default()).await.context("cannot download the image")?;
    Ok(ImageCommand {
        command,
        options,
        root: root.to_owned(),
        layers,
        environment: image.environment,
        scratch,
    })
}
