//! The folder of `init`, as `deploy` reads and updates it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_textfile::Assignment;
use serde::{Deserialize, Serialize};

use super::machines::{self, MachineList};
use crate::{
    commands::init::{
        ADMIN_FILE, FILE_FLAGS, SETTINGS, THIS_MACHINE, Variable,
        certificates::{self, CA, CERTIFICATE, Renewal},
        derived::{MARK, METRICS_TOKEN, Site, UNIT},
        hide_from_git, names_a_file, replace_private, service, variables,
    },
    flags::{self, CommandLine, Environment, Flags, ServiceNeeds, read_bytes, read_text},
};

/// The settings of a cluster, with the files that they name.
pub(super) struct Folder {
    pub(super) dir: PathBuf,
    pub(super) settings_file: PathBuf,
    pub(super) flags: Flags,
    pub(super) needs: ServiceNeeds,
    pub(super) variables: Vec<Variable>,
    /// The content of each file that a variable names, by the name of its copy on the machines.
    pub(super) files: BTreeMap<String, Vec<u8>>,
    pub(super) machines: MachineList,
    /// The address that clients use, as `admin.env` has it.
    pub(super) server: Option<String>,
    /// The nodes' next certificate, which is not saved yet.
    renewed: Option<String>,
    /// Keeps a second `deploy` out.
    _lock: File,
}

/// What each machine keeps besides its settings, so that a lost folder can be rebuilt from it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) machines: String,
    /// `BBB_WORKER_SLOTS` of the folder, which a machine's own number replaces in its settings.
    pub(super) slots: Option<String>,
    pub(super) server: Option<String>,
    pub(super) ca: Option<String>,
}

impl Folder {
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let settings_file = settings_file(dir)?;
        let lock = File::open(dir)?;
        anyhow::ensure!(
            !matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)),
            "another deploy is using {}",
            dir.display()
        );
        // A folder that is read-only stays as it is.
        let _read_only = hide_from_git(dir, []);
        let flags = read_flags(&settings_file)?;
        let sources = &flags.sources;
        let given = sources.flag_values.iter().filter(|setting| setting.name != "config");
        let mut variables = variables(given);
        variables.extend(sources.library_variables.iter().map(Variable::of_library));
        let mut files = BTreeMap::new();
        for Variable { name, value, .. } in &variables {
            let copy = copy_name(name);
            let is_file =
                FILE_FLAGS.contains(&&*copy) || !name.starts_with("BBB_") && names_a_file(name);
            if let Some(path) = find_file(dir, value).filter(|_| is_file) {
                let failure = |why| anyhow::anyhow!("{name}: {} {why}", path.display());
                files.insert(copy, read_bytes(&path).map_err(failure)?);
            }
        }
        let list = dir.join(machines::FILE);
        let machines = match read_text(&list) {
            Ok(text) => text.parse().with_context(|| list.display().to_string())?,
            Err(_) if !list.exists() => MachineList::default(),
            Err(why) => anyhow::bail!("{} {why}", list.display()),
        };
        let admin = read_text(dir.join(ADMIN_FILE)).unwrap_or_default();
        let server = bbb_textfile::assignments(&admin).filter(|it| it.name == "BBB_SERVER").last();
        Ok(Self {
            dir: dir.to_owned(),
            needs: ServiceNeeds::of(&flags)?,
            server: server.and_then(|it| it.value).map(str::to_owned),
            settings_file,
            flags,
            variables,
            files,
            machines,
            renewed: None,
            _lock: lock,
        })
    }

    /// The host of the clients' address.
    pub(super) fn client_host(&self) -> Option<&str> {
        let (_, address) = self.server.as_ref()?.split_once("://")?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Some(host.trim_matches(['[', ']']))
    }

    /// Renews a certificate of `init` if it lacks a machine's name or is past half of its life.
    /// Returns what to tell the user.
    pub(super) fn renew_certificate(&mut self) -> anyhow::Result<Option<String>> {
        if !self.has_own_ca() {
            return Ok(None);
        }
        let names = self.machines.0.iter().map(|machine| machine.host.clone());
        Ok(match certificates::renewal(&self.dir, names.collect())? {
            Renewal::NotDue => None,
            Renewal::Impossible(why) => Some(why),
            Renewal::Issued { certificate, report } => {
                self.files.insert("tls_cert".to_owned(), certificate.clone().into_bytes());
                self.renewed = Some(certificate);
                Some(report)
            }
        })
    }

    /// The unit for a machine whose binary is `program`.
    pub(super) fn unit(&self, program: &str) -> anyhow::Result<String> {
        let (_, derived) = self.derived_files()?.swap_remove(0);
        let text = self.own_version(UNIT).unwrap_or(derived);
        Ok(service::with_program(&text, Path::new(program)))
    }

    pub(super) fn record(&self) -> anyhow::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&Record {
            machines: self.machines.to_string(),
            slots: self.flags.worker_slots.clone(),
            server: self.server.clone(),
            ca: read_text(self.dir.join(CA)).ok(),
        })?)
    }

    /// Replaces the clients' address in the files that have it.
    pub(super) fn move_clients(&self, old: &str, new: &str) -> anyhow::Result<()> {
        for name in [ADMIN_FILE, "bazelrc"] {
            if let Ok(text) = read_text(self.dir.join(name)) {
                self.write(name, &text.replace(&format!("://{old}"), &format!("://{new}")))?;
            }
        }
        Ok(())
    }

    /// Saves the machines and the certificate, and brings the derived files up to date.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        let saved = read_text(self.dir.join(machines::FILE)).unwrap_or_default();
        if saved.parse::<MachineList>().ok().as_ref() != Some(&self.machines) {
            self.write(machines::FILE, &self.machines.to_string())?;
        }
        if let Some(certificate) = &self.renewed {
            self.write(CERTIFICATE, certificate)?;
        }
        self.follow_move()?;
        if !self.dir.join(METRICS_TOKEN).exists() {
            self.write(METRICS_TOKEN, "")?;
        }
        for (name, text) in self.derived_files()? {
            let has_content = name == UNIT || !self.machines.0.is_empty();
            if has_content && self.own_version(name).is_none() {
                self.write(name, &text)?;
            }
        }
        Ok(())
    }

    /// Corrects the path of the CA in `admin.env` after the folder has moved.
    fn follow_move(&self) -> anyhow::Result<()> {
        let text = read_text(self.dir.join(ADMIN_FILE)).unwrap_or_default();
        let old = bbb_textfile::assignments(&text).find(|it| it.name == "BBB_TLS_CERTIFICATE");
        let old =
            old.and_then(|it| it.value).filter(|it| it.ends_with(CA) && !Path::new(it).exists());
        let new = std::path::absolute(self.dir.join(CA))?;
        old.map_or(Ok(()), |old| self.write(ADMIN_FILE, &text.replace(old, &new.to_string_lossy())))
    }

    /// The unit comes first.
    fn derived_files(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let hosts = self.machines.0.iter().map(|machine| machine.host.clone()).collect();
        let tls_name = self.client_host().filter(|_| self.has_own_ca());
        let of_nodes = ["tls_cert", "tls_key"].into_iter().filter_map(|name| self.files.get(name));
        let certificate_and_key = of_nodes.map(|bytes| bbb_textfile::decode(bytes)).collect();
        Site { flags: &self.flags, needs: &self.needs, hosts, tls_name, certificate_and_key }
            .files()
    }

    /// The text of a derived file that the user has taken over.
    fn own_version(&self, name: &str) -> Option<String> {
        read_text(self.dir.join(name)).ok().filter(|text| !text.contains(MARK))
    }

    /// Whether the nodes show the folder's certificate, and `init` has made that.
    fn has_own_ca(&self) -> bool {
        let shown = self.flags.tls_cert.as_deref().and_then(|path| find_file(&self.dir, path));
        shown == Some(self.dir.join(CERTIFICATE)) && certificates::is_from_init(&self.dir)
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        replace_private(&self.dir.join(name), text.as_bytes())
    }
}

/// The name below which the machines keep the file of a variable.
pub(super) fn copy_name(variable: &str) -> String {
    variable.trim_start_matches("BBB_").to_lowercase()
}

/// Refuses a folder in which edits to another file of settings would be ignored.
fn settings_file(dir: &Path) -> anyhow::Result<PathBuf> {
    let [settings, other] = [SETTINGS, "other-machines.env"].map(|name| dir.join(name));
    if !settings.exists() && (other.exists() || dir.join(THIS_MACHINE).exists()) {
        anyhow::bail!(
            "{} is a folder for install.sh; rename other-machines.env (for a single node, \
             {THIS_MACHINE}) to {SETTINGS}, delete install.sh and an unedited {UNIT}, and name \
             all machines with their slots to deploy",
            dir.display()
        );
    }
    anyhow::ensure!(
        settings.exists(),
        "{} has no {SETTINGS}; name the folder of init with --dir, run init for a new cluster, or \
         rebuild a lost folder with --recover=HOST",
        dir.display()
    );
    anyhow::ensure!(
        !other.exists() || fs::read(&settings)? == fs::read(&other)?,
        "{} and {} differ; put your settings into the first, and delete the second",
        settings.display(),
        other.display()
    );
    Ok(settings)
}

/// Reads the file as `--config` does, so a misspelt variable is an error.
fn read_flags(path: &Path) -> anyhow::Result<Flags> {
    let words = ["buildbuildbuild".into(), format!("--config={}", path.display()).into()];
    let CommandLine::Node(flags) = flags::parse_in(words, &Environment::new())? else {
        anyhow::bail!("{} has no settings of a node", path.display());
    };
    let text = read_text(path).unwrap_or_default();
    let lines = Vec::from_iter(text.lines());
    for Assignment { line, value, .. } in bbb_textfile::assignments(&text) {
        let is_quoted = lines[line - 1].trim_end().ends_with(['\'', '"']);
        anyhow::ensure!(
            is_quoted || !value.is_some_and(|it| it.contains(" #") || it.contains("\t#")),
            "{}, line {line}: the comment would be a part of the value; put it on a line of its own",
            path.display()
        );
    }
    if let Some(name) = flags.sources.variables.keys().find(|name| name.starts_with("BBB_")) {
        anyhow::bail!(
            "{}: {name} is for an external worker, but deploy installs nodes",
            path.display()
        );
    }
    Ok(*flags)
}

/// The file that a setting names, or `None` if only the machines can have it. A relative path
/// begins in the folder, and so does one into the place from which the folder was moved or copied.
fn find_file(dir: &Path, value: &str) -> Option<PathBuf> {
    let path = dir.join(value.trim());
    let in_folder = dir.join(path.file_name()?);
    let is_moved = !path.parent()?.exists() || path.with_file_name(ADMIN_FILE).exists();
    [is_moved.then_some(in_folder), Some(path)].into_iter().flatten().find(|path| path.exists())
}
