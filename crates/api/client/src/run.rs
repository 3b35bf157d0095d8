//! The subcommand `run`: sends the checkout's files, and runs a command in a runner on the cluster.
//!
//! A call is one `Execute`. Its input root is the runner's home folder: a `.bazelrc`, and the files
//! in `checkout`. `git` lists those, `tree` hashes and uploads them, `bazel` writes the `.bazelrc`,
//! `call` follows the command, and `outputs` fetches what it has made.

mod bazel;
mod call;
mod digests;
mod git;
mod git_index;
pub(crate) mod job;
mod outputs;
pub(crate) mod record;
mod tree;

use std::{
    collections::{BTreeMap, HashMap},
    env,
    path::{Component, Path},
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_digest::{Digest, Function, InstanceName};
use bbb_platform::{
    is_secret_name,
    names::{IMAGE, IMAGE_SCHEME, SECRET_NAMES, SECRET_VALUES_BASE64},
    run::{CLUSTER_PORT, FRESH, HOME, REPOSITORY},
};
use bbb_reapi::{ToProto as _, proto::reapi};
use http::{HeaderMap, HeaderValue};
use prost::Message as _;

pub use self::git::any_git_listing;
use self::{
    bazel::BazelSetup,
    call::Ended,
    git::Checkout,
    job::Job,
    record::CallRecord,
    tree::{InputTree, SentFiles},
};
use crate::{
    remote_cas::{LocalBlob, RemoteCas},
    server::ServerArgs,
    warn,
    workspace::Workspace,
};

/// The exit code for a failure of ours, as with `docker run`.
const OWN_FAILURE: i32 = 125;

/// The exit code of a shell for a program that it has not found.
const NOT_FOUND: i32 = 127;

/// The checkout's folder in the runner's home.
const CHECKOUT: &str = "checkout";

/// The node cuts this to its `--max_action_timeout`.
const TIMEOUT: &str = "24h";

/// The command line of `run`.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Args {
    /// The container image, like rust:1.95, or none [default: that of `setup bazel --image`, or
    /// else the worker's tools]
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Set a variable; without a value, pass on your own
    #[arg(long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Pass on a variable of yours without storing it, and mask it in this command's output
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Afterwards, fetch this file or folder to the same path here
    #[arg(long, value_name = "PATH", value_parser = parse_output)]
    output: Vec<String>,
    /// Start in a new runner, without the files and daemons of earlier calls
    #[arg(long)]
    fresh: bool,
    /// The instance name [default: that of .bazelrc]
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    #[command(flatten)]
    server: ServerArgs,
    /// The program and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

/// Runs the command, and exits with its code.
pub(crate) async fn run(args: Args) {
    let record = CallRecord::new(&args.command);
    let ended = call_and_fetch(args, &record).await;
    record.end(&ended);
    let code = ended.unwrap_or_else(|error| {
        warn(&format!("{error:#}"));
        OWN_FAILURE
    });
    #[expect(clippy::disallowed_methods, reason = "the exit code is that of the remote command")]
    std::process::exit(code)
}

async fn call_and_fetch(args: Args, record: &CallRecord) -> anyhow::Result<i32> {
    let checkout = Checkout::here()?;
    record.begin(&checkout.git_folder, &Job::here(&checkout.git_folder));
    let mut secrets = args.secret_headers()?;
    let setup = BazelSetup::of(&Workspace::here());
    let server = args.server.clone().or_inferred_for_files()?;
    // Other people write `.bazelrc` (ADR 97).
    anyhow::ensure!(
        secrets.is_empty() || !server.is_inferred() || server.stored_credentials()?.is_some(),
        "--secret is not sent to a server that only .bazelrc names; if it is for that server, add --server={}",
        server.address()?
    );
    let instance = args.instance.clone().map_or_else(|| setup.instance(), Ok)?;
    let image = args.image();
    let origin = server.host_and_origin()?.1;
    let bazelrc = setup.bazelrc(&checkout, &origin, &instance, image.as_deref(), &args.command);
    secrets.extend(record.headers(&checkout, &origin)?);
    let mut generated = checkout.git_files(&format!("{CHECKOUT}/.git"))?;
    generated.push((".bazelrc".into(), bazelrc.into()));
    let command = args.encoded_command(&checkout)?;
    let tree = InputTree::scan(&checkout, generated)?;
    let action = args.encoded_action(&checkout, setup, tree.root, &command);
    let digest = Digest::of(Function::Sha256, &action);
    let blob =
        |bytes: Vec<u8>| (Digest::of(Function::Sha256, &bytes), LocalBlob::Bytes(bytes.into()));
    let messages = HashMap::from([action, command].map(blob));
    let cas = RemoteCas { connection: server.connect().await?, instance };
    tree.upload(&cas, messages.clone(), /* trusts_directories */ true).await?;
    let mut ended = call::execute(&cas, digest, &secrets, record).await?;
    if let Ended::MissingInputs(_) = ended {
        // The command has not started, so this repeats nothing.
        tree.upload(&cas, messages, /* trusts_directories */ false).await?;
        ended = call::execute(&cas, digest, &secrets, record).await?;
    }
    match ended {
        Ended::MissingInputs(why) => anyhow::bail!("the cluster does not keep the files: {why}"),
        Ended::Interrupted(signal) => Ok(128 + signal),
        Ended::Exited(result, message) => {
            let sent = tree.files_at(&checkout.working_directory(), &args.output)?;
            args.finish(&cas, &result, &message, sent).await
        }
    }
}

impl Args {
    /// The value of `--image` as a property.
    fn image(&self) -> Option<String> {
        let image = self.image.as_deref()?;
        let needs_scheme = image != "none" && !image.starts_with(IMAGE_SCHEME);
        Some(format!("{}{image}", if needs_scheme { IMAGE_SCHEME } else { "" }))
    }

    /// The headers with the values of `--secret`.
    fn secret_headers(&self) -> anyhow::Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        for name in &self.secret {
            // The text is not repeated, because it may hold the value.
            anyhow::ensure!(is_secret_name(name), "--secret takes only the name of a variable");
            let value = env::var(name).ok().filter(|value| !value.trim().is_empty());
            let value = value.with_context(|| format!("--secret={name}: it is unset or empty"))?;
            let encoded = STANDARD.encode(format!("{name}={value}"));
            let header = HeaderValue::try_from(format!("{SECRET_VALUES_BASE64}={encoded}"))?;
            headers.append("x-buildbuddy-platform", header);
        }
        Ok(headers)
    }

    fn encoded_command(&self, checkout: &Checkout) -> anyhow::Result<Vec<u8>> {
        let mut variables = BTreeMap::from([
            ("BBB_SERVER", format!("grpc://127.0.0.1:{CLUSTER_PORT}")),
            ("HOME", HOME.to_owned()),
            ("USER", "build".to_owned()),
        ]);
        for variable in &self.env {
            match variable.split_once('=') {
                Some((name, value)) => variables.insert(name, value.to_owned()),
                None => {
                    let value = env::var(variable).with_context(|| format!("--env={variable}"))?;
                    variables.insert(variable, value)
                }
            };
        }
        let variable = |(name, value): (&str, String)| reapi::command::EnvironmentVariable {
            name: name.to_owned(),
            value,
        };
        let mut output_paths = self.output.clone();
        output_paths.sort();
        output_paths.dedup();
        let command = reapi::Command {
            arguments: self.command.clone(),
            environment_variables: variables.into_iter().map(variable).collect(),
            working_directory: checkout.working_directory(),
            output_paths,
            output_directory_format: reapi::command::OutputDirectoryFormat::DirectoryOnly.into(),
            ..Default::default()
        };
        Ok(command.encode_to_vec())
    }

    fn encoded_action(
        &self,
        checkout: &Checkout,
        setup: BazelSetup,
        root: Digest,
        command: &[u8],
    ) -> Vec<u8> {
        let mut properties = setup.properties;
        properties.insert(REPOSITORY, checkout.name());
        properties.insert("default-timeout", TIMEOUT.to_owned());
        properties.extend(self.image().map(|image| (IMAGE, image)));
        properties.extend(self.fresh.then(|| (FRESH, "true".to_owned())));
        properties.extend((!self.secret.is_empty()).then(|| (SECRET_NAMES, self.secret.join(","))));
        let property = |(name, value): (&str, String)| reapi::platform::Property {
            name: name.to_owned(),
            value,
        };
        let action = reapi::Action {
            command_digest: Some(Digest::of(Function::Sha256, command).to_proto()),
            input_root_digest: Some(root.to_proto()),
            do_not_cache: true,
            platform: Some(reapi::Platform {
                properties: properties.into_iter().map(property).collect(),
            }),
            ..Default::default()
        };
        action.encode_to_vec()
    }

    /// Fetches the outputs, and explains a failure. Returns the exit code.
    async fn finish(
        &self,
        cas: &RemoteCas,
        result: &reapi::ActionResult,
        message: &str,
        sent: SentFiles,
    ) -> anyhow::Result<i32> {
        let missing = outputs::fetch(cas, result, &self.output, sent)
            .await
            .context("cannot fetch --output")?;
        if result.exit_code != 0 || !missing.is_empty() {
            message.lines().for_each(warn);
        }
        let is_bazel = self.command.first().is_some_and(|it| it == "bazel" || it == "bazelisk");
        if result.exit_code == NOT_FOUND && is_bazel {
            warn(
                "the runner has no Bazel: name an image that has it with --image, or commit \
                 Bazelisk as tools/bazelisk and run that",
            );
        }
        if !missing.is_empty() {
            let names = missing.join(", --output=");
            let text =
                format!("--output={names} was not fetched: the command has left nothing there");
            anyhow::ensure!(result.exit_code != 0, text);
            warn(&text);
        }
        Ok(result.exit_code)
    }
}

/// The usual spelling of a path below the current folder.
fn parse_output(text: &str) -> Result<String, &'static str> {
    let parts = Path::new(text).components().filter(|part| *part != Component::CurDir);
    let name = |part| if let Component::Normal(name) = part { name.to_str() } else { None };
    let names: Option<Vec<_>> = parts.map(name).collect();
    let names = names.filter(|names| !names.is_empty());
    if names.iter().flatten().any(|name| name.eq_ignore_ascii_case(".git")) {
        return Err("the runner's .git must not replace yours");
    }
    names.map(|names| names.join("/")).ok_or("use a relative path below the current folder")
}
