//! The files `machines` and `workers` of a cluster's folder, and the arguments of `deploy` that
//! change them. All write a machine as `[USER@]HOST[=SLOTS]`.

use std::{fmt, str::FromStr};

/// The file that lists the nodes.
pub const NODES: &str = "machines";
/// The file that lists the external workers.
pub const WORKERS: &str = "workers";
const HEADER: &str = "# Machines of the cluster, as ssh names them. =SLOTS replaces BBB_WORKER_SLOTS for one.\n\
     # To take a machine out, run deploy --remove HOST.\n";

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedMachine {
    user: Option<String>,
    /// Its name or address, without the user.
    pub host: String,
    /// A number or `auto`, which replaces the cluster's `--worker_slots` there.
    pub slots: Option<String>,
}

/// The machines, in the order in which they were added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineList(pub Vec<ListedMachine>);

impl ListedMachine {
    /// The argument for `ssh`.
    pub fn target(&self) -> String {
        self.user.as_ref().map_or(self.host.clone(), |user| format!("{user}@{}", self.host))
    }

    /// Whether `host` names this machine.
    pub fn is(&self, host: &str) -> bool {
        self.host.eq_ignore_ascii_case(host)
    }
}

impl FromStr for ListedMachine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (target, slots) =
            text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b.trim())));
        let (user, host) = target.trim().rsplit_once('@').unzip();
        let host = host.unwrap_or(target.trim()).trim_matches(['[', ']']);
        // `ssh` would take a name that begins with a dash for an option.
        let is_name = |name: &str, more: &str| {
            name.starts_with(|it: char| it.is_ascii_alphanumeric() || it == '_')
                && name.chars().all(|it| it.is_ascii_alphanumeric() || more.contains(it))
        };
        let is_host = is_name(host, "-_.") || host.parse::<std::net::Ipv6Addr>().is_ok();
        if !is_host || user.is_some_and(|user| !is_name(user, "-_.@")) {
            return Err("write HOST or USER@HOST; a port belongs in ~/.ssh/config".to_owned());
        }
        if slots.is_some_and(|it| it != "auto" && it.parse::<u16>().is_err()) {
            return Err("the slots after = must be a number or auto".to_owned());
        }
        let (user, slots) = (user.map(str::to_owned), slots.map(str::to_owned));
        Ok(Self { user, host: host.to_owned(), slots })
    }
}

impl fmt::Display for ListedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.target())?;
        self.slots.iter().try_for_each(|slots| write!(f, "={slots}"))
    }
}

impl MachineList {
    /// Adds a machine. One that is listed keeps its user and its slots, unless `new` names them.
    pub fn add(&mut self, new: ListedMachine) {
        match self.0.iter_mut().find(|old| old.is(&new.host)) {
            Some(old) => {
                old.user = new.user.or(old.user.take());
                old.slots = new.slots.or(old.slots.take());
            }
            None => self.0.push(new),
        }
    }

    /// Takes the machine `host` out of the list.
    pub fn remove(&mut self, host: &str) -> Option<ListedMachine> {
        Some(self.0.remove(self.0.iter().position(|machine| machine.is(host))?))
    }

    /// The machines that `other` lacks come last.
    pub fn sort_like(&mut self, other: &Self) {
        let place = |own: &ListedMachine| other.0.iter().position(|it| it.is(&own.host));
        self.0.sort_by_key(|own| place(own).unwrap_or(usize::MAX));
    }

    /// The machine `host`, if it is listed.
    pub fn find(&self, host: &str) -> Option<&ListedMachine> {
        self.0.iter().find(|machine| machine.is(host))
    }
}

impl FromStr for MachineList {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut list = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if !line.is_empty() {
                list.add(line.parse().map_err(|why| anyhow::anyhow!("line {number}: {why}"))?);
            }
        }
        Ok(list)
    }
}

impl fmt::Display for MachineList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        self.0.iter().try_for_each(|machine| writeln!(f, "{machine}"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_list_reads_back_and_gives_ssh_no_option(
            lines in prop::collection::vec(r" ?([a-z-]{1,3}@)?([a-c:-]{1,3}|fd00::1)( ?= ?(auto|[0-9]{1,6}))?( # .)?\r?", 0..5),
        ) {
            if let Ok(list) = lines.join("\n").parse::<MachineList>() {
                prop_assert!(list.0.iter().all(|machine| !machine.target().starts_with('-')));
                prop_assert_eq!(list.to_string().parse::<MachineList>().unwrap(), list);
            }
        }
    }

    #[test]
    fn naming_a_machine_again_keeps_what_is_not_named() {
        let list: MachineList = "root@a=0\nb\nA\nme@b=auto".parse().unwrap();
        assert!(list.to_string().ends_with("\nroot@a=0\nme@b=auto\n"), "{list}");
    }
}
