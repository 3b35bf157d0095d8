//! The folder of `init`, as `deploy` reads and updates it.

mod edits;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use bbb_flags::{
    CommandLine, Environment, Flags, ServiceNeeds,
    machine_list::{ListedMachine, MachineList, NODES, WORKERS},
    read_bytes, read_text,
};
use bbb_textfile::Assignment;

use super::{
    history::{Contents, History},
    layout::copy_name,
    record::Record,
};
use crate::init::{
    ADMIN_FILE, FILE_FLAGS, SETTINGS, Variable,
    certificates::{self, CA, CERTIFICATE, Renewal},
    derived::{MARK, METRICS_TOKEN, Site, UNIT},
    hide_from_git, names_a_file, replace_private,
    service::{self, STATE_DIRECTORY},
    variables,
};

/// The contents of files, by the names of their copies on the machines.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// The settings of a cluster, with the files that they name.
pub(super) struct Folder {
    pub(super) dir: PathBuf,
    pub(super) settings_file: PathBuf,
    pub(super) flags: Flags,
    pub(super) needs: ServiceNeeds,
    pub(super) variables: Vec<Variable>,
    /// The files that the variables name.
    pub(super) files: Files,
    /// Where those files are.
    pub(super) paths: BTreeMap<String, PathBuf>,
    /// The nodes.
    pub(super) machines: MachineList,
    pub(super) workers: MachineList,
    /// The address that clients use, as `admin.env` is to have it.
    pub(super) server: Option<String>,
    pub(super) history: History,
    /// The files that have changed, and are not saved yet.
    edited: Vec<(PathBuf, String)>,
    /// Keeps a second `deploy` out.
    _lock: File,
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
        let (mut files, mut paths) = (BTreeMap::new(), BTreeMap::new());
        for Variable { name, value, .. } in &variables {
            let copy = copy_name(name);
            let is_file =
                FILE_FLAGS.contains(&&*copy) || !name.starts_with("BBB_") && names_a_file(name);
            if let Some(path) = find_file(dir, value).filter(|_| is_file) {
                let failure = |why| anyhow::anyhow!("{name}: {} {why}", path.display());
                files.insert(copy.clone(), read_bytes(&path).map_err(failure)?);
                paths.insert(copy, path);
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            needs: ServiceNeeds::of(&flags),
            server: admin_value(dir, "BBB_SERVER"),
            machines: read_list(&dir.join(NODES))?,
            workers: read_list(&dir.join(WORKERS))?,
            history: History::read(dir)?,
            settings_file,
            flags,
            variables,
            files,
            paths,
            edited: Vec::new(),
            _lock: lock,
        })
    }

    /// All machines, each with whether it is an external worker.
    pub(super) fn listed(&self) -> impl Iterator<Item = (&ListedMachine, bool)> {
        let nodes = self.machines.0.iter().map(|machine| (machine, false));
        nodes.chain(self.workers.0.iter().map(|machine| (machine, true)))
    }

    pub(super) fn find(&self, host: &str) -> Option<(&ListedMachine, bool)> {
        self.listed().find(|(machine, _)| machine.is(host))
    }

    pub(super) fn values(&self) -> BTreeMap<String, String> {
        self.variables.iter().map(|it| (it.name.clone(), it.value.clone())).collect()
    }

    pub(super) fn cache_dir(&self) -> String {
        let named = self.needs.cache_dir.as_ref();
        named.map_or(STATE_DIRECTORY.to_owned(), |path| path.to_string_lossy().into_owned())
    }

    /// A worker does not see the bucket.
    pub(super) fn needs_of(&self, is_worker: bool) -> ServiceNeeds {
        let bucket_folder = self.needs.bucket_folder.clone().filter(|_| !is_worker);
        ServiceNeeds { bucket_folder, ..self.needs.clone() }
    }

    /// Changes the file whose copy has this name. [`Self::save`] writes it.
    pub(super) fn edit_file(&mut self, name: &str, text: String) {
        self.files.insert(name.to_owned(), text.clone().into_bytes());
        self.edited.extend(self.paths.get(name).map(|path| (path.clone(), text)));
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
                self.edit_file("tls_cert", certificate);
                Some(report)
            }
        })
    }

    /// The unit for a machine whose binary is `program`.
    pub(super) fn unit(&self, program: &str, is_worker: bool) -> String {
        let program = Path::new(program);
        match self.own_version(UNIT) {
            Some(own) => service::with_program(&own, program),
            None => service::unit(program, &self.needs_of(is_worker)),
        }
    }

    pub(super) fn record(&self) -> Record {
        Record {
            machines: self.machines.to_string(),
            workers: self.workers.to_string(),
            slots: self.flags.sources.texts("worker_slots").next().map(str::to_owned),
            server: self.server.clone(),
            ca: read_text(self.dir.join(CA)).ok(),
            unit: self.own_version(UNIT),
            deploys: self.history.ids(),
        }
    }

    pub(super) fn contents(&self) -> anyhow::Result<Contents> {
        Contents::new(self.values(), &self.files, &self.record())
    }

    /// Saves the machines, the clients' address and the history.
    pub(super) fn save_machines(&self) -> anyhow::Result<()> {
        for (name, list) in [(NODES, &self.machines), (WORKERS, &self.workers)] {
            if read_list(&self.dir.join(name)).ok().as_ref() != Some(list) {
                self.write(name, &list.to_string())?;
            }
        }
        let (old, new) = (admin_value(&self.dir, "BBB_SERVER"), &self.server);
        if let Some((old, new)) = old.as_ref().zip(new.as_ref()) {
            // The links to the web UI have another scheme.
            let [old, new] = [old, new].map(|url| &url[url.find("://").unwrap_or(0)..]);
            self.tell_clients(old, new)?;
        }
        self.history.save(&self.dir)
    }

    /// Saves all changes, and brings the derived files up to date.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        self.edited.iter().try_for_each(|(path, text)| replace_private(path, text.as_bytes()))?;
        self.save_machines()?;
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

    /// Corrects the path of the CA after the folder has been moved or copied.
    pub(super) fn follow_move(&self) -> anyhow::Result<()> {
        let own = self.dir.join(CA);
        let old = admin_value(&self.dir, "BBB_TLS_CERTIFICATE");
        let is_moved = |old: &String| find_file(&self.dir, old).is_some_and(|found| found == own);
        let new = std::path::absolute(&own)?;
        old.filter(is_moved).map_or(Ok(()), |old| self.tell_clients(&old, &new.to_string_lossy()))
    }

    /// Replaces a text in the files for clients.
    fn tell_clients(&self, old: &str, new: &str) -> anyhow::Result<()> {
        for name in [ADMIN_FILE, "bazelrc"] {
            let text = read_text(self.dir.join(name)).unwrap_or_default();
            if old != new && text.contains(old) {
                self.write(name, &text.replace(old, new))?;
            }
        }
        Ok(())
    }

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

fn read_list(path: &Path) -> anyhow::Result<MachineList> {
    match read_text(path) {
        Ok(text) => text.parse().with_context(|| path.display().to_string()),
        Err(_) if !path.exists() => Ok(MachineList::default()),
        Err(why) => anyhow::bail!("{} {why}", path.display()),
    }
}

/// The value of a variable in the folder's `admin.env`.
pub(super) fn admin_value(dir: &Path, name: &str) -> Option<String> {
    let admin = read_text(dir.join(ADMIN_FILE)).ok()?;
    let last = bbb_textfile::assignments(&admin).filter(|it| it.name == name).last();
    last?.value.map(str::to_owned)
}

fn settings_file(dir: &Path) -> anyhow::Result<PathBuf> {
    let settings = dir.join(SETTINGS);
    anyhow::ensure!(
        settings.exists(),
        "{} has no {SETTINGS}; name the folder of init with --dir, run init for a new cluster, or \
         rebuild a lost folder with --recover=HOST",
        dir.display()
    );
    Ok(settings)
}

/// Reads the file as `--config` does, so a misspelt variable is an error.
fn read_flags(path: &Path) -> anyhow::Result<Flags> {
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
    let words = ["buildbuildbuild".into(), format!("--config={}", path.display()).into()];
    let CommandLine::Run(flags) = bbb_flags::parse_in(words, &Environment::new())? else {
        anyhow::bail!("{} has no settings of a node", path.display());
    };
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
