//! The Linux half of the subcommand `replay`, which repeats a remote action on this machine. It
//! runs the action's command in its container image, with the sandbox that workers use.
//! `bbb-client` has the rest.

use std::{fs, io, path::Path, pin::pin, time::Duration};

use anyhow::Context as _;
use bbb_client::ImageCommand;
use bbb_sandbox::{
    Config, DEFAULT_MOUNT_POINT, ExecRoot, ImageRoot, Mode, Network, Request, Sandbox as _,
};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::signal::ctrl_c;

use crate::sandbox::namespaces::NamespaceRefusal;

/// How often the command's output is passed on.
const COPY_EVERY: Duration = Duration::from_millis(50);

/// Runs the command in its image, and returns its exit code. It is a [`bbb_client::ImageRunner`].
pub fn in_image(action: ImageCommand) -> BoxFuture<'static, anyhow::Result<i32>> {
    async move {
        let outcome = tokio::select! {
            outcome = run(&action) => outcome,
            _ = ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        // An overlay leaves folders that `TempDir` cannot enter, so it could not delete them
        // itself.
        let _ = bbb_sandbox::remove_tree(action.scratch.path());
        outcome
    }
    .boxed()
}

async fn run(action: &ImageCommand) -> anyhow::Result<i32> {
    let scratch = action.scratch.path();
    let request = prepare(action).await?;
    let config = Config {
        mode: Mode::Namespaces,
        folders: vec![scratch.into(), action.root.clone()],
        ..Config::new(scratch.into())
    };
    let sandbox = bbb_sandbox::start(config).await.map_err(|error| {
        let NamespaceRefusal { cause, remedy } = NamespaceRefusal::diagnose(&error);
        anyhow::anyhow!("cannot start the sandbox: {cause}. {remedy}")
    })?;
    let mut stdout = fs::File::open(&request.stdout)?;
    let mut stderr = fs::File::open(&request.stderr)?;
    let mut running = pin!(sandbox.run(request));
    loop {
        let exit = tokio::time::timeout(COPY_EVERY, &mut running).await;
        io::copy(&mut stdout, &mut io::stdout())?;
        io::Write::flush(&mut io::stdout())?;
        io::copy(&mut stderr, &mut io::stderr())?;
        if let Ok(exit) = exit {
            return Ok(exit.context("cannot run the command in its image")?.status.code());
        }
    }
}

/// Unpacks the image and creates the command's other folders.
async fn prepare(action: &ImageCommand) -> anyhow::Result<Request> {
    let ImageCommand { command, options, root, layers, environment, scratch } = action;
    let [files, upper, work, temporary, stdout, stderr] =
        ["image", "upper", "work", "tmp", "stdout", "stderr"].map(|name| scratch.path().join(name));
    [&upper, &work, &temporary].into_iter().try_for_each(fs::create_dir)?;
    [&stdout, &stderr].into_iter().try_for_each(|path| fs::write(path, ""))?;
    let unpack = {
        let layers = layers.clone();
        let files = files.clone();
        let user = options.user.clone();
        let environment = environment.clone();
        move || bbb_images::unpack_once(&layers, &files, user.as_deref(), &environment)
    };
    let (user, environment) =
        bbb_sync::spawn_blocking(unpack).await?.context("cannot unpack the image")?;
    let own = &command.environment;
    let defaults = environment.iter().filter(|(name, _)| !own.iter().any(|(set, _)| set == name));
    let arguments = command.arguments.iter().map(Into::into).collect();
    Ok(Request {
        environment: defaults.chain(own).map(|(name, value)| (name.into(), value.into())).collect(),
        image: Some(ImageRoot { files, upper, work }),
        user,
        mount_point: Path::new(options.input_root.as_deref().unwrap_or(DEFAULT_MOUNT_POINT)).into(),
        working_directory: command.working_directory.as_str().into(),
        network: if options.network == Some(true) { Network::Host } else { Network::Loopback },
        ..Request::new(arguments, ExecRoot::Plain(root.clone()), temporary, stdout, stderr)
    })
}
