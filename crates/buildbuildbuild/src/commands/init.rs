//! The subcommand `init`: writes the files that set up a cluster, from the flags of its first node.

mod bazelrc;
mod certificates;
mod clients;
mod inherited;
mod service;

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

pub(crate) use self::service::device_options;
use self::{
    clients::{Clients, PrivateCa},
    inherited::InheritedVariables,
    service::SystemdService,
};
use crate::flags::{
    self, Flags, InitArgs, Machine, Origin, RawSetting, Settings, Sources, variable_of,
};

/// The flags that name a file for the node to read.
pub(crate) const FILE_FLAGS: [&str; 6] =
    ["policy", "registry_config", "secret_key_file", "tls_cert", "tls_key", "tls_client_ca"];

/// The flags that name this machine, and so are wrong on any other.
const MACHINE_FLAGS: [&str; 4] = ["node_name", "listen", "bind_host", "advertise_host"];

/// The policy file, in which `HASH` stands for the hash of the developers' first token.
const POLICY: &str = include_str!("init/policy.toml");
const POLICY_FILE: &str = "policy.toml";

/// With one of these flags, the user has chosen who may do what.
const ACCESS_FLAGS: [&str; 5] =
    ["policy", "required_header", "read_only_header", "anonymous_reads", "tls_client_ca"];

const WRITE_BACK_NOTE: &str = "a write reaches the bucket a few seconds after it is acknowledged, \
    and is lost if the nodes that hold it (two, once a second has joined) lose their disks before; \
    with --write_back=false, writes wait for the bucket";

/// Writes the files, and returns the instructions for using them.
///
/// # Errors
/// If the flags are invalid, or a file exists or cannot be written.
pub fn run(
    InitArgs { dir, tls_names, renew }: &InitArgs,
    flags: &Flags,
    machine: &Machine,
) -> anyhow::Result<String> {
    let tls_names = certificates::parse_names(tls_names, *renew)?;
    if *renew {
        return certificates::renew(dir, tls_names);
    }
    let opens_pages =
        flags.pages.as_deref().is_some_and(|mode| mode.trim().eq_ignore_ascii_case("open"));
    let writes_policy =
        !opens_pages && !ACCESS_FLAGS.iter().any(|name| flags.sources.find(name).is_some());
    let token = writes_policy.then(bbb_access::new_token);
    let mut own_files = Vec::from_iter(writes_policy.then_some(("policy", POLICY_FILE)));
    if !tls_names.is_empty() {
        anyhow::ensure!(
            ["tls_cert", "tls_key"].iter().all(|name| flags.sources.find(name).is_none()),
            "--tls_names makes a certificate: leave out --tls_cert and --tls_key"
        );
        own_files.extend([("tls_cert", certificates::CERTIFICATE), ("tls_key", certificates::KEY)]);
    }
    let (flags, settings) =
        resolve(flags, with_init_defaults(&flags.sources, dir, &own_files)?, machine)?;
    let path = std::path::absolute(dir.join(certificates::CA))?;
    let private_ca = tls_names.first().cloned().map(|host| PrivateCa { path, host });
    let clients = Clients { settings: &settings, private_ca };
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let inherited = InheritedVariables::of(&flags, &settings, machine)?;
    let service = SystemdService::new(program, &flags, &settings, &inherited);
    let mut files = vec![
        ("this-machine.env", env_file(&flags, &inherited, |_| true)?),
        ("buildbuildbuild.service", service.unit()),
        ("bazelrc", bazelrc::lines(&clients, token.as_deref())),
        ("admin.env", clients.admin_env()?),
        ("prometheus.yml", clients.prometheus()),
    ];
    if !tls_names.is_empty() {
        let own = settings.client_address(settings.listen).ip().to_string();
        let local = ["localhost", "127.0.0.1", &own].map(str::to_owned);
        files.extend(certificates::create(tls_names.into_iter().chain(local).collect())?);
    }
    let hash = token.as_deref().map(bbb_access::TokenHash::of);
    files.extend(hash.map(|hash| (POLICY_FILE, POLICY.replace("HASH", &hash.to_string()))));
    if settings.cluster.is_some() {
        let suits_all = |setting: &RawSetting| {
            !MACHINE_FLAGS.contains(&&*setting.name) || suits_every_machine(&setting.value)
        };
        files.push(("other-machines.env", env_file(&flags, &inherited, suits_all)?));
        files.push(("install.sh", service.script(dir)));
    }
    write_all(dir, &files)?;
    Ok(instructions(dir, &clients, &service, &inherited))
}

/// An error says whether it is about the user's flags, or about one that was added to `sources`.
fn resolve(
    user_flags: &Flags,
    sources: Sources,
    machine: &Machine,
) -> anyhow::Result<(Flags, Settings)> {
    let flags = flags::to_flags(sources, Vec::new())?;
    match Settings::resolve(&flags, machine) {
        Ok(settings) => Ok((flags, settings)),
        Err(refusal) if Settings::resolve(user_flags, machine).is_ok() => {
            Err(anyhow::Error::new(refusal).context("a flag that init adds is refused"))
        }
        Err(refusal) => Err(refusal.into()),
    }
}

/// Writes nothing if one of the files exists.
fn write_all(dir: &Path, files: &[(&str, String)]) -> anyhow::Result<()> {
    if let Some(path) = files.iter().map(|(name, _)| dir.join(name)).find(|path| path.exists()) {
        anyhow::bail!(
            "{} exists, and may hold the key of a cluster: choose another --dir",
            path.display()
        );
    }
    for (name, text) in files {
        let path = dir.join(name);
        write_private(dir, &path, text)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Adds secrets and defaults for what the flags leave open, and makes paths absolute, because a
/// service starts in `/`. `own_files` pairs flags with the names of their files in `dir`.
fn with_init_defaults(
    sources: &Sources,
    dir: &Path,
    own_files: &[(&str, &str)],
) -> anyhow::Result<Sources> {
    let has = |names: &[&str]| names.iter().any(|name| sources.find(name).is_some());
    let secret = || URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let is_cluster = has(&["bucket"]);
    let additions = [
        (!has(&["worker_slots"]), "worker_slots", "auto".to_owned()),
        // Require the sandbox, as the Debian package's settings do. Without one, actions could read
        // the secrets in the generated files.
        (!has(&["sandbox"]), "sandbox", "namespaces".to_owned()),
        (
            !has(&["required_header", "tls_client_ca"]),
            "required_header",
            format!("x-build-key={}", secret()),
        ),
        (is_cluster && !has(&["secret_key", "secret_key_file"]), "secret_key", secret()),
        // Discover nodes through the bucket, because the default UDP broadcasts do not cross
        // subnets, and clouds drop them.
        (is_cluster && !has(&["join", "autojoin_s3"]), "autojoin_s3", "members".to_owned()),
        (is_cluster && !has(&["expire_after"]), "expire_after", "30d".to_owned()),
        (is_cluster && !has(&["write_back"]), "write_back", "true".to_owned()),
    ];
    let mut sources = sources.clone();
    sources.flag_values.retain(|setting| !["config", "print_config"].contains(&&*setting.name));
    let additions = additions
        .into_iter()
        .filter_map(|(is_needed, name, value)| is_needed.then_some((name, value)));
    let paths = own_files.iter().map(|(flag, name)| (*flag, dir.join(name).display().to_string()));
    for (name, value) in additions.chain(paths) {
        sources.flag_values.push(RawSetting {
            name: name.to_owned(),
            value,
            origin: Origin::CommandLine,
        });
    }
    let is_path = |name: &str| name == "cache_dir" || FILE_FLAGS.contains(&name);
    for setting in sources.flag_values.iter_mut().filter(|setting| is_path(&setting.name)) {
        setting.value = absolute(setting)?;
    }
    Ok(sources)
}

fn absolute(RawSetting { name, value, .. }: &RawSetting) -> anyhow::Result<String> {
    anyhow::ensure!(
        !value.starts_with("~/"),
        "{name}={value}: ~ is not expanded; write the whole path"
    );
    let path = std::path::absolute(value).with_context(|| format!("{name}={value}: use a path"))?;
    Ok(path.to_string_lossy().into_owned())
}

/// Whether an address means the same on every machine.
fn suits_every_machine(value: &str) -> bool {
    value.contains("{{")
        || value.parse().is_ok_and(|address: std::net::IpAddr| address.is_unspecified())
}

/// The text of an env file that both `--config` and systemd's `EnvironmentFile=` read.
fn env_file(
    flags: &Flags,
    inherited: &InheritedVariables,
    is_wanted: impl Fn(&RawSetting) -> bool,
) -> anyhow::Result<String> {
    let mut text =
        "# Each BBB_ variable sets the flag of that name; see buildbuildbuild --help.\n".to_owned();
    let all = &flags.sources.flag_values;
    for (index, setting) in all.iter().enumerate().filter(|(_, setting)| is_wanted(setting)) {
        let number =
            match all[..index].iter().filter(|earlier| earlier.name == setting.name).count() {
                0 => String::new(),
                earlier => format!("_{}", earlier + 1),
            };
        // An empty `--autojoin_udp` means off, but an empty variable counts as unset, so write
        // `false`.
        let value = if setting.name == "autojoin_udp" && setting.value.is_empty() {
            "false"
        } else {
            &setting.value
        };
        text += &assignment(&format!("{}{number}", variable_of(&setting.name)), value)?;
    }
    if !inherited.variables.is_empty() {
        text += "\n# From the environment in which init ran:\n";
    }
    for (name, value) in &inherited.variables {
        text += &assignment(name, value)?;
    }
    if !inherited.missing_keys.is_empty() {
        text += "\n# The bucket's credentials, unless the machine has a role:\n";
    }
    text.extend(inherited.missing_keys.iter().map(|name| format!("#{name}=\n")));
    Ok(text)
}

fn assignment(name: &str, value: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !value.contains(['\'', '\n', '\r']),
        "{name} would contain a single quote or a line break, which the file cannot hold"
    );
    Ok(format!("{name}='{value}'\n"))
}

fn write_private(dir: &Path, path: &Path, text: &str) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?
        .write_all(text.as_bytes())
}

/// A path as a word of a shell command.
fn quoted(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned()
}

fn instructions(
    dir: &Path,
    clients: &Clients<'_>,
    service: &SystemdService,
    inherited: &InheritedVariables,
) -> String {
    let settings = clients.settings;
    let commands: String = service
        .commands(dir, dir, "this-machine.env")
        .iter()
        .map(|line| format!("    {line}\n"))
        .collect();
    let dir = quoted(dir);
    let others = settings.cluster.as_ref().map(|cluster| {
        format!(
            "This does the same by SSH, with other-machines.env, on machines that have the program at the same path:\n    \
             sh {dir}/install.sh HOST...\nBetween machines, allow TCP {} and UDP {}.",
            settings.listen.port(),
            cluster.bind.port()
        )
    });
    let others = others.unwrap_or_else(|| {
        "This is a single node. For a cluster, run init with --bucket.".to_owned()
    });
    let status =
        clients.command(&format!("status --server={}", settings.grpc_url(settings.listen)));
    let tokens = settings.access.policy.as_ref().map_or(String::new(), |path| {
        let create = clients.command("token create ci/main");
        format!(
            "{} says who may do what; every node needs it. To give CI a token:\n    {create}\n",
            quoted(path)
        )
    });
    let has_write_back = settings.bucket.as_ref().is_some_and(|bucket| bucket.write_back);
    let write_back = Vec::from_iter(has_write_back.then(|| WRITE_BACK_NOTE.to_owned()));
    let notes = [settings.notes(), &write_back, &inherited.notes(), &service.notes()].concat();
    let notes: String = notes.iter().map(|note| format!("\nNote: {note}.\n")).collect();
    format!(
        "\
Wrote {dir}. Its files contain secrets.
{notes}
Check the settings, then try them:
    buildbuildbuild doctor --config={dir}/this-machine.env --bazelrc={dir}/bazelrc
    buildbuildbuild --config={dir}/this-machine.env &
    . {dir}/admin.env
    {status}

Stop that node (kill $!; wait), then run it as a service, as root:
{commands}
{others}

Add the lines of {dir}/bazelrc to your ~/.bazelrc.
{tokens}"
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn knows_every_flag_that_names_a_file() {
        let command = Flags::command();
        let mut flags: Vec<_> = command
            .get_arguments()
            .filter(|flag| flag.get_value_names().is_some_and(|names| names[0] == "FILE"))
            .filter_map(|flag| flag.get_long().filter(|name| *name != "config"))
            .collect();
        let mut known = FILE_FLAGS;
        flags.sort_unstable();
        known.sort_unstable();
        assert_eq!(flags, known);
    }
}
