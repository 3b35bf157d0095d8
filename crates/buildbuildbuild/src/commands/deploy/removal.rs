//! `deploy --remove`: takes machines out of the cluster and out of its folder.

use std::fmt;

use bbb_client::print;

use super::{folder::Folder, host::Host, machines::ListedMachine, node::cache_dir, other_bucket};

/// A machine that is to leave.
pub(super) struct Removal {
    machine: ListedMachine,
    /// Why the machine cannot be reached, if so.
    failure: Option<anyhow::Error>,
}

impl Removal {
    /// Takes the machines off the folder's list. One that is not listed must have this cluster's
    /// settings, as after a removal that could not reach it.
    pub(super) async fn plan(
        folder: &mut Folder,
        named: &[ListedMachine],
    ) -> anyhow::Result<Vec<Self>> {
        let mut removals = Vec::new();
        for machine in named {
            let is_listed = folder.machines.find(&machine.host).is_some();
            folder.machines.add(machine.clone());
            let machine = folder.machines.find(&machine.host).unwrap_or(machine).clone();
            folder.machines.0.retain(|other| !other.is(&machine.host));
            let installed = Host::Ssh(machine.target()).inspect().await;
            let is_member = installed.as_ref().is_ok_and(|installed| {
                installed.variables.contains_key("BBB_BUCKET")
                    && other_bucket(folder, installed).is_none()
            });
            let cause = installed.as_ref().err().map(|it| format!(", and cannot be asked: {it:#}"));
            anyhow::ensure!(
                is_listed || is_member,
                "{} is not among the cluster's machines{}",
                machine.host,
                cause.unwrap_or_default()
            );
            removals.push(Self { machine, failure: installed.err() });
        }
        let used = folder.client_host().filter(|host| named.iter().any(|it| it.is(host)));
        if let Some(host) = used.filter(|_| !folder.machines.0.is_empty()) {
            anyhow::bail!(
                "clients reach the cluster as {host}; first put another name into BBB_SERVER in \
                 admin.env, and send everybody a new invitation"
            );
        }
        Ok(removals)
    }

    pub(super) async fn carry_out(self, folder: &Folder) {
        let host = Host::Ssh(self.machine.target());
        let secrets = secrets(folder).join(", ");
        let outcome = match self.failure {
            Some(failure) => Err(failure),
            None => host.step("remove", &[]).await,
        };
        print(&match outcome {
            Ok(_) => format!(
                "{host}: drained, and its secrets are deleted. Its cache stays in {}.\n",
                cache_dir(folder)
            ),
            Err(error) => format!(
                "{host}: off the list, but it keeps its secrets, and joins again if it starts: \
                 {error:#}\nIf it comes back, run deploy --remove {host} again.\n"
            ),
        });
        if !secrets.is_empty() {
            print(&format!(
                "If you do not trust {host}, rotate {secrets}. See docs/how-to/rotate-keys.md.\n"
            ));
        }
    }
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = match self.failure {
            None => "drain, and delete its secrets",
            Some(_) => "take it off the list; it cannot be reached",
        };
        write!(f, "{}: {step}", self.machine.target())
    }
}

/// The secrets that every machine of the cluster knows.
fn secrets(folder: &Folder) -> Vec<&'static str> {
    let has = |names: &[&str]| names.iter().any(|name| folder.flags.sources.find(name).is_some());
    let all = [
        (has(&["secret_key", "secret_key_file"]), "the cluster key"),
        (has(&["required_header"]), "the value of BBB_REQUIRED_HEADER"),
        (has(&["read_only_header"]), "the value of BBB_READ_ONLY_HEADER"),
        (has(&["bucket"]) && folder.needs.bucket_folder.is_none(), "the bucket's credentials"),
        (has(&["tls_key"]), "the key of the TLS certificate"),
        (has(&["registry_config"]), "the registry credentials"),
        (has(&["webhook"]), "the URL of the webhook"),
        (has(&["policy"]), "the clients' tokens"),
    ];
    all.into_iter().filter_map(|(is_known, secret)| is_known.then_some(secret)).collect()
}
