//! Reaches the machines, and refuses those that this folder must not change.

use bbb_flags::{DeployArgs, machine_list::ListedMachine};
use bbb_work_wire::release;

use super::{
    UNCHANGED,
    folder::Folder,
    host::Host,
    installed::Installed,
    session::{Reached, Session},
};

/// One machine after the other, because `ssh` may ask about each host's key. Of two runs at once,
/// the second therefore stops at the first machine.
pub(super) async fn run(folder: &Folder, args: &DeployArgs) -> anyhow::Result<Vec<Reached>> {
    if let Some(unknown) = args.skip.iter().find(|machine| folder.find(&machine.host).is_none()) {
        anyhow::bail!("--skip={}: that is not among the cluster's machines", unknown.host);
    }
    if let Some(both) =
        folder.workers.0.iter().find(|worker| folder.machines.find(&worker.host).is_some())
    {
        anyhow::bail!(
            "{0} cannot be both a node and a worker; first run deploy --remove {0}",
            both.host
        );
    }
    let listed = folder.listed().filter(|(it, _)| !args.skip.iter().any(|skip| skip.is(&it.host)));
    let listed = listed.map(|(machine, is_worker)| (Some(machine.clone()), is_worker));
    let targets = if args.here { vec![(None, false)] } else { listed.collect() };
    anyhow::ensure!(
        !args.remove.is_empty() || targets.iter().any(|(_, is_worker)| !is_worker),
        "the folder has no machines yet{}; name them as for ssh, like deploy node1 node2 node3",
        if args.skip.is_empty() { "" } else { " but skipped ones" }
    );
    anyhow::ensure!(
        args.here || folder.machines.0.len() < 2 || folder.flags.bucket.is_some(),
        "several machines need a bucket, but {} sets no BBB_BUCKET",
        folder.settings_file.display()
    );
    let mut all = Vec::<Reached>::new();
    for (listed, is_worker) in targets {
        let host = listed.as_ref().map_or(Host::Here, |machine| Host::Ssh(machine.target()));
        let (session, installed) = Session::open(host.clone()).await.map_err(|error| {
            anyhow::anyhow!("{host}: {error:#}\n{UNCHANGED}. {}", advice(listed.as_ref(), args))
        })?;
        if let Some(other) = all.iter().find(|other| other.installed.identity == installed.identity)
        {
            anyhow::bail!(
                "{} and {host} are the same machine; name each machine once",
                other.session
            );
        }
        installed.check_lock().map_err(|error| error.context(host.to_string()))?;
        all.push(Reached { session, listed, is_worker, installed });
    }
    folder
        .history
        .check(all.iter().map(|reached| (reached.session.to_string(), &reached.installed)))?;
    for Reached { session, installed, .. } in
        all.iter().filter(|reached| reached.installed.is_running)
    {
        if let Some(bucket) = other_bucket(folder, installed) {
            anyhow::bail!(
                "{session} runs a node with the bucket {bucket}, and nodes with different buckets \
                 form no cluster; {UNCHANGED}. To change the bucket, stop all nodes first"
            );
        }
        if release::is_too_old(&installed.version) {
            let refusal = release::node_refusal(&session.to_string(), &installed.version);
            anyhow::bail!("{refusal}; {UNCHANGED}");
        }
    }
    Ok(all)
}

/// The machine's bucket, if that is not the folder's.
pub(super) fn other_bucket<'a>(folder: &Folder, installed: &'a Installed) -> Option<&'a str> {
    let bucket = installed.variables.get("BBB_BUCKET")?.trim_end_matches('/');
    let own =
        folder.flags.sources.texts("bucket").next().map(|bucket| bucket.trim_end_matches('/'));
    (Some(bucket) != own).then_some(bucket)
}

fn advice(listed: Option<&ListedMachine>, args: &DeployArgs) -> String {
    let mut named = args.machines.iter().chain(&args.worker);
    match listed.map(|machine| &machine.host).filter(|host| !named.any(|machine| machine.is(host)))
    {
        Some(host) => format!(
            "To go on without it, add --skip={host}. If it is gone for good, run deploy --remove {host}"
        ),
        None => {
            "A machine needs systemd, and ssh as root or with sudo without a password".to_owned()
        }
    }
}
