//! The subcommand `init`: writes the files that set up a cluster, from the flags of its first node.

mod bazelrc;
pub mod certificates;
mod clients;
pub(super) mod derived;
mod inherited;
pub(super) mod service;

use std::{collections::BTreeSet, fs, io::Write as _, os::unix::fs::symlink, path::Path};

use anyhow::Context as _;
use bbb_flags::{
    Flags, InitArgs, Machine, Origin, RawSetting, ServiceNeeds, Settings, Sources, WebUiMode,
    variable_of,
};

pub use self::service::device_options;
use self::{
    clients::{Clients, TlsChoice},
    derived::{METRICS_TOKEN, Site},
    inherited::InheritedVariables,
};
pub(crate) use self::{
    clients::{PROVISIONAL_ADDRESS, admin_env},
    inherited::names_a_file,
};

pub(super) const SETTINGS: &str = "cluster.env";
/// A link to [`SETTINGS`], or a file with the flags that suit only this machine too.
pub(super) const THIS_MACHINE: &str = "this-machine.env";
pub(super) const SETTINGS_HEADER: &str =
    "# Each BBB_ variable sets the flag of that name; see buildbuildbuild --help.\n";
pub(super) const ADMIN_FILE: &str = "admin.env";

/// The files with secrets that `init`, `init --renew` or `deploy` may write into the folder.
const SECRET_FILES: [&str; 8] = [
    SETTINGS,
    THIS_MACHINE,
    ADMIN_FILE,
    "bazelrc",
    METRICS_TOKEN,
    certificates::CA_KEY,
    certificates::KEY,
    derived::HAPROXY_KEYS,
];

/// The flags that name a file for the node to read.
pub const FILE_FLAGS: [&str; 6] =
    ["policy", "registry_config", "secret_key_file", "tls_cert", "tls_key", "tls_client_ca"];

/// The flags that name this machine, and so are wrong on any other.
const MACHINE_FLAGS: [&str; 4] = ["node_name", "listen", "bind_host", "advertise_host"];

/// The policy file, in which `HASH` and `METRICS` stand for the hashes of its two tokens.
/// The start of the policy file, before its rules.
const POLICY: &str = include_str!("init/policy.toml");
pub(super) const POLICY_FILE: &str = "policy.toml";

/// With one of these flags, the user has chosen who may do what.
const ACCESS_FLAGS: [&str; 6] = [
    "allow_anyone",
    "policy",
    "required_header",
    "read_only_header",
    "anonymous_reads",
    "tls_client_ca",
];

const WRITE_BACK_NOTE: &str = "a write reaches the bucket a few seconds after it is acknowledged, \
    and is lost if the nodes that hold it (two, once a second has joined) lose their disks before; \
    with --write_back=false, writes wait for the bucket";

/// A line of a file of settings.
#[derive(Clone, Debug)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
    /// Its number in the file from which it was read.
    pub(super) line: Option<usize>,
}

/// Writes the files, and returns the instructions for using them.
///
/// # Errors
/// If the flags are invalid, or a file exists or cannot be written.
pub fn run(
    InitArgs { dir, tls_names, renew, new_ca }: &InitArgs,
    flags: &Flags,
    machine: &Machine,
) -> anyhow::Result<String> {
    if *renew {
        return certificates::renew(dir, certificates::parse_names(tls_names, true)?, *new_ca);
    }
    let tls = TlsChoice::of(tls_names, flags)?;
    let opens_pages = flags.pages == WebUiMode::Open;
    let writes_policy =
        !opens_pages && !ACCESS_FLAGS.iter().any(|name| flags.sources.find(name).is_some());
    let resolve_with = |has_private_ca| {
        let mut own_files = Vec::from_iter(writes_policy.then_some(("policy", POLICY_FILE)));
        if has_private_ca {
            own_files
                .extend([("tls_cert", certificates::CERTIFICATE), ("tls_key", certificates::KEY)]);
        }
        resolve(flags, with_init_defaults(&flags.sources, dir, &own_files)?, machine)
    };
    // Only the settings tell whether the node listens on loopback.
    let (_, settings) = resolve_with(tls != TlsChoice::NoPrivateCa)?;
    let private_ca = tls.private_ca(dir, &settings)?;
    let (flags, settings) = resolve_with(private_ca.is_some())?;
    let clients = Clients { settings: &settings, private_ca };
    let tls_names = tls.names();
    let inherited = InheritedVariables::of(&flags, &settings, machine)?;
    let needs = ServiceNeeds::of(&flags);
    let own = settings.client_address(settings.listen).ip().to_string();
    // Until `deploy` knows the machines, the certificate's names are all that is known of them.
    let hosts = Vec::from_iter(tls_names.iter().filter(|name| !name.starts_with('*')).cloned());
    let mut files = vec![(ADMIN_FILE, clients.admin_env()?)];
    files.extend(access_files(&clients, writes_policy));
    if clients.private_ca.is_some() {
        let local = ["localhost", "127.0.0.1", &own].map(str::to_owned);
        files.extend(certificates::create(tls_names.iter().cloned().chain(local).collect())?);
    }
    let of_nodes = files
        .iter()
        .filter(|(name, _)| [certificates::CERTIFICATE, certificates::KEY].contains(name));
    let site = Site {
        flags: &flags,
        needs: &needs,
        hosts: if hosts.is_empty() { vec![own] } else { hosts.clone() },
        tls_name: clients.private_ca.as_ref().map(|ca| &*ca.host),
        certificate_and_key: of_nodes.map(|(_, text)| &**text).collect(),
    };
    files.extend(site.files()?);
    write_with_settings(dir, files, &flags, &inherited)?;
    Ok(instructions(dir, &hosts, &settings, &needs, &inherited))
}

/// The policy, and the files with its tokens.
fn access_files(clients: &Clients<'_>, writes_policy: bool) -> Vec<(&'static str, String)> {
    if !writes_policy {
        return vec![("bazelrc", bazelrc::lines(clients, None)), (METRICS_TOKEN, String::new())];
    }
    let (shared, metrics) = (bbb_access::new_token(), bbb_access::new_token());
    let hash = |token| format!("\"{}\"", bbb_access::TokenHash::of(token));
    let policy = POLICY.replace("\"HASH\"", &hash(&shared)).replace("\"METRICS\"", &hash(&metrics));
    let policy = format!("{policy}\n{}", bbb_access::DEFAULT_RULES);
    vec![
        ("bazelrc", bazelrc::lines(clients, Some(&shared))),
        (METRICS_TOKEN, format!("{metrics}\n")),
        (POLICY_FILE, policy),
    ]
}

/// This machine gets a file of its own only if it is one of a cluster, and its flags name it.
fn write_with_settings(
    dir: &Path,
    mut files: Vec<(&str, String)>,
    flags: &Flags,
    inherited: &InheritedVariables,
) -> anyhow::Result<()> {
    let is_cluster = flags.bucket.is_some();
    let suits_all = |setting: &RawSetting| {
        !is_cluster
            || !MACHINE_FLAGS.contains(&&*setting.name)
            || suits_every_machine(&setting.value)
    };
    let (shared, own) =
        (env_file(flags, inherited, suits_all)?, env_file(flags, inherited, |_| true)?);
    let is_link = own == shared;
    files.extend((!is_link).then_some((THIS_MACHINE, own)));
    files.push((SETTINGS, shared));
    refuse_existing(dir, [THIS_MACHINE].into_iter())?;
    write_all(dir, &files)?;
    if is_link {
        symlink(SETTINGS, dir.join(THIS_MACHINE))
            .with_context(|| format!("cannot make the link {THIS_MACHINE}"))?;
    }
    Ok(())
}

/// An error says whether it is about the user's flags, or about one that was added to `sources`.
fn resolve(
    user_flags: &Flags,
    sources: Sources,
    machine: &Machine,
) -> anyhow::Result<(Flags, Settings)> {
    let flags = Flags::of(sources)?;
    match Settings::resolve(&flags, machine) {
        Ok(settings) => Ok((flags, settings)),
        Err(refusal) if Settings::resolve(user_flags, machine).is_ok() => {
            Err(anyhow::Error::new(refusal).context("a flag that init adds is refused"))
        }
        Err(refusal) => Err(refusal.into()),
    }
}

/// Writes nothing if one of the files exists.
pub(super) fn write_all(
    dir: &Path,
    files: &[(impl AsRef<str>, impl AsRef<[u8]>)],
) -> anyhow::Result<()> {
    refuse_existing(dir, files.iter().map(|(name, _)| name.as_ref()))?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    hide_from_git(dir, files.iter().map(|(name, _)| name.as_ref()))?;
    files
        .iter()
        .try_for_each(|(name, bytes)| replace_private(&dir.join(name.as_ref()), bytes.as_ref()))
}

/// Makes git ignore `dir`. If it has other files, as a checkout does, git ignores only those of
/// `init` and `deploy`, and the `further` ones.
pub(super) fn hide_from_git<'a>(
    dir: &Path,
    further: impl IntoIterator<Item = &'a str>,
) -> anyhow::Result<()> {
    let path = dir.join(".gitignore");
    let append = || {
        let old = if path.exists() { fs::read(&path)? } else { Vec::new() };
        let old = String::from_utf8_lossy(&old);
        let mut patterns = BTreeSet::new();
        if dir.ends_with(bbb_client::CLUSTER_FOLDER) || fs::read_dir(dir)?.next().is_none() {
            patterns.insert("*".to_owned());
        } else {
            patterns.extend(SECRET_FILES.into_iter().chain(further).map(|name| format!("/{name}")));
        }
        patterns.retain(|new| !old.lines().any(|line| line == new || line == "*"));
        if patterns.is_empty() {
            return Ok(());
        }
        let start = if old.is_empty() { "" } else { "\n" };
        let lines = Vec::from_iter(patterns).join("\n");
        let mut file = fs::OpenOptions::new().create(true).append(true).open(&path)?;
        writeln!(file, "{start}# These files have the secrets of a cluster.\n{lines}")
    };
    append().with_context(|| format!("cannot write {}", path.display()))
}

fn refuse_existing<'a>(dir: &Path, names: impl Iterator<Item = &'a str>) -> anyhow::Result<()> {
    if let Some(path) = names.map(|name| dir.join(name)).find(|path| path.exists()) {
        anyhow::bail!(
            "{} exists, and may hold the key of a cluster: choose another --dir",
            path.display()
        );
    }
    Ok(())
}

/// Writes a file in one step, also through a link. Only its owner can read it.
pub(super) fn replace_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    bbb_textfile::replace(&target, bytes, bbb_textfile::Replacement::default())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Adds secrets and defaults for what the flags leave open, and makes paths absolute, because a
/// service starts in `/`. `own_files` pairs flags with the names of their files in `dir`.
fn with_init_defaults(
    sources: &Sources,
    dir: &Path,
    own_files: &[(&str, &str)],
) -> anyhow::Result<Sources> {
    let has = |names: &[&str]| names.iter().any(|name| sources.find(name).is_some());
    let is_cluster = has(&["bucket"]);
    let additions = [
        (!has(&["worker_slots"]), "worker_slots", "auto".to_owned()),
        // Require the sandbox, as the Debian package's settings do. Without one, actions could read
        // the secrets in the generated files.
        (!has(&["sandbox"]), "sandbox", "namespaces".to_owned()),
        (
            !has(&["allow_anyone", "required_header", "tls_client_ca"]),
            "required_header",
            format!("x-build-key={}", new_secret()),
        ),
        (is_cluster && !has(&["secret_key", "secret_key_file"]), "secret_key", new_secret()),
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

/// Hexadecimal, because random base64 can look like words, which a node refuses as a weak key.
pub fn new_secret() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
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
    let mut text = SETTINGS_HEADER.to_owned();
    for Variable { name, value, .. } in
        variables(flags.sources.flag_values.iter().filter(|it| is_wanted(it)))
    {
        text += &assignment(&name, &value)?;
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

/// The variables that set these flags. A repeated flag gets a number.
pub(super) fn variables<'a>(settings: impl Iterator<Item = &'a RawSetting>) -> Vec<Variable> {
    let all = Vec::from_iter(settings);
    let variable = |(index, setting): (usize, &&RawSetting)| {
        let mut variable =
            Variable { name: variable_of(&setting.name), ..Variable::of_library(setting) };
        let earlier = all[..index].iter().filter(|earlier| earlier.name == setting.name).count();
        if earlier > 0 {
            variable.name += &format!("_{}", earlier + 1);
        }
        // An empty `--autojoin_udp` means off, but an empty variable counts as unset.
        if setting.name == "autojoin_udp" && setting.value.is_empty() {
            "false".clone_into(&mut variable.value);
        }
        variable
    };
    all.iter().enumerate().map(variable).collect()
}

impl Variable {
    pub(super) fn new(name: &str, value: &str) -> Self {
        Self { name: name.to_owned(), value: value.to_owned(), line: None }
    }

    pub(super) fn of_library(RawSetting { name, value, origin }: &RawSetting) -> Self {
        let line = if let Origin::File { line, .. } = origin { Some(*line) } else { None };
        Self { name: name.clone(), value: value.clone(), line }
    }
}

pub(super) fn assignment(name: &str, value: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !value.contains(['\'', '\n', '\r']),
        "{name} would contain a single quote or a line break, which the file cannot hold"
    );
    Ok(format!("{name}='{value}'\n"))
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(super) fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A path as a word of a shell command.
pub(super) fn quoted(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy()).unwrap_or_default().into_owned()
}

/// `hosts` are the names in the certificate.
fn instructions(
    dir: &Path,
    hosts: &[String],
    settings: &Settings,
    needs: &ServiceNeeds,
    inherited: &InheritedVariables,
) -> String {
    let gossip = settings.cluster.as_ref().map(|cluster| cluster.bind);
    let addresses = [Some(settings.listen), settings.web_ui.listen, gossip].into_iter().flatten();
    let has_write_back = settings.bucket.as_ref().is_some_and(|bucket| bucket.write_back);
    let write_back = Vec::from_iter(has_write_back.then(|| WRITE_BACK_NOTE.to_owned()));
    let of_service = service::notes(needs, addresses.map(|address| address.port()));
    let notes = [settings.notes(), &write_back, &inherited.notes(), &of_service].concat();
    let notes: String = notes.iter().map(|note| format!("\nNote: {note}.\n")).collect();
    let path = |name| quoted(&dir.join(name));
    let is_default = dir == Path::new(bbb_client::CLUSTER_FOLDER);
    let flag = if is_default { String::new() } else { format!(" --dir={}", quoted(dir)) };
    let next = match gossip {
        _ if settings.listen.ip().is_loopback() => {
            format!("Next, start the node:\n    buildbuildbuild --config={}", path(THIS_MACHINE))
        }
        None => format!(
            "Without --bucket, this is a single node. Next, install it as a service:\n    \
             buildbuildbuild deploy{flag} {}",
            hosts.first().map_or("--here", String::as_str)
        ),
        Some(gossip) => format!(
            "Between the machines, allow TCP {} and UDP {}. Next, name them as you do for ssh:\n    \
             buildbuildbuild deploy{flag} {}",
            settings.listen.port(),
            gossip.port(),
            if hosts.len() > 1 { hosts.join(" ") } else { "HOST...".to_owned() }
        ),
    };
    format!(
        "Wrote {}, whose files contain secrets. The settings for all machines are in {SETTINGS}, \
         and those for this machine in {THIS_MACHINE}.\n{notes}\n{next}\n",
        quoted(dir)
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn git_ignores_a_folder_of_its_own_and_only_the_secrets_in_another() {
        let checkout = tempfile::tempdir().unwrap();
        let git = |words: &[&str]| {
            let output =
                std::process::Command::new("git").args(words).current_dir(&checkout).output();
            String::from_utf8(output.unwrap().stdout).unwrap()
        };
        git(&["init"]);
        let root = checkout.path();
        fs::write(root.join(".gitignore"), "/mine").unwrap();
        for dir in [root, &root.join("staging")] {
            write_all(dir, &[(ADMIN_FILE, "secret"), ("secret_key_file", "secret")]).unwrap();
            fs::write(dir.join("notes"), "").unwrap();
            fs::write(dir.join("mine"), "").unwrap();
        }
        let older = root.join(bbb_client::CLUSTER_FOLDER);
        fs::create_dir(&older).unwrap();
        fs::write(older.join(SETTINGS), "secret").unwrap();
        hide_from_git(&older, []).unwrap();
        assert_eq!(git(&["ls-files", "--others", "--exclude-standard"]), ".gitignore\nnotes\n");
    }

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
