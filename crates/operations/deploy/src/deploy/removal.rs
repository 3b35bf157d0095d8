//! `deploy --remove`: takes machines out of the cluster and out of its folder.

use std::fmt;

use bbb_client::print;
use bbb_flags::{
    machine_list::ListedMachine,
    roster::{Roster, RosterEntry},
};

use super::{
    UNCHANGED, folder::Folder, host::Host, inspection::other_bucket, installed::Installed,
    session::Session, worker,
};

/// A machine that is to leave.
pub(super) struct Removal {
    pub(super) machine: ListedMachine,
    pub(super) is_worker: bool,
    /// Whether it is listed, or has this cluster's settings.
    is_known: bool,
    /// Or why the machine cannot be reached.
    session: anyhow::Result<Session>,
}

impl Removal {
    /// Takes the machines off the folder's lists.
    pub(super) async fn plan(
        folder: &mut Folder,
        named: &[ListedMachine],
    ) -> anyhow::Result<Vec<Self>> {
        let mut removals = Vec::<Self>::new();
        for machine in named {
            if removals.iter().any(|it| it.machine.is(&machine.host)) {
                continue;
            }
            let listed_as_worker = folder.find(&machine.host).map(|(_, is_worker)| is_worker);
            let list = if listed_as_worker == Some(true) {
                &mut folder.workers
            } else {
                &mut folder.machines
            };
            list.add(machine.clone());
            let machine = list.remove(&machine.host).unwrap_or_else(|| machine.clone());
            let opened = Session::open(Host::Ssh(machine.target())).await;
            let installed = opened.as_ref().ok().map(|(_, installed)| installed);
            if let Some(installed) = installed {
                installed.check_lock().map_err(|error| error.context(machine.target()))?;
                folder.history.check([(machine.target(), installed)])?;
            }
            let is_known =
                listed_as_worker.is_some() || installed.is_some_and(|it| belongs_to(folder, it));
            let is_worker = listed_as_worker.or(installed.map(Installed::is_worker)) == Some(true);
            let session = opened.map(|(session, _)| session);
            removals.push(Self { machine, is_worker, is_known, session });
        }
        let used = folder.client_host().filter(|host| named.iter().any(|it| it.is(host)));
        if let Some(host) = used.filter(|_| !folder.machines.0.is_empty()) {
            anyhow::bail!(
                "clients reach the cluster as {host}; first put another name into BBB_SERVER in \
                 admin.env, send everybody a new invitation, and add --switch"
            );
        }
        Ok(removals)
    }

    /// Compares the folder with the nodes' `roster`, which has a machine until it is removed.
    /// So no machine is forgotten with its secrets, after an interruption or an edit of the lists.
    pub(super) fn check_all(
        removals: &mut [Self],
        folder: &Folder,
        roster: &Roster,
    ) -> anyhow::Result<()> {
        for RosterEntry { host, is_worker, .. } in &roster.machines {
            match removals.iter_mut().find(|removal| removal.machine.is(host)) {
                Some(removal) => (removal.is_known, removal.is_worker) = (true, *is_worker),
                None => anyhow::ensure!(
                    folder.find(host).is_some(),
                    "the folder lacks {host}, whose removal has not been finished, so {UNCHANGED}. \
                     Run deploy --remove {host}, or name it to deploy again"
                ),
            }
        }
        if let Some(Self { machine, session, .. }) = removals.iter().find(|it| !it.is_known) {
            let cause = session.as_ref().err().map(|it| format!(", and cannot be asked: {it:#}"));
            anyhow::bail!(
                "{} is not among the cluster's machines{}",
                machine.host,
                cause.unwrap_or_default()
            );
        }
        // Revoking a token needs a node.
        removals.sort_by_key(|removal| !removal.is_worker);
        Ok(())
    }

    pub(super) async fn carry_out(self, folder: &Folder) -> anyhow::Result<()> {
        let host = self.machine.target();
        let outcome = async { self.session?.step("remove", &[]).await }.await;
        print(&match outcome {
            Ok(_) => format!(
                "{host}: drained, and its secrets are deleted. Its cache stays in {}.\n",
                folder.cache_dir()
            ),
            Err(error) => format!(
                "{host}: off the list, but it keeps its secrets{}: {error:#}\nIf it comes back, run \
                 deploy --remove {host} again.\n",
                if self.is_worker { "" } else { ", and joins again if it starts" }
            ),
        });
        let secrets = secrets(folder).join(", ");
        if self.is_worker {
            worker::revoke_token(folder, &self.machine).await?;
            print(&format!("{host}: its token is revoked.\n"));
        } else if !secrets.is_empty() {
            print(&format!(
                "If you do not trust {host}, rotate {secrets}. Begin with deploy --rotate, and see \
                 docs/how-to/rotate-keys.md.\n"
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Removal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = match self.session {
            Ok(_) => "drain, and delete its secrets",
            Err(_) => "take it off the list; it cannot be reached",
        };
        write!(f, "{}: {step}", self.machine.target())
    }
}

/// The history has been checked, so a record with a deploy is of this cluster.
fn belongs_to(folder: &Folder, installed: &Installed) -> bool {
    let has_bucket = installed.variables.contains_key("BBB_BUCKET");
    !installed.deploys().is_empty() || has_bucket && other_bucket(folder, installed).is_none()
}

/// The secrets that every node of the cluster knows.
fn secrets(folder: &Folder) -> Vec<&'static str> {
    let has = |names: &[&str]| names.iter().any(|name| folder.flags.sources.find(name).is_some());
    let all = [
        (has(&["secret_key", "secret_key_file"]), "the cluster key"),
        (has(&["required_header"]), "the value of BBB_REQUIRED_HEADER"),
        (has(&["read_only_header"]), "the value of BBB_READ_ONLY_HEADER"),
        (has(&["bucket"]) && folder.needs.bucket_folder.is_none(), "the bucket's credentials"),
        (has(&["tls_key"]), "the key of the TLS certificate"),
        (has(&["registry_config"]), "the registry credentials"),
        (has(&["webhook"]), "the address of the webhook"),
        (has(&["policy"]), "the signing key"),
        (has(&["policy"]), "the clients' tokens"),
    ];
    all.into_iter().filter_map(|(is_known, secret)| is_known.then_some(secret)).collect()
}
