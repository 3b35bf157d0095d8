//! What a machine has installed, as the step `inspect` of `machine.sh` prints it.

use std::{collections::BTreeMap, net::SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bbb_flags::roster::{self, Roster};

use super::{
    layout::{COMMAND, HEADER},
    record::{DeployId, Record},
};

const PACKAGED_PROGRAM: &str = "/usr/bin/buildbuildbuild";

/// What a machine has, before `deploy` changes it.
#[derive(Debug, Default)]
pub(super) struct Installed {
    /// As `uname -m` prints it.
    pub(super) architecture: String,
    /// Is equal for two names of one machine.
    pub(super) identity: String,
    /// The operator of another `deploy` that is at work on the machine.
    pub(super) lock_holder: Option<String>,
    /// Where the binary belongs.
    pub(super) program: String,
    pub(super) checksum: Option<String>,
    pub(super) version: String,
    pub(super) is_running: bool,
    /// Whether a run has changed the machine, and has not seen its node healthy.
    pub(super) is_interrupted: bool,
    /// Whether the node runs a binary that has been replaced.
    pub(super) is_outdated: bool,
    /// The name of the node or worker, if it runs.
    pub(super) name: Option<String>,
    /// Where its peers reach the node, if it runs in a cluster.
    pub(super) address: Option<SocketAddr>,
    /// Empty if there are no settings.
    pub(super) variables: BTreeMap<String, String>,
    /// Whether `deploy` has written the settings, and not a package or a person.
    pub(super) is_deployed: bool,
    pub(super) unit: String,
    pub(super) record: Option<Record>,
    pub(super) files: BTreeMap<String, Vec<u8>>,
}

impl Installed {
    pub(super) fn is_packaged(&self) -> bool {
        self.program == PACKAGED_PROGRAM
    }

    pub(super) fn is_worker(&self) -> bool {
        self.variables.get(COMMAND.0).is_some_and(|it| it == COMMAND.1)
    }

    pub(super) fn is_node(&self) -> bool {
        !self.variables.is_empty() && !self.is_worker()
    }

    /// The port for clients, by the node's settings.
    pub(super) fn port(&self) -> u16 {
        self.variables.get("BBB_PORT").and_then(|it| it.parse().ok()).unwrap_or(1234)
    }

    /// The last is the one whose settings the machine has.
    pub(super) fn deploys(&self) -> &[DeployId] {
        self.record.as_ref().map_or(&[], |record| &record.deploys)
    }

    pub(super) fn roster(&self) -> Option<Roster> {
        serde_json::from_slice(self.files.get(roster::file_name())?).ok()
    }

    /// Fails if another `deploy` is at work on the machine.
    pub(super) fn check_lock(&self) -> anyhow::Result<()> {
        let Some(holder) = &self.lock_holder else { return Ok(()) };
        anyhow::bail!("another deploy is at work there, by {holder}. Try again when it has ended")
    }

    pub(super) fn parse(facts: &str) -> anyhow::Result<Self> {
        let mut this = Self::default();
        let mut config = Vec::new();
        let text = |encoded| anyhow::Ok(bbb_textfile::decode(&STANDARD.decode(encoded)?));
        for line in facts.lines() {
            let (fact, value) = line.split_once(' ').unwrap_or((line, ""));
            match fact {
                "architecture" => value.clone_into(&mut this.architecture),
                "identity" => value.clone_into(&mut this.identity),
                "holder" => this.lock_holder = Some(value.replace(char::is_control, " ")),
                "program" => value.clone_into(&mut this.program),
                "checksum" => this.checksum = value.split(' ').next().map(str::to_owned),
                "version" => this.version = version_in(value),
                "running" => this.is_running = true,
                "interrupted" => this.is_interrupted = true,
                "outdated" => this.is_outdated = true,
                "config" => config.push(value),
                "settings" => {
                    let text = text(value)?;
                    this.is_deployed = text.starts_with(HEADER);
                    let all = bbb_textfile::systemd_variables(&text).into_iter();
                    let set = all.filter(|(_, variable)| !variable.value.is_empty());
                    this.variables = set.map(|(name, variable)| (name, variable.value)).collect();
                }
                "unit" => this.unit = text(value)?,
                "record" => this.record = serde_json::from_str(&text(value)?).ok(),
                "file" => {
                    let (name, encoded) = value.split_once(' ').unwrap_or((value, ""));
                    this.files.insert(name.to_owned(), STANDARD.decode(encoded)?);
                }
                _ => anyhow::bail!("the machine has answered with an unexpected line"),
            }
        }
        let host = value_in_force(&config, "advertise_host").and_then(|it| it.parse().ok());
        let port = value_in_force(&config, "port").and_then(|it| it.parse().ok());
        this.address = host.zip(port).map(|(host, port)| SocketAddr::new(host, port));
        // Before the first start, a sentence stands in place of the name.
        let name = value_in_force(&config, "node_name").filter(|name| !name.contains(' '));
        this.name = name.map(str::to_owned);
        Ok(this)
    }
}

/// The version in the output of `--version`.
pub(super) fn version_in(line: &str) -> String {
    line.trim().trim_start_matches("buildbuildbuild ").to_owned()
}

/// Reads a flag's value from the lines of `--print_config`, which every release has.
fn value_in_force<'a>(lines: &[&'a str], flag: &str) -> Option<&'a str> {
    let (default, given) = (format!("# {flag}: "), format!("{flag}="));
    lines.iter().enumerate().find_map(|(index, line)| {
        let value = line.strip_prefix(&default).or_else(|| line.strip_prefix(&given))?;
        lines.get(index + 1).and_then(|next| next.strip_prefix("# In force: ")).or(Some(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_address_however_it_is_set() {
        for (config, address) in [
            ("# port: 1234\n# advertise_host: 10.0.0.7", Some("10.0.0.7:1234")),
            ("port=99\nadvertise_host={{ X }}\n# In force: fd00::1", Some("[fd00::1]:99")),
            ("# port: 1234\n# advertise_host: not used, because the node is in no cluster", None),
        ] {
            let facts: String = config.lines().map(|line| format!("config {line}\n")).collect();
            let found = Installed::parse(&facts).unwrap().address;
            assert_eq!(found.map(|it| it.to_string()).as_deref(), address);
        }
    }
}
