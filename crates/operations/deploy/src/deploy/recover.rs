//! `deploy --recover`: brings a folder up to date with what one node has installed, or rebuilds a
//! lost one.
//!
//! Each item that only one side has changed keeps that change. Where both have, the machine's value
//! is in force, and the folder's stays beside it.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use bbb_flags::machine_list::{ListedMachine, MachineList, WORKERS};

use super::{
    folder::Folder,
    history::{Contents, Item, Value},
    host::Host,
    installed::Installed,
    layout::{SLOTS, copy_name},
    record::Record,
    session::Session,
};
use crate::init::{
    ADMIN_FILE, POLICY_FILE, SETTINGS, SETTINGS_HEADER, admin_env,
    certificates::{self, CA, CERTIFICATE, KEY},
    hide_from_git, replace_private, with_port, write_all,
};

/// Ends the name under which a file's own edits stay.
const OWN_SUFFIX: &str = ".mine";

/// Returns what to tell the user.
pub(super) async fn run(dir: &Path, machine: &ListedMachine) -> anyhow::Result<String> {
    let host = Host::Ssh(machine.target());
    let opened =
        Session::open(host.clone()).await.and_then(|opened| opened.1.check_lock().map(|()| opened));
    let (_session, installed) = opened.map_err(|error| error.context(host.to_string()))?;
    anyhow::ensure!(installed.is_node(), "{host} has no settings of a node");
    let mut notes = Vec::new();
    let record = installed.record.clone().unwrap_or_else(|| {
        notes.push(format!("{host} does not know the other machines. Name them to deploy."));
        let machines = MachineList(vec![machine.clone()]).to_string();
        Record { machines, slots: installed.variables.get(SLOTS).cloned(), ..Record::default() }
    });
    let is_lost = !dir.join(SETTINGS).exists();
    if is_lost {
        write_all(dir, &[(SETTINGS, SETTINGS_HEADER)])?;
    }
    let mut folder = Folder::open(dir)?;
    folder.follow_move()?;
    if !is_lost && record.deploys.last().is_some_and(|last| folder.history.knows(last)) {
        return Ok(format!("{} has all that {host} has.\n", dir.display()));
    }
    let mut variables = installed.variables.clone();
    variables.remove(SLOTS);
    variables.extend(record.slots.clone().map(|slots| (SLOTS.to_owned(), slots)));
    let theirs = Contents::new(variables, &installed.files, &record)?;
    let merged = merge(&mut folder, &record, &theirs, is_lost)?;
    update_admin_file(&folder, machine, &installed)?;
    let program = if installed.is_packaged() { Some(String::new()) } else { installed.checksum };
    folder.history.merge(&record, &theirs, program);
    folder.save_machines()?;

    if !is_lost {
        notes.extend(merged);
    }
    if certificates::is_from_init(dir) && !dir.join(CA).exists() {
        notes.push(format!("Copy {CA} into the folder, from any client."));
    }
    if certificates::is_from_init(dir) && !certificates::has_key(dir) {
        notes.push(certificates::without_key(dir)?);
    }
    if is_lost {
        notes.push(
            "The tokens stay valid. To fill metrics.token, create one for Prometheus.".into(),
        );
    }
    let done = if is_lost { "Rebuilt" } else { "Refreshed" };
    let notes: String = notes.iter().map(|note| format!("{note}\n")).collect();
    Ok(format!("{done} {} from {host}.\n{notes}", dir.display()))
}

/// Returns a line for each item that differed.
fn merge(
    folder: &mut Folder,
    record: &Record,
    theirs: &Contents,
    is_lost: bool,
) -> anyhow::Result<Vec<String>> {
    let ours = folder.contents()?;
    let base = folder.history.common_base(record).filter(|_| !is_lost).cloned();
    let mut lines = Vec::new();
    let mut variables = Vec::new();
    for item in BTreeSet::from_iter(ours.0.keys().chain(theirs.0.keys())) {
        let own = ours.0.get(item);
        let new = theirs.0.get(item);
        let name = item.name();
        let is_base = |value: Option<&Value>| {
            base.as_ref().is_some_and(|base| base.get(&name) == value.map(Value::hash).as_ref())
        };
        if own == new {
            continue;
        }
        if is_base(new) {
            lines.push(format!("{name}: your edit stays."));
            continue;
        }
        let is_conflict = !is_base(own) && (own.is_some() || base.is_some());
        let mut own_place = String::new();
        let path = path_of(folder, item)?;
        if let Some(path) = &path {
            let outside = folder.paths.get(&copy_name(&name)).filter(|path| !is_in(folder, path));
            let copy = replace_file(path, own.filter(|_| outside.is_none()), new, is_conflict)?;
            if let Some(place) = outside.or(copy.as_ref()) {
                own_place = format!(" Yours is in {}.", place.display());
            }
        }
        if let (Some(Value::Text(text)), true) = (own, is_conflict) {
            folder.add_comment(&format!("Before deploy --recover: {name}={text}"))?;
            own_place = format!(" Yours is a comment in {SETTINGS}.");
        }
        let text = match new {
            Some(Value::Text(text)) => Some(text.clone()),
            Some(Value::File(_)) => path.map(|path| path.to_string_lossy().into_owned()),
            None => None,
        };
        match item {
            Item::Variable(name) => variables.push((name.clone(), text)),
            Item::Machine { list, host } => {
                let list =
                    if *list == WORKERS { &mut folder.workers } else { &mut folder.machines };
                list.remove(host);
                list.0.extend(text.and_then(|text| text.parse().ok()));
            }
            Item::Server => folder.server = text.or(folder.server.take()),
            Item::File(_) => {}
        }
        lines.push(if is_conflict {
            format!("{name}: both sides differ, and the cluster's is now in force.{own_place}")
        } else {
            format!("{name}: {}.", if new.is_some() { "updated" } else { "removed" })
        });
    }
    folder.set_variables(&variables)?;
    folder.machines.sort_like(&record.machines.parse()?);
    folder.workers.sort_like(&record.workers.parse()?);
    Ok(lines)
}

/// Where the folder keeps the item, if it is a file. A file outside of the folder, such as the
/// operator's own credentials, is never replaced.
fn path_of(folder: &Folder, item: &Item) -> anyhow::Result<Option<PathBuf>> {
    let path = match item {
        Item::Variable(name) => {
            let copy = copy_name(name);
            let usual = [("policy", POLICY_FILE), ("tls_cert", CERTIFICATE), ("tls_key", KEY)];
            let file = usual.iter().find(|(flag, _)| *flag == copy).map_or(&*copy, |(_, it)| it);
            let own = folder.paths.get(&copy).filter(|path| is_in(folder, path));
            own.cloned().unwrap_or_else(|| folder.dir.join(file))
        }
        Item::File(name) => folder.dir.join(name),
        Item::Machine { .. } | Item::Server => return Ok(None),
    };
    Ok(Some(std::path::absolute(path)?))
}

fn is_in(folder: &Folder, path: &Path) -> bool {
    path.parent() == Some(&folder.dir)
}

/// Returns the place of the folder's own version, if that had edits. A file that no setting names
/// any more stays, but the unit must go to be derived again.
fn replace_file(
    path: &Path,
    own: Option<&Value>,
    new: Option<&Value>,
    is_conflict: bool,
) -> anyhow::Result<Option<PathBuf>> {
    let is_unit = path.extension().is_some_and(|extension| extension == "service");
    let new = match new {
        Some(Value::File(bytes)) => Some(bytes),
        None if is_unit => None,
        _ => return Ok(None),
    };
    let present = fs::read(path).ok().filter(|present| Some(present) != new);
    let edited = present.filter(|_| is_conflict || own.is_none() && !is_unit);
    // An earlier copy may have edits that nobody has merged yet.
    let mut copy = PathBuf::from(format!("{}{OWN_SUFFIX}", path.display()));
    while copy.exists() {
        copy.as_mut_os_string().push(OWN_SUFFIX);
    }
    if let (Some(dir), Some(name)) =
        (path.parent(), path.file_name().and_then(|name| name.to_str()))
    {
        hide_from_git(dir, [name, &format!("{name}{OWN_SUFFIX}*")])?;
    }
    if let Some(edited) = &edited {
        replace_private(&copy, edited)?;
    }
    match new {
        Some(bytes) => replace_private(path, bytes)?,
        None => fs::remove_file(path)?,
    }
    Ok(edited.map(|_| copy))
}

/// Writes `admin.env`, or follows a rotation of the secret in it.
fn update_admin_file(
    folder: &Folder,
    machine: &ListedMachine,
    installed: &Installed,
) -> anyhow::Result<()> {
    let variable = |name| installed.variables.get(name);
    let header = variable("BBB_REQUIRED_HEADER");
    if folder.dir.join(ADMIN_FILE).exists() {
        let old = Vec::from_iter(folder.flags.sources.texts("required_header").map(str::to_owned));
        return header.map_or(Ok(()), |new| folder.replace_admin_secret(&old, new));
    }
    let server = folder.server.clone().unwrap_or_else(|| {
        let scheme = if variable("BBB_TLS_CERT").is_some() { "grpcs" } else { "grpc" };
        format!("{scheme}://{}", with_port(&machine.host, installed.port()))
    });
    let secret = header.and_then(|header| Some(header.split_once('=')?.1));
    let ca = std::path::absolute(folder.dir.join(CA))?;
    let ca = certificates::is_from_init(&folder.dir).then_some(&*ca);
    write_all(&folder.dir, &[(ADMIN_FILE, admin_env(&server, secret, ca)?)])
}
