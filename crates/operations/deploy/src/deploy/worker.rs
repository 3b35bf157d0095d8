//! What `deploy --worker` gives an external worker: the clients' address and CA, a token of its
//! own, and those settings that concern actions. It gets no other secret.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context as _;
use bbb_client::{ServerArgs, WorkerServer};
use bbb_flags::{WORKER_FLAGS, machine_list::ListedMachine, read_bytes};
use tokio::time::{Instant, sleep};

use super::{
    folder::{Files, Folder},
    installed::Installed,
    layout::{COMMAND, SLOTS, copy_name, flag_of},
};
use crate::init::{ADMIN_FILE, Variable};

pub(super) const TOKEN: &str = "BBB_TOKEN";
/// Stands in for the token until the machine is about to change.
pub(super) const NO_TOKEN: &str = "none-yet";
const CA: &str = "BBB_TLS_CERTIFICATE";

const TOKEN_PREFIX: &str = "deployed/";
const RULE: &str = r#"
# The workers of deploy --worker run any action, also those with secrets and the calls of run.
[[rule]]
token = "deployed/*"
rights = ["work"]
secrets = true
"#;
/// The nodes may not have loaded the rule yet.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Checks that the cluster can have external workers, and adds their rule to a policy that lacks
/// it. Returns what to tell the user.
pub(super) fn prepare(folder: &mut Folder) -> anyhow::Result<Option<String>> {
    if folder.workers.0.is_empty() {
        return Ok(None);
    }
    WorkerServer::new(admin(folder)?)?;
    anyhow::ensure!(
        folder.flags.tls_client_ca.is_none(),
        "deploy gives a worker no client certificate, which BBB_TLS_CLIENT_CA demands"
    );
    let policy = folder.files.get("policy").map(|bytes| bbb_textfile::decode(bytes));
    let policy = policy.context("an external worker needs a BBB_POLICY that is on this machine")?;
    if policy.contains(TOKEN_PREFIX) {
        return Ok(None);
    }
    folder.edit_file("policy", policy + RULE);
    Ok(Some(format!("The policy gets a rule for the workers' tokens, {TOKEN_PREFIX}*.")))
}

/// The variables of a worker, and the files that they name.
pub(super) fn settings(
    folder: &Folder,
    installed: &Installed,
) -> anyhow::Result<(Vec<Variable>, Files)> {
    let is_shared = |Variable { name, value, .. }: &&Variable| {
        let flag = flag_of(name);
        let is_for_nodes = flag == "node_name" || name == SLOTS && value == "0";
        name.starts_with("BBB_") && WORKER_FLAGS.contains(&flag.as_str()) && !is_for_nodes
    };
    let mut variables = Vec::from_iter(folder.variables.iter().filter(is_shared).cloned());
    let server =
        folder.server.as_deref().with_context(|| format!("{ADMIN_FILE} has no BBB_SERVER"))?;
    // `--remove` could not revoke a token that somebody has installed by hand.
    let token = installed.variables.get(TOKEN).filter(|_| installed.record.is_some());
    let mut own =
        vec![COMMAND, ("BBB_SERVER", server), (TOKEN, token.map_or(NO_TOKEN, |token| token))];
    let mut files = BTreeMap::new();
    if let Some(path) = admin(folder)?.authorities_file() {
        let bytes = read_bytes(path).map_err(|why| anyhow::anyhow!("{} {why}", path.display()))?;
        files.insert(copy_name(CA), bytes);
        own.push((CA, ""));
    }
    variables.extend(own.into_iter().map(|(name, value)| Variable::new(name, value)));
    Ok((variables, files))
}

pub(super) async fn create_token(
    folder: &Folder,
    machine: &ListedMachine,
) -> anyhow::Result<String> {
    let admin = admin(folder)?;
    let deadline = Instant::now() + TOKEN_TIMEOUT;
    loop {
        let token = admin.create_token(&token_name(machine)).await;
        if token.is_ok() || Instant::now() > deadline {
            return token.context("cannot create the worker's token");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

pub(super) async fn revoke_token(folder: &Folder, machine: &ListedMachine) -> anyhow::Result<()> {
    let name = token_name(machine);
    admin(folder)?.revoke_tokens(&name).await.with_context(|| format!("cannot revoke {name}"))
}

fn token_name(machine: &ListedMachine) -> String {
    format!("{TOKEN_PREFIX}{}", machine.host.to_ascii_lowercase().replace(':', "-"))
}

fn admin(folder: &Folder) -> anyhow::Result<ServerArgs> {
    ServerArgs::of_admin_file(&folder.dir).with_context(|| format!("cannot read {ADMIN_FILE}"))
}
