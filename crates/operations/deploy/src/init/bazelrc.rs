//! The file `bazelrc` of `init`: Bazel's lines with a shared credential, for a trial on one machine
//! and for a cluster without a policy.

use bbb_client::BazelLines;

use super::{
    clients::{CLIENT_CERTIFICATE, Clients},
    quoted,
};

/// With a policy file, the required header is for administrators, and developers get `token`.
pub(super) fn lines(clients: &Clients<'_>, token: Option<&str>) -> String {
    let settings = clients.settings;
    let header = match (&settings.access.policy, settings.access.header()) {
        (Some(_), _) => Some(format!("{}={}", bbb_access::TOKEN_HEADER, token.unwrap_or("TOKEN"))),
        (None, header) => header.map(|header| format!("{}={}", header.name, header.value)),
    };
    let mut connection = Vec::new();
    if let Some(header) = header {
        let header = shlex::try_quote(&header).unwrap_or_default();
        connection.push(format!("--remote_header={header}"));
        connection.push(format!("--bes_header={header}  # Bazel 4: remove all --bes_ lines"));
    }
    if settings.has_client_ca() {
        connection.push(CLIENT_CERTIFICATE.to_owned());
    }
    connection.extend(
        clients.private_ca.iter().map(|ca| format!("--tls_certificate={}", quoted(&ca.path))),
    );
    let lines = BazelLines {
        server: clients.server(),
        web_ui: Some(clients.web_ui()),
        executes: settings.accepts_actions(),
        uploads: token.is_none(),
        sends_events: true,
        is_ci_job: false,
        jobs: (2 * settings.worker_slots).max(50),
        connection,
    };
    let may_lack_ca = settings.tls.is_some() && clients.private_ca.is_none();
    let hint =
        if may_lack_ca { "\n# With a private CA: build --tls_certificate=FILE\n" } else { "" };
    let workspace = bbb_client::read_bazelrc(".bazelrc".as_ref()).unwrap_or_default();
    lines.text(&workspace) + &lines.overrides(&workspace) + hint
}
