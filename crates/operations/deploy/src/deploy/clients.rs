//! Keeps `deploy` from locking the clients out: a new CA, name or port needs `--switch`.

use std::collections::BTreeMap;

use bbb_client::ServerArgs;
use bbb_flags::{Machine, read_text};

use super::{
    UNCHANGED,
    folder::{Folder, admin_value},
    installed::Installed,
};
use crate::init::{ADMIN_FILE, PROVISIONAL_ADDRESS, certificates, with_port};

const TLS_FILES: [&str; 2] = ["tls_cert", "tls_key"];

/// Refuses what the clients of these `nodes` could not follow, or keeps it out of this run. A
/// switch that has reached one node goes on. Returns what to tell the user.
pub(super) fn protect(
    folder: &mut Folder,
    nodes: &[&Installed],
    may_switch: bool,
) -> anyhow::Result<Option<String>> {
    refuse_untrusted_certificate(folder, nodes)?;
    // The node of a package that was just installed has no clients.
    let nodes = &Vec::from_iter(nodes.iter().copied().filter(|node| node.is_deployed))[..];
    if nodes.is_empty() {
        return Ok(None);
    }
    refuse_to_end_admin_secret(folder, nodes)?;
    let has_other_server = |node: &&Installed| {
        let old = node.record.as_ref().and_then(|record| record.server.as_ref());
        old.zip(folder.server.as_ref()).is_some_and(|(old, new)| old != new)
    };
    let has_tls = folder.flags.tls_cert.is_some();
    let changes = [
        (nodes.iter().all(|node| node.port() != folder.needs.port), "the port"),
        (nodes.iter().all(has_other_server), "the clients' address in admin.env"),
        (
            nodes.iter().all(|node| node.variables.contains_key("BBB_TLS_CERT") != has_tls),
            "the use of TLS",
        ),
    ];
    if let Some((_, what)) = changes.iter().find(|(is_changed, _)| *is_changed) {
        anyhow::ensure!(
            may_switch,
            "{what} changes, so every client needs a new invitation or address; {UNCHANGED}. To go \
             on, run deploy --switch"
        );
    }
    let old_ending = format!(":{}", nodes[0].port());
    if let Some(start) = folder.server.as_ref().and_then(|server| server.strip_suffix(&old_ending))
    {
        folder.server = Some(format!("{start}:{}", folder.needs.port));
    }
    Ok(if may_switch { None } else { keep_present_ca(folder, nodes) })
}

/// Without `--tls_names`, `init` gives clients the address of the machine on which it runs. They
/// must go to the first node instead.
pub(super) fn send_to_first_node(folder: &mut Folder, own: &Machine) {
    let is_own = folder.client_host().is_some_and(|host| host == own.client_host().to_string());
    let admin = read_text(folder.dir.join(ADMIN_FILE)).unwrap_or_default();
    let is_named =
        folder.dir.join(certificates::CA).exists() && !admin.contains(PROVISIONAL_ADDRESS);
    if let Some(first) = folder.machines.0.first()
        && let Some((scheme, _)) =
            folder.server.as_ref().and_then(|server| server.split_once("://"))
        && is_own
        && !is_named
    {
        folder.server = Some(format!("{scheme}://{}", with_port(&first.host, folder.needs.port)));
    }
}

/// Refuses a certificate that `admin.env` would not accept, although it accepts the present one.
fn refuse_untrusted_certificate(folder: &Folder, nodes: &[&Installed]) -> anyhow::Result<()> {
    let (Ok(client), Some(new)) =
        (ServerArgs::of_admin_file(&folder.dir), folder.files.get("tls_cert"))
    else {
        return Ok(());
    };
    let mut present = nodes.iter().filter_map(|node| node.files.get("tls_cert"));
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

fn refuse_to_end_admin_secret(folder: &Folder, nodes: &[&Installed]) -> anyhow::Result<()> {
    let Some(secret) = admin_value(&folder.dir, "BBB_TOKEN") else { return Ok(()) };
    let accepts = |variables: &BTreeMap<String, String>| {
        let mut headers =
            variables.iter().filter(|(name, _)| name.starts_with("BBB_REQUIRED_HEADER"));
        headers.any(|(_, header)| header.split_once('=').is_some_and(|(_, value)| value == secret))
    };
    anyhow::ensure!(
        accepts(&folder.values()) || !nodes.iter().all(|node| accepts(&node.variables)),
        "no BBB_REQUIRED_HEADER would have the secret of {ADMIN_FILE} any more, so {UNCHANGED}. Use \
         deploy --rotate, or first put an administrator's other credential into that file"
    );
    Ok(())
}

fn keep_present_ca(folder: &mut Folder, nodes: &[&Installed]) -> Option<String> {
    let new = folder.files.get("tls_cert")?;
    let has_other_ca = |node: &&Installed| {
        node.files.get("tls_cert").is_some_and(|old| certificates::changes_private_ca(old, new))
    };
    if !nodes.iter().all(has_other_ca) {
        return None;
    }
    for name in TLS_FILES {
        folder.files.extend(nodes[0].files.get(name).map(|bytes| (name.to_owned(), bytes.clone())));
    }
    Some(
        "The nodes keep their certificate, because the folder's is from another CA. Once all \
         clients trust that CA, run deploy --switch."
            .to_owned(),
    )
}
