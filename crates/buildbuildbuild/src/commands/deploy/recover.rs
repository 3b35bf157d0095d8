//! `deploy --recover`: rebuilds a lost folder from what one machine has installed.

use std::path::Path;

use super::{
    folder::{Record, copy_name},
    host::{FILES_FOLDER, Host},
    machines::{self, ListedMachine, MachineList},
};
use crate::commands::init::{
    ADMIN_FILE, POLICY_FILE, SETTINGS, SETTINGS_HEADER, admin_env, assignment,
    certificates::{self, CA, CERTIFICATE, KEY},
    with_port, write_all,
};

/// Returns what to tell the user.
pub(super) async fn run(dir: &Path, machine: &ListedMachine) -> anyhow::Result<String> {
    let host = Host::Ssh(machine.target());
    let mut installed = host.inspect().await.map_err(|error| error.context(host.to_string()))?;
    anyhow::ensure!(!installed.variables.is_empty(), "{host} has no settings of a node");
    let absolute = std::path::absolute(dir)?;
    let mut notes = Vec::new();
    let record = serde_json::from_slice(&installed.record).unwrap_or_else(|_| {
        notes.push(format!("{host} does not know the other machines. Name them to deploy."));
        Record {
            machines: MachineList(vec![machine.clone()]).to_string(),
            slots: installed.variables.get("BBB_WORKER_SLOTS").cloned(),
            ..Record::default()
        }
    });
    installed.variables.remove("BBB_WORKER_SLOTS");
    installed.variables.extend(record.slots.map(|slots| ("BBB_WORKER_SLOTS".to_owned(), slots)));

    let mut files = vec![(machines::FILE.to_owned(), record.machines.into_bytes())];
    let mut settings = SETTINGS_HEADER.to_owned();
    for (name, value) in &mut installed.variables {
        let copy = copy_name(name);
        let content = installed.files.remove(&copy);
        if let Some(content) = content.filter(|_| *value == format!("{FILES_FOLDER}/{copy}")) {
            let usual = [("policy", POLICY_FILE), ("tls_cert", CERTIFICATE), ("tls_key", KEY)];
            let file = usual.iter().find(|(flag, _)| *flag == copy).map_or(&*copy, |(_, it)| it);
            *value = absolute.join(file).to_string_lossy().into_owned();
            files.push((file.to_owned(), content));
        }
        settings += &assignment(name, value)?;
    }
    files.push((SETTINGS.to_owned(), settings.into_bytes()));
    files.extend(record.ca.map(|ca| (CA.to_owned(), ca.into_bytes())));
    write_all(dir, &files)?;

    let variable = |name| installed.variables.get(name);
    let server = record.server.unwrap_or_else(|| {
        let scheme = if variable("BBB_TLS_CERT").is_some() { "grpcs" } else { "grpc" };
        let port = variable("BBB_PORT").and_then(|port| port.parse().ok()).unwrap_or(1234);
        format!("{scheme}://{}", with_port(&machine.host, port))
    });
    let secret = variable("BBB_REQUIRED_HEADER").and_then(|it| Some(it.split_once('=')?.1));
    let has_own_ca = certificates::is_from_init(dir);
    let ca = absolute.join(CA);
    let admin = admin_env(&server, secret, Some(&*ca).filter(|_| has_own_ca))?;
    write_all(dir, &[(ADMIN_FILE, admin)])?;
    if has_own_ca && !ca.exists() {
        notes.push(format!("Copy {CA} into the folder, from any client."));
    }
    if has_own_ca {
        notes.push(certificates::without_key(dir)?);
    }
    notes.push(
        "The tokens stay valid. To fill metrics.token, create one for Prometheus.".to_owned(),
    );
    Ok(format!("Rebuilt {} from {host}.\n{}\n", dir.display(), notes.join("\n")))
}
