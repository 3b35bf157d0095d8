//! The subcommand `deploy`: makes the machines agree with the folder of `init`
//! (docs/adr/0131-deploy-over-ssh.md).
//!
//! It inspects and checks all machines before it changes any, and then changes one at a time. It
//! keeps no state of a run: a second run finds out from the machines what is left to do.

mod binary;
mod folder;
mod host;
mod machines;
mod node;
mod plan;
mod recover;
mod removal;

use std::{collections::BTreeSet, net::SocketAddr, path::Path, time::Instant};

use anyhow::Context as _;
use bbb_client::{CLUSTER_FOLDER, ServerArgs, print};
use bbb_work_wire::release;
use futures::{StreamExt as _, stream};

pub use self::machines::ListedMachine;
use self::{
    binary::Binary,
    folder::Folder,
    host::{Host, Installed},
    machines::MachineList,
    node::{Checked, Node},
    plan::{Plan, Step},
    removal::Removal,
};
use super::init::{ADMIN_FILE, quoted, with_port};
use crate::flags::{DeployArgs, Machine};

/// How many machines are checked at once.
const PARALLEL_CHECKS: usize = 8;
const UNCHANGED: &str = "nothing was changed";

/// Prints the plan and its progress.
///
/// # Errors
/// If a check fails, or a node does not become a healthy member.
pub async fn run(args: &DeployArgs, own_machine: &Machine) -> anyhow::Result<()> {
    if let Some(machine) = &args.recover {
        print(&recover::run(&args.dir, machine).await?);
        return Ok(());
    }
    let mut folder = Folder::open(&args.dir)?;
    let binary = Binary::read(args.binary.as_deref())?;
    let listed_before = folder.machines.clone();
    for machine in &args.machines {
        folder.machines.add(machine.clone());
    }
    let removals = Removal::plan(&mut folder, &args.remove).await?;
    let machines = inspect(&folder, &listed_before, args.here, !removals.is_empty()).await?;
    let moved = own_address_to_replace(&folder, own_machine).filter(|_| listed_before.0.is_empty());
    if let Some((old, new)) = &moved {
        folder.server = folder.server.take().map(|server| server.replace(old, new));
    }
    let renewal = folder.renew_certificate()?;
    refuse_to_lock_out(&folder, &machines)?;
    let mut nodes = plan(&folder, &binary, machines, args.here)?;

    let has_changes = nodes.iter().any(|node| node.plan.step != Step::Nothing);
    let checked = if has_changes { check(&folder, &binary, &nodes).await? } else { Vec::new() };
    print(&describe(&nodes, &checked, &removals, renewal));
    if args.dry_run {
        discard(&nodes).await;
        return Ok(());
    }
    folder.save()?;
    if let Some((old, new)) = &moved {
        folder.move_clients(old, new)?;
    }
    let awaits_certificate = nodes.iter().any(|node| node.plan.step == Step::Update);
    if has_changes {
        let known_problems = checked.into_iter().flat_map(|it| it.known_problems).collect();
        apply(&folder, &mut nodes, &known_problems).await?;
    }
    for removal in removals {
        removal.carry_out(&folder).await;
    }
    if !nodes.is_empty() && !awaits_certificate {
        print(&conclusion(&folder, listed_before.0.is_empty()).await);
    }
    Ok(())
}

/// One machine after the other, because `ssh` may ask about each host's key.
async fn inspect(
    folder: &Folder,
    listed_before: &MachineList,
    is_here: bool,
    may_be_empty: bool,
) -> anyhow::Result<Vec<(Host, Installed)>> {
    let listed = folder.machines.0.iter().map(|machine| Host::Ssh(machine.target()));
    let hosts = if is_here { vec![Host::Here] } else { listed.collect() };
    anyhow::ensure!(
        may_be_empty || !hosts.is_empty(),
        "the folder has no machines yet; name them as for ssh, like deploy node1 node2 node3"
    );
    anyhow::ensure!(
        hosts.len() < 2 || folder.flags.bucket.is_some(),
        "several machines need a bucket, but {} sets no BBB_BUCKET",
        folder.settings_file.display()
    );
    let mut all = Vec::<(Host, Installed)>::new();
    for host in hosts {
        let installed = host.inspect().await.map_err(|error| {
            let advice = if listed_before.0.iter().any(|it| it.target() == host.to_string()) {
                format!("If it is gone for good, run deploy --remove {host}")
            } else {
                "A machine needs systemd, and ssh as root or with sudo without a password"
                    .to_owned()
            };
            anyhow::anyhow!("{host}: {error:#}\n{UNCHANGED}. {advice}")
        })?;
        if let Some((other, _)) = all.iter().find(|(_, it)| it.identity == installed.identity) {
            anyhow::bail!("{other} and {host} are the same machine; name each machine once");
        }
        if let Some(bucket) = other_bucket(folder, &installed).filter(|_| installed.is_running) {
            anyhow::bail!(
                "{host} runs a node with the bucket {bucket}, and nodes with different buckets form \
                 no cluster; {UNCHANGED}. To change the bucket, stop all nodes first"
            );
        }
        if installed.is_running && release::is_too_old(&installed.version) {
            let refusal = release::node_refusal(&host.to_string(), &installed.version);
            anyhow::bail!("{refusal}; {UNCHANGED}");
        }
        all.push((host, installed));
    }
    Ok(all)
}

/// Refuses a certificate that clients would not accept, although they accept the present one.
fn refuse_to_lock_out(folder: &Folder, machines: &[(Host, Installed)]) -> anyhow::Result<()> {
    let (Ok(client), Some(new)) =
        (ServerArgs::of_admin_file(&folder.dir), folder.files.get("tls_cert"))
    else {
        return Ok(());
    };
    let mut present = machines.iter().filter_map(|(_, installed)| installed.files.get("tls_cert"));
    if let Err(error) = client.verify_certificate(new)
        && present.any(|present| client.verify_certificate(present).is_ok())
    {
        anyhow::bail!(
            "clients would refuse the new certificate ({error:#}), so {UNCHANGED}. First give them \
             its name and its CA: put those into {ADMIN_FILE}, and send new invitations"
        );
    }
    Ok(())
}

/// The machine's bucket, if that is not the folder's.
fn other_bucket<'a>(folder: &Folder, installed: &'a Installed) -> Option<&'a str> {
    let bucket = installed.variables.get("BBB_BUCKET")?.trim_end_matches('/');
    let own = folder.flags.bucket.as_deref().map(|it| it.trim_end_matches('/'));
    (Some(bucket) != own).then_some(bucket)
}

/// Without `--tls_names`, `init` gives clients the address of the machine on which it runs. Returns
/// that and the address of the first machine, to which clients must go instead.
fn own_address_to_replace(folder: &Folder, own: &Machine) -> Option<(String, String)> {
    let host = folder.client_host().filter(|host| *host == own.client_host().to_string())?;
    let first = folder.machines.0.first().filter(|_| !folder.dir.join("ca.pem").exists())?;
    Some((with_port(host, folder.needs.port), with_port(&first.host, folder.needs.port)))
}

/// Nodes that do not run come first, so that capacity grows before it shrinks. Among the others,
/// those without slots come first, so that one of them is the oldest and leads in the end.
fn plan(
    folder: &Folder,
    binary: &Binary,
    machines: Vec<(Host, Installed)>,
    is_here: bool,
) -> anyhow::Result<Vec<Node>> {
    let record = (!is_here).then(|| folder.record()).transpose()?;
    let mut nodes = Vec::new();
    for (index, (host, installed)) in machines.into_iter().enumerate() {
        let listed = folder.machines.0.get(index).filter(|_| !is_here);
        let slots = listed.and_then(|machine| machine.slots.as_deref());
        let plan = Plan::new(folder, binary, slots, record.as_deref(), &installed)?;
        nodes.push(Node { host, installed, plan });
    }
    nodes.sort_by_key(|node| (node.installed.is_running, node.plan.has_slots));
    Ok(nodes)
}

async fn check(folder: &Folder, binary: &Binary, nodes: &[Node]) -> anyhow::Result<Vec<Checked>> {
    let addresses = addresses(nodes);
    let check = async |node: &Node| {
        let outcome = node.check(folder, binary, &addresses).await;
        let verdict = outcome.as_ref().map_or_else(|it| format!("{it:#}"), |_| "checked".into());
        print(&format!("{}: {verdict}\n", node.host));
        outcome.ok()
    };
    let outcomes: Vec<_> = stream::iter(nodes).map(check).buffered(PARALLEL_CHECKS).collect().await;
    let checked: Option<_> = outcomes.into_iter().collect();
    if checked.is_none() {
        discard(nodes).await;
    }
    checked.with_context(|| format!("a check has failed, so {UNCHANGED}"))
}

fn describe(
    nodes: &[Node],
    checked: &[Checked],
    removals: &[Removal],
    renewal: Option<String>,
) -> String {
    let warnings = BTreeSet::from_iter(checked.iter().flat_map(|it| &it.warnings));
    let mut text: String = warnings.iter().map(|it| format!("Warning: {it}\n")).collect();
    text += "\nPlan:\n";
    for (index, Node { host, installed, plan }) in nodes.iter().enumerate() {
        text += &format!("  {host}: {}\n", plan.step);
        let old = &installed.version;
        let program = checked.get(index).map(|it| &it.version).filter(|_| plan.has_new_program);
        let program = match program {
            Some(new) if old.is_empty() => Some(format!("version {new} is installed")),
            Some(new) if new == old => {
                Some(format!("another binary of version {new} is installed"))
            }
            Some(new) => Some(format!("the version changes from {old} to {new}")),
            None => {
                installed.is_packaged().then(|| format!("the Debian package keeps version {old}"))
            }
        };
        text.extend(program.iter().chain(&plan.changes).map(|line| format!("    {line}\n")));
    }
    text.extend(removals.iter().map(|removal| format!("  {removal}\n")));
    text.extend(renewal.map(|renewal| format!("{renewal}\n")));
    text + "\n"
}

async fn apply(
    folder: &Folder,
    nodes: &mut [Node],
    known_problems: &BTreeSet<String>,
) -> anyhow::Result<()> {
    for index in 0..nodes.len() {
        let (addresses, began) = (addresses(nodes), Instant::now());
        let node = &mut nodes[index];
        let (host, step) = (node.host.clone(), node.plan.step);
        if step == Step::Restart {
            print(&format!("{host}: draining and restarting\n"));
        }
        if let Err(error) = node.apply(folder, &addresses, known_problems).await {
            discard(&nodes[index + 1..]).await;
            anyhow::bail!("{host}: {error:#}\nThe machines after {host} in the plan are unchanged");
        }
        match step {
            Step::Nothing => {}
            Step::Update if node.plan.changes.is_empty() => print(&format!("{host}: updated\n")),
            Step::Update => print(&format!("{host}: updated; it loads the files within 15 s\n")),
            Step::Start | Step::Restart => {
                print(&format!("{host}: healthy after {} s\n", began.elapsed().as_secs()));
            }
        }
    }
    Ok(())
}

/// A machine that cannot be reached keeps its stage until the next run.
async fn discard(nodes: &[Node]) {
    let discard = async |node: &Node| drop(node.host.step("discard", &[]).await);
    stream::iter(nodes).for_each_concurrent(PARALLEL_CHECKS, discard).await;
}

fn addresses(nodes: &[Node]) -> Vec<SocketAddr> {
    nodes.iter().filter_map(|node| node.installed.address).collect()
}

/// Tries the address that clients use, and names the next command for a new cluster.
async fn conclusion(folder: &Folder, is_new: bool) -> String {
    // The folder has no client certificate.
    let (Some(server), None) = (&folder.server, &folder.flags.tls_client_ca) else {
        return String::new();
    };
    if let Err(error) = async { ServerArgs::of_admin_file(&folder.dir)?.check().await }.await {
        return format!(
            "Warning: the cluster does not answer as {ADMIN_FILE} expects: {error:#}\n"
        );
    }
    let mut text = format!("The cluster answers at {server}.\n");
    if is_new && folder.flags.policy.is_some() {
        text += "To invite a developer:\n";
        if folder.dir != Path::new(CLUSTER_FOLDER) {
            text += &format!("    . {}\n", quoted(&folder.dir.join(ADMIN_FILE)));
        }
        text += "    buildbuildbuild token create dev/NAME --invitation\n";
    }
    text
}
