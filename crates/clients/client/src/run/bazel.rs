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
    bazelrc::{BazelOptions, read_chosen},
    ci_job,
    setup::starlark::quoted,
    warn,
    workspace::root_around,
};

/// The flags that name a server.
const SERVER_FLAGS: [&str; 5] = [
    "remote_executor",
    "remote_cache",
    "bes_backend",
    "experimental_remote_downloader",
    "remote_downloader",
];

/// The two names of the flag, of which older versions of Bazel know only the second.
const HELPER_FLAGS: [&str; 2] = ["credential_helper", "experimental_credential_helper"];

/// A credential helper that has no credential, and its name in the runner's home.
const EMPTY_HELPER: &str = r#"#!/bin/sh
[ "$1" = get ] || { echo "${0##*/} is not installed in the runner" >&2; exit 127; }
echo '{}'
"#;
const EMPTY_HELPER_NAME: &str = ".bbb-no-credential";

/// The properties of `setup`'s platform that choose the runner's image and worker.
const INHERITED_PROPERTIES: [&str; 3] = [IMAGE, POOL, ARCH];

/// What the workspace's sent files say about remote builds.
pub(super) struct BazelSetup {
    lines: Vec<BazelrcLine>,
    /// The config that `setup` has written.
    config: Option<String>,
    pub(super) properties: BTreeMap<&'static str, String>,
}

impl BazelSetup {
    /// Reads what the runner's Bazel will read, and names each file that it will miss.
    pub(super) fn of(checkout: &Checkout, files: &ScannedFiles<'_>) -> anyhow::Result<Self> {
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
        let (config, properties) = lines.iter().find_map(with_image).unwrap_or_default();
        Ok(Self { lines, config, properties })
    }

    pub(super) fn instance(&self) -> anyhow::Result<InstanceName> {
        let options = BazelOptions::with(&self.lines, self.config.clone());
        let name = options.last("remote_instance_name").unwrap_or_default();
        name.parse().context("the --remote_instance_name of .bazelrc")
    }

    /// The lines for a call of `command`, in the `image` that the caller has named. Browsers reach
    /// the cluster at `origin`.
    pub(super) fn bazelrc(
        &self,
        checkout: &Checkout,
        origin: &str,
        instance: &InstanceName,
        image: Option<&str>,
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
        match (&self.config, image) {
            // Bazel warns of a config that it gets twice.
            (Some(config), _) if !command.contains(&format!("--config={config}")) => {
                build.extend(
                    (!self.always_applies(config)).then(|| quoted(&format!("--config={config}"))),
                );
            }
            // Bazel detects the runner's compiler, so its actions need the same image.
            (None, Some(image))
                if !options
                    .all("remote_default_exec_properties")
                    .iter()
                    .any(|it| it.starts_with(IMAGE)) =>
            {
                build.push(quoted(&format!("--remote_default_exec_properties={IMAGE}={image}")));
            }
            _ => {}
        }
        let [remote_instance, bes_instance] =
            ["remote", "bes"].map(|kind| quoted(&format!("--{kind}_instance_name={instance}")));
        // With the downloader, Bazel gets its dependencies even if the runner has no network.
        let mut text = format!(
            "common --remote_cache={server} {remote_instance}\n\
             common --experimental_remote_downloader={server} --experimental_remote_downloader_local_fallback\n\
             build {remote_instance} {bes_instance}\n"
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

    /// A line for each of the workspace's that names a server or a credential helper, with the same
    /// command and config.
    fn overrides(&self, server: &str) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        let helper = format!("127.0.0.1={HOME}/{EMPTY_HELPER_NAME}");
        for line in &self.lines {
            let options = BazelOptions::of_line(line);
            // The runner is suspended when the command ends, so an upload cannot go on.
            let flags = (SERVER_FLAGS.map(|flag| (flag, server)).into_iter())
                .chain([("bes_upload_mode", "wait_for_upload_complete")])
                .chain(HELPER_FLAGS.map(|flag| (flag, &*helper)));
            for (flag, value) in flags.filter(|(flag, _)| options.last(flag).is_some()) {
                let config =
                    line.config.as_ref().map(|name| format!(":{name}")).unwrap_or_default();
                lines.insert(format!(
                    "{} --{flag}={value}\n",
                    quoted(&format!("{}{config}", line.command))
                ));
            }
        }
        lines
    }
}

/// The inherited properties of the first platform in a BUILD file.
fn properties_in(build_file: &str) -> BTreeMap<&'static str, String> {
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

    proptest! {
        #[test]
        fn finds_the_image_that_setup_has_written(image in "[a-z0-9:/@.]{1,80}", comment in ".*") {
            let written = dict([("Arch", "x86_64"), ("OSFamily", "linux"), (IMAGE, &*image)]);
            let found = properties_in(&format!("#{comment}\nplatform(exec_properties = {written})"));
            prop_assert_eq!(found, BTreeMap::from([(ARCH, "x86_64".into()), (IMAGE, image)]));
        }
    }
}
