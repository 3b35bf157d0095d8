//! The subcommand `deploy`: makes the machines agree with the folder of `init`
//! (docs/adr/0131-deploy-over-ssh.md).
//!
//! It inspects and checks all machines before it changes any, and then changes one at a time. It
//! keeps no state of a run: a second run finds out from the machines what is left to do.

mod binary;
mod checks;
mod clients;
mod deletions;
mod diagnosis;
mod folder;
mod history;
mod host;
mod inspection;
mod installed;
mod layout;
mod node;
mod plan;
mod policy;
mod record;
mod recover;
mod removal;
mod rollout;
mod rotation;
mod session;
mod worker;

use std::path::Path;

use bbb_client::{CLUSTER_FOLDER, ServerArgs, print};
use bbb_flags::{DeployArgs, Machine, machine_list::ListedMachine};

use self::{
    binary::Binary,
    checks::PrintedWarnings,
    folder::Folder,
    node::Node,
    plan::{Plan, Step},
    removal::Removal,
    rotation::Rotation,
    session::Reached,
};
use super::init::{ADMIN_FILE, quoted};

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
    let folder = Folder::open(&args.dir)?;
    let binary = Binary::read(args.binary.as_deref())?;
    let rotation = args.rotate.then(|| Rotation::new(&folder)).transpose()?;
    let mut printed_warnings = PrintedWarnings::default();
    deploy(folder, &binary, args, own_machine, &mut printed_warnings).await?;
    let Some(rotation) = rotation else { return Ok(()) };
    let args = &DeployArgs { remove: Vec::new(), ..args.clone() };
    let unfinished = |error: anyhow::Error| {
        anyhow::anyhow!("{error:#}\nThe old secrets may still work. Run deploy --rotate again")
    };
    let rounds = rotation.rounds();
    for (number, &round) in (1..).zip(rounds) {
        print(&format!("\nRound {number} of {}: {}.\n", rounds.len(), round.purpose()));
        rotation.enter(round, &Folder::open(&args.dir)?)?;
        let folder = Folder::open(&args.dir)?;
        deploy(folder, &binary, args, own_machine, &mut printed_warnings)
            .await
            .map_err(unfinished)?;
    }
    print(rotation.conclusion());
    rotation.replace_signing_key(&Folder::open(&args.dir)?).await.map_err(unfinished)?;
    for ListedMachine { host, .. } in &args.skip {
        print(&format!("Warning: {host} has the old secrets until a deploy reaches it.\n"));
    }
    Ok(())
}

async fn deploy(
    mut folder: Folder,
    binary: &Binary,
    args: &DeployArgs,
    own_machine: &Machine,
    printed_warnings: &mut PrintedWarnings,
) -> anyhow::Result<()> {
    let is_new = folder.machines.0.is_empty();
    args.machines.iter().for_each(|machine| folder.machines.add(machine.clone()));
    args.worker.iter().for_each(|machine| folder.workers.add(machine.clone()));
    let mut removals = Removal::plan(&mut folder, &args.remove).await?;
    let machines = inspection::run(&folder, args).await?;
    let rosters =
        machines.iter().filter(|_| !args.here).filter_map(|machine| machine.installed.roster());
    let earlier = rosters.max_by_key(|roster| roster.deploy).unwrap_or_default();
    Removal::check_all(&mut removals, &folder, &earlier)?;
    if is_new {
        clients::send_to_first_node(&mut folder, own_machine);
    }
    let notes = settle_contents(&mut folder, &machines, args).await?;
    let mut nodes = plan(&mut folder, binary, machines, args.here)?;
    let Some(warnings) = checks::run(&folder, binary, &mut nodes).await else {
        rollout::discard(&nodes).await;
        anyhow::bail!("a check has failed, so {UNCHANGED}");
    };
    rollout::sort(&mut nodes);
    warnings.iter().for_each(|warning| printed_warnings.print_once("", warning));
    print(&describe(&nodes, &removals, &args.skip, &notes));
    if args.dry_run {
        rollout::discard(&nodes).await;
        return Ok(());
    }
    folder.save()?;
    let mut roster = rollout::roster(&folder, &nodes, &earlier, &args.skip, &removals);
    rollout::apply(&folder, &mut nodes, &mut roster, printed_warnings).await?;
    for removal in removals {
        roster.machines.retain(|entry| !removal.machine.is(&entry.host));
        removal.carry_out(&folder).await?;
    }
    for node in &mut nodes {
        rollout::publish(node, &roster).await?;
    }
    let loads_files = |node: &Node| node.plan.step == Step::Update && !node.plan.changes.is_empty();
    if !nodes.is_empty() && !nodes.iter().any(loads_files) {
        print(&conclusion(&folder, is_new).await);
    }
    Ok(())
}

/// Makes the changes that follow from the folder, and refuses those that would do harm. Returns the
/// notes for the plan.
async fn settle_contents(
    folder: &mut Folder,
    machines: &[Reached],
    args: &DeployArgs,
) -> anyhow::Result<Vec<String>> {
    let nodes = Vec::from_iter(
        machines.iter().map(|machine| &machine.installed).filter(|installed| installed.is_node()),
    );
    let renewal = folder.renew_certificate()?;
    let kept_ca = clients::protect(folder, &nodes, args.switch)?;
    let mut notes = Vec::from_iter(kept_ca.or(renewal).into_iter().chain(worker::prepare(folder)?));
    let old = Vec::from_iter(nodes.iter().map(|node| &node.variables));
    let deleted = deletions::of(&old, &folder.values());
    let deleted = deleted.map_err(|slip| anyhow::anyhow!("{slip}. So {UNCHANGED}"))?;
    notes.extend(deleted.iter().map(|data| format!("This change deletes {data}.")));
    notes.extend(policy::review(folder, &nodes, args.switch || args.dry_run).await?);
    Ok(notes)
}

/// With `--here`, each machine may have a copy of the folder, so such a run is not counted.
fn plan(
    folder: &mut Folder,
    binary: &Binary,
    machines: Vec<Reached>,
    is_here: bool,
) -> anyhow::Result<Vec<Node>> {
    if !is_here {
        let is_installed = machines.iter().any(|machine| !machine.installed.is_packaged());
        let contents = folder.contents()?;
        folder.history.count(&contents, if is_installed { &binary.checksum } else { "" });
    }
    let record = (!is_here).then(|| folder.record());
    let node = |machine| {
        let plan = Plan::new(folder, binary, record.as_ref(), &machine)?;
        Ok(Node::new(machine, plan))
    };
    machines.into_iter().map(node).collect()
}

fn describe(
    nodes: &[Node],
    removals: &[Removal],
    skipped: &[ListedMachine],
    notes: &[String],
) -> String {
    let mut text = "\nPlan:\n".to_owned();
    for Node {
        machine: Reached { session, installed, is_worker, .. }, plan, new_version, ..
    } in nodes
    {
        let role = if *is_worker { " (external worker)" } else { "" };
        let is_note = plan.step == Step::Update && plan.changes.is_empty();
        let step =
            if is_note { "only records this deploy".to_owned() } else { plan.step.to_string() };
        text += &format!("  {session}{role}: {step}\n");
        let old = &installed.version;
        let program = match new_version.as_ref().filter(|_| plan.has_new_program) {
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
    text.extend(
        skipped
            .iter()
            .map(|machine| format!("  {}: skipped; it keeps what it has\n", machine.host)),
    );
    text.extend(removals.iter().map(|removal| format!("  {removal}\n")));
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    text + "\n"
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
