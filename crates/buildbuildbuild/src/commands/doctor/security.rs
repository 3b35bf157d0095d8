//! The checks of `doctor` for the certificates, and who can use the node or read its secrets.

use std::{os::unix::fs::PermissionsExt as _, path::Path, time::SystemTime};

use bbb_access::{INVITE_COMMAND, PolicyFile};
use bbb_flags::Settings;
use bbb_health::open_ports;

use super::finding::Check;
use crate::node::services;

pub(super) fn check_tls(mut check: Check<'_>, settings: &Settings) {
    let Some(flags) = &settings.tls else { return };
    match services::client_tls(flags).map(|tls| tls.expiry_warning(SystemTime::now())) {
        Ok(None) => check.ok("the certificate and its key are valid"),
        Ok(Some(expiry)) => check.warning(
            expiry,
            "Clients will then refuse to connect.",
            "Replace the files. The node reads them again by itself.",
        ),
        Err(error) => check.error(
            format!("{error:#}"),
            "The node does not start.",
            "Give a PEM certificate and its key; docs/how-to/tls.md lists the supported kinds.",
        ),
    }
}

pub(super) fn check_access(mut check: Check<'_>, settings: &Settings) {
    if let Some(path) = &settings.access.policy {
        check_policy(&mut check, path);
    }
    let consequence = "Anyone on that network can run commands and poison the cache.";
    match open_ports::open_executor_warning(settings, settings.listen) {
        Some(problem) => {
            check.warning(problem, consequence, format!("`{INVITE_COMMAND}` makes a token."));
        }
        None if settings.access.policy.is_some() => {
            check.ok("the policy file decides who may do what");
        }
        None if settings.access.header().is_some() => check.ok("writing needs a header"),
        None if settings.has_client_ca() => check.ok("clients need a certificate"),
        None if settings.listen.ip().is_loopback() => check.ok("only this machine can connect"),
        None if settings.access.is_default() => check.ok("other machines need a token"),
        None => check.warning(
            format!("anyone who can reach {} can write to the cache", settings.listen),
            "Anyone on that network can make builds use wrong results.",
            "Leave out --allow_anyone.",
        ),
    }
    for path in &settings.secret_files {
        if is_readable_by_all(path) {
            let path = path.display();
            let what = format!("every user may read the secret in {path}");
            check.warning(what, "Any of them can act as this node.", format!("chmod o-r {path}"));
        }
    }
}

fn check_policy(check: &mut Check<'_>, path: &Path) {
    let bytes = std::fs::read(path).map_err(|error| error.to_string());
    let path = path.display();
    match bytes.and_then(|bytes| PolicyFile::parse(&bytes).map_err(|error| error.to_string())) {
        Ok(policy) => {
            for warning in policy.warnings() {
                let consequence = "Clients may have other rights than you mean them to have.";
                check.warning(format!("{path}, {warning}"), consequence, warning.fix);
            }
        }
        Err(problem) => {
            let fix = "Correct the file; docs/reference/policy.md lists its keys.";
            check.error(format!("{path}, {problem}"), "The node does not start.", fix);
        }
    }
}

fn is_readable_by_all(file: &Path) -> bool {
    file.metadata().is_ok_and(|file| file.permissions().mode() & 0o004 != 0)
}
