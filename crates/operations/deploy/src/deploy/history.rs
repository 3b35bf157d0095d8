//! Counts the deploys, so that an older copy of the folder undoes nothing
//! (docs/adr/0139-deploys-are-counted.md).
//!
//! Each run that changes the [`Contents`] gets an id. The folder and each machine list the ids that
//! they know, and a folder may change a machine only if it knows the machine's last one.

use std::{collections::BTreeMap, fs, io, path::Path};

use anyhow::Context as _;
use bbb_digest::{Digest, Function};
use bbb_flags::machine_list::{MachineList, NODES, WORKERS};
use serde::{Deserialize, Serialize};

use super::{
    installed::Installed,
    layout::{DEPLOY_FOLDER, copy_name},
    record::{DeployId, Record, operator},
};
use crate::init::{certificates::CA, derived::UNIT, replace_private};

const FILE: &str = "deploys.json";

/// One thing that an operator can edit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Variable(String),
    /// A host in the file of nodes or of workers.
    Machine {
        list: &'static str,
        host: String,
    },
    Server,
    /// A file that no variable names.
    File(&'static str),
}

/// The value of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Text(String),
    /// The path differs between the copies of a folder, so only the bytes count.
    File(Vec<u8>),
}

/// All that a folder gives the machines, apart from the binary.
#[derive(Debug, Default)]
pub(super) struct Contents(pub(super) BTreeMap<Item, Value>);

/// The deploys that a folder knows. The last is the one on which its edits are based.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct History(Vec<Deploy>);

#[derive(Debug, Serialize, Deserialize)]
struct Deploy {
    #[serde(flatten)]
    id: DeployId,
    /// The checksum of the binary.
    program: Option<String>,
    /// `None` if the folder has never had these contents.
    hashes: Option<Hashes>,
}

/// The hash of each item's value, by the item's name.
pub(super) type Hashes = BTreeMap<String, String>;

impl Item {
    pub(super) fn name(&self) -> String {
        match self {
            Self::Variable(name) => name.clone(),
            Self::Machine { list, host } => format!("{host} in {list}"),
            Self::Server => "BBB_SERVER in admin.env".to_owned(),
            Self::File(name) => (*name).to_owned(),
        }
    }
}

impl Value {
    pub(super) fn hash(&self) -> String {
        let bytes = match self {
            Self::Text(text) => text.as_bytes(),
            Self::File(bytes) => bytes,
        };
        Digest::of(Function::Sha256, bytes).hex().to_string()[..16].to_owned()
    }
}

impl Contents {
    /// `files` has the files of the variables, by the names of their copies.
    pub(super) fn new(
        variables: BTreeMap<String, String>,
        files: &BTreeMap<String, Vec<u8>>,
        record: &Record,
    ) -> anyhow::Result<Self> {
        let mut items = BTreeMap::new();
        for (name, value) in variables {
            let file = files.get(&copy_name(&name)).cloned();
            items.insert(Item::Variable(name), file.map_or(Value::Text(value), Value::File));
        }
        for (list, text) in [(NODES, &record.machines), (WORKERS, &record.workers)] {
            for machine in text.parse::<MachineList>()?.0 {
                let host = machine.host.to_ascii_lowercase();
                items.insert(Item::Machine { list, host }, Value::Text(machine.to_string()));
            }
        }
        items.extend(record.server.clone().map(|server| (Item::Server, Value::Text(server))));
        for (name, text) in [(CA, &record.ca), (UNIT, &record.unit)] {
            items.extend(
                text.clone().map(|text| (Item::File(name), Value::File(text.into_bytes()))),
            );
        }
        Ok(Self(items))
    }

    fn hashes(&self) -> Hashes {
        self.0.iter().map(|(item, value)| (item.name(), value.hash())).collect()
    }
}

impl History {
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(FILE);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => serde_json::from_slice(&bytes?).with_context(|| {
                format!("{} is damaged; delete it, and run deploy --recover=HOST", path.display())
            }),
        }
    }

    pub(super) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        replace_private(&dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }

    pub(super) fn ids(&self) -> Vec<DeployId> {
        self.0.iter().map(|deploy| deploy.id.clone()).collect()
    }

    /// Fails unless the folder knows the last deploy of each of these machines.
    pub(super) fn check<'a>(
        &self,
        machines: impl IntoIterator<Item = (String, &'a Installed)>,
    ) -> anyhow::Result<()> {
        let unknown = machines
            .into_iter()
            .filter_map(|(host, installed)| Some((host, installed, installed.deploys().last()?)))
            .filter(|(_, _, last)| !self.knows(last))
            .min_by_key(|(_, _, last)| std::cmp::Reverse(last.number));
        let Some((host, installed, DeployId { number, by, .. })) = unknown else { return Ok(()) };
        let node = if installed.is_worker() { "NODE with a node that has it too" } else { &host };
        let mut advice = format!("First run deploy --recover={node}, which keeps your edits");
        if !installed.deploys().iter().any(|id| self.knows(id)) {
            advice +=
                &format!(". If this folder is for a new cluster, delete {DEPLOY_FOLDER} there");
        }
        let by = by.replace(char::is_control, " ");
        anyhow::bail!(
            "{host} has deploy {number} by {by}, which this folder lacks and would undo, so nothing \
             was changed. {advice}"
        )
    }

    /// Adds a deploy, unless the last one had the same contents and binary.
    pub(super) fn count(&mut self, contents: &Contents, program: &str) {
        let hashes = Some(contents.hashes());
        let program = Some(program.to_owned());
        if self.0.last().is_none_or(|last| last.hashes != hashes || last.program != program) {
            let number = 1 + self.0.iter().map(|deploy| deploy.id.number).max().unwrap_or(0);
            let id = DeployId { number, random: rand::random(), by: operator() };
            self.0.push(Deploy { id, program, hashes });
        }
    }

    /// The latest contents that both the folder and the machine have had.
    pub(super) fn common_base(&self, record: &Record) -> Option<&Hashes> {
        let common = self.0.iter().rev().filter(|deploy| record.deploys.contains(&deploy.id));
        common.filter_map(|deploy| deploy.hashes.as_ref()).next()
    }

    /// Learns the deploys of a machine whose contents have been merged into the folder.
    pub(super) fn merge(&mut self, record: &Record, contents: &Contents, program: Option<String>) {
        let Some((last, earlier)) = record.deploys.split_last() else { return };
        if self.knows(last) {
            return;
        }
        for id in earlier {
            if !self.knows(id) {
                self.0.push(Deploy { id: id.clone(), program: None, hashes: None });
            }
        }
        // Without a checksum the next run counts anew, so that it has the highest number.
        let is_latest = self.0.iter().all(|deploy| deploy.id.number < last.number);
        let program = program.filter(|_| is_latest);
        self.0.push(Deploy { id: last.clone(), program, hashes: Some(contents.hashes()) });
    }

    pub(super) fn knows(&self, id: &DeployId) -> bool {
        self.0.iter().any(|deploy| deploy.id == *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(port: &str) -> Contents {
        Contents([(Item::Variable("BBB_PORT".into()), Value::Text(port.into()))].into())
    }

    fn deploy(history: &mut History, port: &str) -> Record {
        history.count(&contents(port), "program");
        Record { deploys: history.ids(), ..Record::default() }
    }

    fn accepts(history: &History, record: &Record) -> bool {
        let installed = Installed { record: Some(record.clone()), ..Installed::default() };
        history.check([("a".to_owned(), &installed)]).is_ok()
    }

    #[test]
    fn a_copy_is_refused_until_it_has_merged_the_others_deploy() {
        let mut one = History::default();
        let mut other = History::default();
        let first = deploy(&mut one, "1");
        assert_eq!(deploy(&mut one, "1"), first);
        other.merge(&first, &contents("1"), Some("program".into()));
        assert_eq!(deploy(&mut other, "1"), first);

        let second = deploy(&mut one, "2");
        assert!(accepts(&one, &first) && !accepts(&other, &second));
        // This run has reached no machine.
        let diverged = deploy(&mut other, "3");
        assert!(!accepts(&other, &second) && !accepts(&one, &diverged));
        assert_eq!(other.common_base(&second), Some(&contents("1").hashes()));

        other.merge(&second, &contents("2"), Some("program".into()));
        assert!(accepts(&other, &second));
        assert_eq!(deploy(&mut other, "2").deploys.last().unwrap().number, 3);
    }

    #[test]
    fn the_samples_of_both_files_open() {
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/released/deploys-1");
        let record = serde_json::from_slice(&fs::read(samples.join("record")).unwrap()).unwrap();
        let history = History::read(&samples).unwrap();
        assert!(accepts(&history, &record) && !accepts(&History::default(), &record));
        assert!(history.common_base(&record).unwrap().contains_key("node1 in machines"));
    }
}
