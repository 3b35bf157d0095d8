//! `setup buck2`: gives a project the cluster's address, and execution platforms that use it. No
//! file changes until all checks have passed.

use std::{collections::BTreeMap, env, path::Path};

use anyhow::Context as _;
use bbb_digest::InstanceName;
use bbb_platform::names::IMAGE;

use super::{
    args::RemoteArgs,
    buckconfig::{BuckConfig, FILE, root_around},
    files::{DEFAULT_CONFIG, FileEdit, UserFile, read_package},
    starlark::{dict, quoted},
};
use crate::{address::Address, image, server::ServerArgs, warn, whoami};

const CLIENT: &str = "buck2_re_client";
const PLATFORMS: &str = "build.execution_platforms";
const PRELUDES_PLATFORMS: &str = "prelude//platforms:default";

/// The inputs of the generated lines.
struct Cluster<'a> {
    address: Address,
    instance: &'a str,
    needs_token: bool,
    has_private_ca: bool,
    properties: BTreeMap<&'a str, &'a str>,
}

/// The files that the command edits, and the project's own settings.
struct Project<'a> {
    package: &'a str,
    buckconfig: UserFile,
    build: UserFile,
    rules: UserFile,
    /// The settings that the generated block overrides, and those that override it.
    earlier: BuckConfig,
    later: BuckConfig,
    /// Whether it has the usual prelude, and not an empty one or its own.
    has_prelude: bool,
}

/// Returns the lines, or with `--write` a report of the changes.
pub(super) async fn run(
    args: &RemoteArgs,
    instance: &InstanceName,
    server: &ServerArgs,
) -> anyhow::Result<String> {
    anyhow::ensure!(
        args.compiler.is_none() && args.config_name == DEFAULT_CONFIG,
        "--compiler and --config_name are only for Bazel; Buck2 keeps the project's toolchains"
    );
    let here = env::current_dir().context("cannot find the current folder")?;
    let root = root_around(&here, env::home_dir().as_deref())
        .context("no .buckconfig is in this folder or above it; run this in a Buck2 project")?;
    // A pull can take minutes, so problems are reported before it.
    Project::read(root, args.package())?;
    let connection = server.connect().await?;
    // Buck2 would report a wrong address or credential only once it has an action to run.
    connection.get_text(whoami::PATH).await?;
    let mut pinned = None;
    if let Some(image) = args.image.as_deref().map(image::with_scheme) {
        pinned = Some(image::resolve(&connection, instance, &image, "pin").await?.digest_reference);
    }
    let mut properties = args.properties();
    properties.extend(pinned.as_deref().map(|image| (IMAGE, image)));
    let cluster = Cluster {
        address: server.address()?,
        instance: instance.as_str(),
        needs_token: !connection.headers.is_empty(),
        has_private_ca: server.certificates().has_ca(),
        properties,
    };
    let project = Project::read(root, args.package())?;
    project.conflicts(&cluster).iter().map(String::as_str).for_each(warn);
    let changes = project.changes(&cluster);
    if !args.write {
        return Ok(changes.each_ref().map(FileEdit::preview).join("\n"));
    }
    let mut report = Vec::from_iter(pinned.iter().map(|image| format!("Image: {image}")));
    for change in &changes {
        report.push(change.write()?);
    }
    let settings = cluster.settings();
    let variables = settings.iter().filter_map(|(_, value)| value.split_once('$'));
    report.extend(variables.map(|(_, name)| format!("Buck2 needs {name} in its environment.")));
    Ok(format!("{}\nNow run: buck2 kill && buck2 build //...\n", report.join("\n")))
}

impl Cluster<'_> {
    /// The section [`CLIENT`].
    fn settings(&self) -> Vec<(&'static str, String)> {
        let Address { host, port, is_tls } = &self.address;
        let services = ["engine_address", "action_cache_address", "cas_address"];
        // Buck2 refuses the scheme `grpcs`.
        let mut all = Vec::from(services.map(|key| (key, format!("grpc://{host}:{port}"))));
        all.push(("tls", is_tls.to_string()));
        let optional = [
            (*is_tls && self.has_private_ca, "tls_ca_certs", "$BBB_TLS_CERTIFICATE"),
            (self.needs_token, "http_headers", "x-build-key: $BBB_TOKEN"),
            (!self.instance.is_empty(), "instance_name", self.instance),
        ];
        all.extend(optional.iter().filter(|it| it.0).map(|&(_, key, value)| (key, value.into())));
        all
    }
}

impl<'a> Project<'a> {
    fn read(root: &Path, package: &'a str) -> anyhow::Result<Self> {
        let buckconfig = UserFile::read(root, FILE, DEFAULT_CONFIG)?;
        let [before, after] = buckconfig.text_around_block();
        let (mut earlier, mut later) = (BuckConfig::default(), BuckConfig::default());
        earlier.add_path(&root.join(".buckconfig.d"))?;
        earlier.add_text(&before, root)?;
        later.add_text(&format!("[{CLIENT}]\n{after}"), root)?;
        later.add_path(&root.join(".buckconfig.local"))?;
        let names = earlier.get("buildfile.name_v2").or(earlier.get("buildfile.name"));
        let name = names.and_then(|it| it.split(',').next()).map_or("BUCK", str::trim);
        anyhow::ensure!(!name.contains('/'), "buildfile.name in {FILE} is not a file's name");
        let (build, mut others) = read_package(root, package, DEFAULT_CONFIG, name, &["defs.bzl"])?;
        let prelude = earlier.get("cells.prelude").or(earlier.get("repositories.prelude"));
        let has_prelude = earlier.get("external_cells.prelude").is_some()
            || prelude.is_some_and(|it| root.join(it).join("platforms/defs.bzl").exists());
        Ok(Self {
            package,
            buckconfig,
            build,
            rules: others.remove(0),
            earlier,
            later,
            has_prelude,
        })
    }

    fn label(&self, name: &str) -> String {
        format!("{}//{}:{name}", self.earlier.root_cell().unwrap_or_default(), self.package)
    }

    /// The project's own execution platforms.
    fn own_platforms(&self) -> Option<&str> {
        let default = self.has_prelude.then_some(PRELUDES_PLATFORMS);
        self.earlier.get(PLATFORMS).filter(|it| !it.starts_with(&self.label(""))).or(default)
    }

    /// `.buckconfig` is last, so that it never names a target that a failed write has left out.
    fn changes(&self, cluster: &Cluster<'_>) -> [FileEdit<'_>; 3] {
        let build = format!(
            include_str!("buck2.txt"),
            base = self.own_platforms().map_or_else(|| "None".to_owned(), quoted),
            properties = dict(cluster.properties.clone()),
            cache = self.label("cache"),
        );
        let mut config =
            format!("[build]\n  execution_platforms = {}\n\n[{CLIENT}]\n", self.label("cluster"));
        config.extend(cluster.settings().iter().map(|(key, value)| format!("  {key} = {value}\n")));
        [
            self.build.with_block(Some(build)),
            self.rules.with_block(Some(include_str!("buck2.bzl").to_owned())),
            self.buckconfig.with_block(Some(config)),
        ]
    }

    /// The warnings name no values, which may be credentials.
    fn conflicts(&self, cluster: &Cluster<'_>) -> Vec<String> {
        let own = |key: &str| self.later.get(key).or(self.earlier.get(key));
        let mut all = Vec::new();
        let settings =
            cluster.settings().into_iter().map(|(key, it)| (format!("{CLIENT}.{key}"), it));
        for (key, value) in settings.chain([(PLATFORMS.to_owned(), self.label("cluster"))]) {
            if self.later.get(&key).is_some_and(|it| it != value) {
                all.push(format!(
                    "your {key} after the block or in {FILE}.local overrides the cluster's"
                ));
            } else if key != PLATFORMS && own(&key).is_some_and(|it| it != value) {
                all.push(format!("the block overrides your {key}; a line after it keeps yours"));
            }
        }
        if self.own_platforms().is_some_and(|it| it != PRELUDES_PLATFORMS) {
            all.push(format!(
                "the target of your {PLATFORMS} needs visibility = [\"PUBLIC\"]. Its platforms keep \
                 their configurations, but not their executor_config; give their properties with \
                 --image or --platform=NAME=VALUE"
            ));
        }
        if !cluster.needs_token && own(&format!("{CLIENT}.http_headers")).is_some() {
            all.push(format!("Buck2 will send your {CLIENT}.http_headers to this cluster"));
        }
        if own("buck2.digest_algorithms").is_some_and(|it| it.starts_with("BLAKE3")) {
            all.push(
                "Buck2 does not tell a server that it uses BLAKE3, so its uploads fail; set \
                 buck2.digest_algorithms to SHA256"
                    .to_owned(),
            );
        }
        all
    }
}

#[cfg(test)]
mod tests;
