//! The subcommand `run`: sends the checkout's files, and runs a command in a runner on the cluster.
//!
//! A call is one `Execute`. Its input root is the runner's home folder: a `.bazelrc`, and the files
//! in `checkout`. `listing` asks `git` for those, and `scan` hashes them. `repository` and
//! `history` make the runner's git folders, `bazel` writes the `.bazelrc`, and `tree` uploads it
//! all. `call` follows the command, `stdin` feeds it, and `outputs` fetches what it has made. `job`
//! and `record` name the call, and `environment` keeps its secrets out of the action. Small files
//! travel in `bundles`, and `apply` brings changes back.

mod apply;
mod bazel;
mod bundles;
mod call;
mod digests;
mod environment;
mod git;
mod history;
pub(crate) mod job;
mod listing;
mod memo;
mod notices;
mod outputs;
mod platform;
pub(crate) mod record;
mod repository;
mod scan;
mod state_file;
mod stdin;
mod tree;

use std::{
    collections::BTreeMap,
    env,
    path::{Component, Path},
    time::Duration,
};

use anyhow::Context as _;
use bbb_action_diff::Printable;
use bbb_digest::{Digest, Function, InstanceName};
use bbb_platform::{
    names::{IMAGE, IMAGE_SCHEME, SECRET_NAMES},
    run::{
        CHECKOUT_HEADER, CLUSTER_PORT, FRESH, HOME, JOB, KEEPS_EDITS, KEPT_PATHS, PREVIOUS_CALL,
        REPOSITORY, SAVE, STDIN_LOG, WARM,
    },
};
use bbb_reapi::{ToProto as _, proto::reapi, to_duration};
use prost::Message as _;

pub use self::listing::any_git_listing;
use self::{
    apply::SentCheckout,
    bazel::BazelSetup,
    call::{Call, Ended, Exited},
    digests::KnownDigests,
    environment::Environment,
    git::Checkout,
    job::Job,
    listing::Listing,
    outputs::{EarlierFiles, NotFetched},
    record::CallRecord,
    scan::ScannedFiles,
    stdin::{InputLog, PipedInput},
    tree::InputTree,
};
use crate::{remote_cas::RemoteCas, server::ServerArgs, warn};

/// The exit code after `--timeout`, as with `timeout`.
const TIMED_OUT: i32 = 124;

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
    /// The container image, like rust:1.100, or none [default: that of `setup bazel --image`, or
    /// else the worker's tools]
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// The runner's Arch, Pool or memory, like Arch=arm64 or memory=8GiB; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = platform::parse)]
    platform: Vec<(&'static str, String)>,
    /// Set a variable; without a value, pass on your own. One with a name like NPM_TOKEN is sent
    /// like --secret
    #[arg(long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Pass on a variable of yours without storing it, and mask it in the output of this job
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Afterwards, fetch this file or folder to the same path here
    #[arg(long, value_name = "PATH", value_parser = parse_output)]
    output: Vec<String>,
    /// Afterwards, bring this call's changes into this checkout, and in CI those of the whole job.
    /// Files that git ignores stay in the runner
    #[arg(long)]
    apply: bool,
    /// Take this file or folder over from an earlier job, as a CI's cache step does. Every file of
    /// the checkout then has a new time. Give it to a job's first call
    #[arg(long, value_name = "PATH", value_parser = parse_kept)]
    keep: Vec<String>,
    /// If the command passes, store the runner's caches, from which new runners then start
    #[arg(long)]
    save: bool,
    /// Have idle workers run this shell command in a spare runner of the save, like 'bazel build
    /// --nobuild //...'
    #[arg(long, value_name = "COMMAND", requires = "save")]
    warm: Option<String>,
    /// Interrupt the command after this long, and exit with 124 [default: the cluster's
    /// --max_action_timeout]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// This step needs no earlier one: start the job again, in a new runner that inherits nothing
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
    let input = PipedInput::start();
    let checkout = Checkout::here()?;
    let job = Job::here(&checkout.git_folder);
    record.begin(&checkout.git_folder, checkout.commit.as_deref(), &job);
    let _running = job.begin_step()?;
    let environment = Environment::of(&args)?;
    let mut headers = environment.secret_headers()?;
    let server = args.server.clone().or_inferred_for_files()?;
    // Other people write `.bazelrc` (ADR 97).
    anyhow::ensure!(
        headers.is_empty() || !server.is_inferred() || server.stored_credentials()?.is_some(),
        "a secret is not sent to a server that only .bazelrc names; if it is for that server, add --server={}",
        server.address()?
    );
    headers.insert(CHECKOUT_HEADER, job.checkout.parse()?);
    let earlier_outputs = EarlierFiles::at(&args.output);
    let known = KnownDigests::read(&checkout.git_folder, checkout.format);
    let listing = Listing::of(&checkout)?;
    let files = ScannedFiles::of(&checkout, &listing, known)?;
    let setup = BazelSetup::of(&checkout, &files, args.chosen_properties())?;
    let sent = SentCheckout { checkout: &checkout, listing: &listing, files: &files };
    let instance = args.instance.clone().map_or_else(|| setup.instance(), Ok)?;
    let origin = server.host_and_origin()?.1;
    let bazelrc = setup.bazelrc(&checkout, &origin, &instance, &args.command);
    headers.extend(record.headers(&checkout, &origin)?);
    let mut generated = repository::git_files(&checkout, &listing, &files)?;
    generated.push((".bazelrc".into(), bazelrc.into()));
    generated.extend(setup.empty_helpers());
    generated.extend(args.apply.then(|| sent.request()).transpose()?);
    let tree = InputTree::new(&checkout, &files, generated)?;
    let command = args.encoded_command(&checkout, &environment);
    let cas = RemoteCas { connection: server.connect().await?, instance };
    notices::name_files(&checkout, &listing);
    let mut input_log = match input {
        Some(input) => input.open_log(&cas).await?,
        None => None,
    };
    let properties = args.properties(&checkout, &job, &environment, setup, input_log.as_ref());
    let action = args.encoded_action(properties, tree.root, &command);
    let on_start = || {
        job.remember(record.id());
        notices::remember_files(&checkout, &listing);
    };
    let call =
        Call { cas: &cas, tree: &tree, action, command, headers, record, on_start: &on_start };
    let ended = call.make(input_log.as_mut()).await;
    if let Some(log) = input_log {
        log.close().await;
    }
    match ended? {
        Ended::MissingInputs(why) => anyhow::bail!("the cluster does not keep the files: {why}"),
        Ended::NotStarted(why) => anyhow::bail!(why),
        Ended::Interrupted(signal) => Ok(128 + signal),
        Ended::TimedOut => args.explain_timeout(),
        Ended::Exited(exited) => {
            let finish = args.finish(&cas, &exited, sent, earlier_outputs);
            call::or_report_failure(&cas.connection, &exited.operation, finish.await).await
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

    /// Those of `--platform` and `--image`.
    fn chosen_properties(&self) -> BTreeMap<&'static str, String> {
        self.platform.iter().cloned().chain(self.image().map(|image| (IMAGE, image))).collect()
    }

    fn encoded_command(&self, checkout: &Checkout, environment: &Environment) -> Vec<u8> {
        let mut variables = BTreeMap::from([
            ("BBB_SERVER", format!("grpc://127.0.0.1:{CLUSTER_PORT}")),
            ("HOME", HOME.to_owned()),
            ("USER", "build".to_owned()),
        ]);
        // Many tools check more strictly if it is set.
        variables.extend(env::var("CI").ok().map(|value| ("CI", value)));
        variables.extend(environment.stored.iter().map(|(name, value)| (&**name, value.clone())));
        let variable = |(name, value): (&str, String)| reapi::command::EnvironmentVariable {
            name: name.to_owned(),
            value,
        };
        let mut output_paths = self.output.clone();
        output_paths
            .extend(self.apply.then(|| apply::output_paths(checkout)).into_iter().flatten());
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
        command.encode_to_vec()
    }

    fn properties(
        &self,
        checkout: &Checkout,
        job: &Job,
        environment: &Environment,
        setup: BazelSetup,
        input_log: Option<&InputLog>,
    ) -> BTreeMap<&'static str, String> {
        let mut properties = setup.properties;
        properties.insert(REPOSITORY, checkout.name());
        properties.insert(JOB, job.id.clone());
        properties.insert("default-timeout", TIMEOUT.to_owned());
        properties.extend(job.previous_call().map(|id| (PREVIOUS_CALL, id)));
        properties.extend(job.is_ci.then(|| (KEEPS_EDITS, "true".to_owned())));
        properties.extend(input_log.map(|log| (STDIN_LOG, log.name.clone())));
        properties.extend(self.fresh.then(|| (FRESH, "true".to_owned())));
        properties.extend(self.save.then(|| (SAVE, "true".to_owned())));
        properties.extend(self.warm.clone().map(|command| (WARM, command)));
        let secret_names = environment.secret_names();
        if !secret_names.is_empty() {
            properties.insert(SECRET_NAMES, secret_names.join(","));
        }
        let own_home = env::var("HOME").unwrap_or_default();
        let in_runner = |path: &String| path_in_runner(path, checkout, own_home.as_ref());
        let kept = Vec::from_iter(self.keep.iter().map(in_runner));
        properties.extend((!kept.is_empty()).then(|| (KEPT_PATHS, kept.join("\n"))));
        properties
    }

    fn encoded_action(
        &self,
        properties: BTreeMap<&str, String>,
        root: Digest,
        command: &[u8],
    ) -> Vec<u8> {
        let property = |(name, value): (&str, String)| reapi::platform::Property {
            name: name.to_owned(),
            value,
        };
        let action = reapi::Action {
            command_digest: Some(Digest::of(Function::Sha256, command).to_proto()),
            input_root_digest: Some(root.to_proto()),
            do_not_cache: true,
            timeout: self.timeout.map(to_duration),
            platform: Some(reapi::Platform {
                properties: properties.into_iter().map(property).collect(),
            }),
            ..Default::default()
        };
        action.encode_to_vec()
    }

    fn explain_timeout(&self) -> anyhow::Result<i32> {
        anyhow::ensure!(
            self.timeout.is_some(),
            "the command was interrupted after the cluster's --max_action_timeout"
        );
        let unapplied = if self.apply { ", and nothing was applied" } else { "" };
        warn(&format!("the command was interrupted after its --timeout{unapplied}"));
        Ok(TIMED_OUT)
    }

    /// Applies the changes, fetches the outputs, and explains a failure. Returns the exit code.
    async fn finish(
        &self,
        cas: &RemoteCas,
        Exited { result, message, .. }: &Exited,
        sent: SentCheckout<'_>,
        earlier: EarlierFiles,
    ) -> anyhow::Result<i32> {
        let mut problems = Vec::new();
        if self.apply {
            problems = sent.apply(cas, result).await.context("cannot apply the changes")?;
        }
        let before = (sent.files.at(&self.output), earlier);
        let NotFetched { missing, edited } = outputs::fetch(cas, result, &self.output, before)
            .await
            .context("cannot fetch --output")?;
        if result.exit_code != 0 || !missing.is_empty() || !problems.is_empty() {
            message.lines().for_each(warn);
        }
        let is_bazel = self.command.first().is_some_and(|it| it == "bazel" || it == "bazelisk");
        if result.exit_code == NOT_FOUND && is_bazel {
            warn(
                "the runner has no Bazel: name an image that has it with --image, or commit \
                 Bazelisk as tools/bazelisk and run that",
            );
        }
        let missing = missing.iter().map(|name| {
            format!("--output={name} was not fetched: the command has left nothing there, or a symlink that leads to nothing in its home folder")
        });
        let edited = edited.iter().map(|path| {
            format!(
                "{} was not fetched, because it has changed here during the call",
                Printable(path)
            )
        });
        problems.extend(missing.chain(edited));
        anyhow::ensure!(problems.is_empty() || result.exit_code != 0, problems.join("\n"));
        problems.iter().for_each(|text| warn(text));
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

fn parse_kept(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && !text.contains(['\n', '*']);
    is_valid.then(|| text.to_owned()).ok_or("name one file or folder, without wildcards")
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = bbb_platform::decimal::duration_or_seconds(text).filter(|it| !it.is_zero());
    timeout.ok_or("use a duration such as 90s or 20m")
}

/// The absolute path that `typed` has in the runner. The shell may have put the path of the
/// checkout or of `own_home` before it.
fn path_in_runner(typed: &str, checkout: &Checkout, own_home: &Path) -> String {
    let (typed, home) = (Path::new(typed), Path::new(HOME));
    let in_home = || typed.strip_prefix(own_home).ok().filter(|_| own_home.parent().is_some());
    let path = if let Ok(rest) = typed.strip_prefix(&checkout.root) {
        home.join(CHECKOUT).join(rest)
    } else if let Some(rest) = typed.strip_prefix("~").ok().or_else(in_home) {
        home.join(rest)
    } else {
        home.join(checkout.working_directory()).join(typed)
    };
    path.display().to_string()
}
