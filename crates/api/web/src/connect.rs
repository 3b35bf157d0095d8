//! Composes the `.bazelrc` lines and shell commands that connect a tool to this cluster, for
//! visitors to copy from the pages.

use bbb_digest::Digest;

use crate::request::PageRequest;

const CERTIFICATE_FLAGS: &str = "--tls_client_certificate=FILE --tls_client_key=FILE";

/// The lines for a `.bazelrc`.
pub(crate) fn bazelrc(request: &PageRequest) -> String {
    let site = &request.site;
    let grpc_url = grpc_url(request);
    let executes =
        site.cluster.nodes().iter().any(|node| node.slots > 0) || site.gate.expects_workers();
    // Both are set, or Bazel would combine one with another service that the workspace names.
    let mut flags = vec![
        format!("--remote_executor={}", if executes { &grpc_url } else { "" }),
        format!("--remote_cache={grpc_url}"),
        format!("--bes_backend={grpc_url}"),
        format!("--bes_results_url={}/i/", site.access.base_url(&request.host)),
    ];
    if let Some(name) = header_name(request) {
        flags.push(format!("--remote_header={name}=VALUE"));
        flags.push(format!("--bes_header={name}=VALUE  # Bazel 4: omit all --bes_ lines"));
    }
    if site.access.client_certificates {
        flags.push(CERTIFICATE_FLAGS.to_owned());
    }
    format!("build {}", flags.join("\nbuild "))
}

/// The shell command of an external worker, if the policy admits them.
pub(crate) fn worker_command(request: &PageRequest) -> Option<String> {
    let certificate = if request.site.access.client_certificates {
        format!(" {CERTIFICATE_FLAGS}")
    } else {
        String::new()
    };
    let grpc_url = shlex::try_quote(&grpc_url(request)).ok()?.into_owned();
    admits_workers(request)
        .then(|| format!("BBB_TOKEN=TOKEN buildbuildbuild worker --server={grpc_url}{certificate}"))
}

/// The header that the visitor's tools must send.
fn header_name(request: &PageRequest) -> Option<&str> {
    request.site.endpoint.header_name.as_deref().filter(|_| request.visitor.needs_credential)
}

fn admits_workers(request: &PageRequest) -> bool {
    request.site.gate.authenticator().identities().is_some_and(|it| it.admits_workers())
}

/// The shell command that runs `buildbuildbuild TOOL` on an action.
pub(crate) fn tool_command(
    request: &PageRequest,
    tool: &str,
    instance: &str,
    action: &Digest,
) -> String {
    let quote = |text: &str| shlex::try_quote(text).unwrap_or_default().into_owned();
    let mut line = format!("buildbuildbuild {tool} --server={} ", quote(&grpc_url(request)));
    if !instance.is_empty() {
        line += &format!("--instance={} ", quote(instance));
    }
    if let Some(name) = header_name(request) {
        line += &format!("--header={}=VALUE ", quote(name));
    }
    if request.site.access.client_certificates {
        line += &format!("{CERTIFICATE_FLAGS} ");
    }
    if !action.function().is_inferred() {
        line += &format!("{}/", action.function());
    }
    line + &format!("{}/{}", action.hex(), action.size_bytes())
}

/// The address of the gRPC services. The address that the visitor used is preferred, because it is
/// known to work through port mappings and matches the certificate. But an address without a port
/// suggests a proxy, which may not forward gRPC, so the node's own address is used then.
pub(crate) fn grpc_url(request: &PageRequest) -> String {
    let site = &request.site;
    let scheme = if site.access.tls { "grpcs" } else { "grpc" };
    if site.endpoint.shares_port && request.host.port().is_some() {
        format!("{scheme}://{}", request.host)
    } else {
        format!("{scheme}://{}", site.endpoint.address)
    }
}
