//! Makes a Bazel in the runner use the cluster. It writes the runner's `~/.bazelrc`, which Bazel
//! reads after the workspace's, and finds the image that `setup bazel --image` has chosen.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use anyhow::Context as _;
use bbb_digest::InstanceName;
use bbb_platform::{
    names::{ARCH, IMAGE, POOL},
    run::{CLUSTER_PORT, HOME, STAND_INS},
};
use bbb_textfile::{BazelrcLine, Starlark};

use super::{git::Checkout, scan::ScannedFiles};
use crate::{
    bazelrc::{
        BazelOptions, DOWNLOADER, OUTPUT_SERVICE, PROXY_FLAGS, SERVER_FLAGS, line_start,
        read_chosen,
    },
    ci_job,
    setup::starlark::quoted,
    warn,
    workspace::root_around,
};

/// The two names of the flag, of which older versions of Bazel know only the second.
const HELPER_FLAGS: [&str; 2] = ["credential_helper", "experimental_credential_helper"];

/// A local action has the same key as on a worker, but it sees all that the job has left in its
/// runner. So the runner turns this flag off.
const UPLOAD_FLAG: &str = "remote_upload_local_results";

/// A credential helper that has no credential, and its name in the runner's home.
const EMPTY_HELPER: &str = r#"#!/bin/sh
[ "$1" = get ] || { echo "${0##*/} is not installed in the runner" >&2; exit 127; }
echo '{}'
"#;
const EMPTY_HELPER_NAME: &str = ".bbb-no-credential";

/// The properties of `setup`'s platform that choose the runner's image and worker.
const INHERITED_PROPERTIES: [&str; 3] = [IMAGE, POOL, ARCH];

type Properties = BTreeMap<&'static str, String>;

/// What the workspace's sent files say about remote builds.
pub(super) struct BazelSetup {
    lines: Vec<BazelrcLine>,
    /// The config that `setup` has written.
    config: Option<String>,
    /// Those of the runner.
    pub(super) properties: Properties,
}

impl BazelSetup {
    /// Reads what the runner's Bazel will read, and names each file that it will miss. `chosen` are
    /// the properties that the caller has named, which win over those of `setup`.
    pub(super) fn of(
        checkout: &Checkout,
        files: &ScannedFiles<'_>,
        chosen: Properties,
    ) -> anyhow::Result<Self> {
        let here = env::current_dir()?;
        let root = root_around(&here).unwrap_or(&here);
        let is_sent = |path: &Path| {
            let resolved = path.canonicalize().unwrap_or_default();
            let relative = resolved.strip_prefix(&checkout.root).ok().and_then(Path::to_str);
            relative.and_then(|path| files.as_git_entry(path)).is_some()
        };
        let is_read = |path: &Path| {
            // The runner's own `.bazelrc` replaces what the file of `init` says.
            let is_of_init = || path.with_file_name("admin.env").exists();
            if !is_sent(path) && path.is_file() && !is_of_init() {
                let name = path.strip_prefix(root).unwrap_or(path).display();
                warn(&format!("{name} is not sent, so a Bazel in the runner lacks its options"));
            }
            is_sent(path)
        };
        // The runner's Bazel reports a file that it cannot read.
        let lines = read_chosen(&root.join(".bazelrc"), root, is_read).unwrap_or_default();
        let lines = Vec::from_iter(lines.into_iter().map(|(_, line)| line));
        let with_image = |line: &BazelrcLine| {
            let options = BazelOptions::of_line(line);
            let package =
                options.last("host_platform")?.strip_prefix("//")?.strip_suffix(":linux")?;
            let read = |name| {
                fs::read_to_string(Some(root.join(package).join(name)).filter(|it| is_sent(it))?)
                    .ok()
            };
            let properties = properties_in(&read("BUILD.bazel").or_else(|| read("BUILD"))?);
            properties.contains_key(IMAGE).then(|| (line.config.clone(), properties))
        };
        let (config, mut properties) =
            choose(lines.iter().filter_map(with_image).collect(), &chosen)?;
        properties.extend(chosen);
        Ok(Self { lines, config, properties })
    }

    pub(super) fn instance(&self) -> anyhow::Result<InstanceName> {
        let options = BazelOptions::with(&self.lines, self.config.clone());
        let name = options.last("remote_instance_name").unwrap_or_default();
        name.parse().context("the --remote_instance_name of .bazelrc")
    }

    /// The lines for a call of `command`. Browsers reach the cluster at `origin`.
    pub(super) fn bazelrc(
        &self,
        checkout: &Checkout,
        origin: &str,
        instance: &InstanceName,
        command: &[String],
    ) -> String {
        let server = format!("grpc://127.0.0.1:{CLUSTER_PORT}");
        let options = BazelOptions::with(&self.lines, self.config.clone());
        let mut build = vec![
            format!(
                "--remote_executor={server} --bes_backend={server} --bes_upload_mode=wait_for_upload_complete"
            ),
            quoted(&format!("--bes_results_url={origin}/i/")),
        ];
        for (name, value) in [
            ("REPO_URL", checkout.repository.clone()),
            ("BRANCH_NAME", checkout.branch()),
            ("COMMIT_SHA", checkout.commit.clone()),
            ("USER", env::var("USER").ok()),
            ("ROLE", ci_job::is_ci().then(|| "CI".to_owned())),
        ] {
            build.extend(value.map(|value| quoted(&format!("--build_metadata={name}={value}"))));
        }
        build.extend((!options.is_set("jobs")).then(|| "--jobs=200".to_owned()));
        if let Some(config) = &self.config {
            let flag = format!("--config={config}");
            // Bazel warns of a config that it gets twice.
            let is_given = command.contains(&flag) || self.always_applies(config);
            build.extend((!is_given).then(|| quoted(&flag)));
        } else {
            // Bazel detects the runner's compiler, so its actions need the same image and CPU.
            let own = options.all("remote_default_exec_properties");
            for name in
                [IMAGE, ARCH].into_iter().filter(|name| !own.iter().any(|it| it.starts_with(name)))
            {
                let flag =
                    |value| quoted(&format!("--remote_default_exec_properties={name}={value}"));
                build.extend(self.properties.get(name).map(flag));
            }
        }
        let [remote_instance, bes_instance] =
            ["remote", "bes"].map(|kind| quoted(&format!("--{kind}_instance_name={instance}")));
        // With the downloader, Bazel gets its dependencies even if the runner has no network.
        let mut text = format!(
            "common --remote_cache={server} {remote_instance} --no{UPLOAD_FLAG}\n\
             common --experimental_remote_downloader={server} --experimental_remote_downloader_local_fallback\n\
             build {remote_instance} {bes_instance} --no{UPLOAD_FLAG}\n"
        );
        text.extend(self.overrides(&server));
        text.extend(build.iter().map(|flags| format!("build {flags}\n")));
        text
    }

    /// The empty credential helpers, by their paths in the input root. One is for the port to the
    /// cluster. Others stand in for the workspace's helpers, because Bazel fails unless it finds
    /// each of these on the `PATH`.
    pub(super) fn empty_helpers(&self) -> impl Iterator<Item = (String, Vec<u8>)> {
        let mut paths = BTreeSet::new();
        for options in self.lines.iter().map(BazelOptions::of_line) {
            for helper in HELPER_FLAGS.iter().flat_map(|flag| options.all(flag)) {
                paths.insert(EMPTY_HELPER_NAME.to_owned());
                let program = helper.split_once('=').map_or(&**helper, |(_host, program)| program);
                let is_name = Path::new(program).file_name() == Some(program.as_ref());
                paths.extend(is_name.then(|| format!("{STAND_INS}/{program}")));
            }
        }
        paths.into_iter().map(|path| (path, EMPTY_HELPER.into()))
    }

    /// Whether the workspace gives this config to every build.
    fn always_applies(&self, config: &str) -> bool {
        let flag = format!("--config={config}");
        self.lines.iter().any(|line| line.config.is_none() && line.words.contains(&flag))
    }

    /// A line for each of the workspace's that names a server, a proxy or a credential helper, or
    /// sets [`UPLOAD_FLAG`]. It has the same command and config.
    fn overrides(&self, server: &str) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        let helper = format!("127.0.0.1={HOME}/{EMPTY_HELPER_NAME}");
        for line in &self.lines {
            let options = BazelOptions::of_line(line);
            // The runner is suspended when the command ends, so an upload cannot go on.
            let flags = (SERVER_FLAGS.map(|flag| (flag, server)).into_iter())
                .chain(PROXY_FLAGS.map(|flag| (flag, "")))
                .chain([(OUTPUT_SERVICE, ""), ("bes_upload_mode", "wait_for_upload_complete")])
                .chain([(UPLOAD_FLAG, "false")])
                .chain(HELPER_FLAGS.map(|flag| (flag, &*helper)));
            // The config of `setup` turns off the downloader of another service.
            let is_of_setup = self.config.is_some() && line.config == self.config;
            let is_replaced = |flag| {
                options.last(flag).is_some()
                    || is_of_setup && flag == DOWNLOADER && !options.all(flag).is_empty()
            };
            let start = quoted(&line_start(&line.command, line.config.as_deref()));
            for (flag, value) in flags.filter(|(flag, _)| is_replaced(flag)) {
                lines.insert(format!("{start} --{flag}={value}\n"));
            }
        }
        lines
    }
}

/// The first of the `configs` of `setup` for the architecture that the caller has chosen.
fn choose(
    configs: Vec<(Option<String>, Properties)>,
    chosen: &Properties,
) -> anyhow::Result<(Option<String>, Properties)> {
    let has_configs = !configs.is_empty();
    let fits = |(_, of_config): &(_, Properties)| {
        let both = of_config.get(ARCH).zip(chosen.get(ARCH));
        both.is_none_or(|(has, wanted)| bbb_platform::satisfies((ARCH, has), (ARCH, wanted)))
    };
    let found = configs.into_iter().find(fits);
    anyhow::ensure!(
        found.is_some() || !has_configs || chosen.contains_key(IMAGE),
        "the image of `setup bazel` is for another architecture than --platform names; add a \
         config for that one with `setup bazel`, or give --image"
    );
    Ok(found.unwrap_or_default())
}

/// The inherited properties of the first platform in a BUILD file.
fn properties_in(build_file: &str) -> Properties {
    let file = Starlark::new(build_file);
    let value = |name| {
        let mut strings = file.calls("platform").next()?.strings();
        Some((name, strings.find(|it| *it == name).and(strings.next())?.to_owned()))
    };
    INHERITED_PROPERTIES.into_iter().filter_map(value).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::setup::starlark::dict;

    #[test]
    fn the_chosen_architecture_chooses_the_config() {
        let config = |arch: &str| (Some(arch.to_owned()), Properties::from([(ARCH, arch.into())]));
        let of = |chosen: &[(&'static str, &str)]| {
            let chosen = chosen.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
            choose(vec![config("amd64"), config("arm64")], &chosen).ok().map(|(name, _)| name)
        };
        assert_eq!(of(&[]), Some(Some("amd64".into())));
        assert_eq!(of(&[(ARCH, "aarch64")]), Some(Some("arm64".into())));
        assert_eq!(of(&[(ARCH, "riscv64")]), None);
        assert_eq!(of(&[(ARCH, "riscv64"), (IMAGE, "none")]), Some(None));
    }

    #[test]
    fn the_runner_reaches_only_the_cluster_and_keeps_its_downloader() {
        let own = "common --remote_downloader=old --remote_cache_proxy=unix:/old\n\
                   build --experimental_remote_output_service=old --bes_proxy=unix:/old\n\
                   build:remote --experimental_remote_downloader=\n";
        let lines = bbb_textfile::bazelrc_lines;
        let config = Some("remote".to_owned());
        let setup = BazelSetup { lines: lines(own), config, properties: Properties::new() };
        let all = own.to_owned() + &String::from_iter(setup.overrides("ours"));
        for options in BazelOptions::of_each_config(&lines(&all)) {
            let flags = [DOWNLOADER, "remote_proxy", "bes_proxy", OUTPUT_SERVICE];
            assert_eq!(flags.map(|flag| options.last(flag)), [Some("ours"), None, None, None]);
        }
    }

    proptest! {
        #[test]
        fn finds_the_image_that_setup_has_written(image in "[a-z0-9:/@.]{1,80}", comment in ".*") {
            let written = dict([("Arch", "x86_64"), ("OSFamily", "linux"), (IMAGE, &*image)]);
            let found = properties_in(&format!("#{comment}\nplatform(exec_properties = {written})"));
            prop_assert_eq!(found, BTreeMap::from([(ARCH, "x86_64".into()), (IMAGE, image)]));
        }
    }
}
