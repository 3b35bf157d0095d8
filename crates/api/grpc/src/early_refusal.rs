//! Authenticates each request of a client, and refuses it before its body is read if the caller's role is too low in
//! every instance. The refusal says what to change in the client, and is logged.
//!
//! The services decide the rest once they know the instance, by asking the [`Gate`].

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bbb_access::{Gate, Role};
use bbb_port::{client, health, status::is_grpc};
use bbb_sync::Throttle;
use http::{Request, StatusCode};

use crate::{
    build_events,
    methods::Method,
    request_metadata,
    status::{permission_denied, unauthenticated},
    wire::refuse,
};

/// The check in front of all routes for clients.
pub(crate) struct EarlyRefusal {
    gate: Gate,
    /// One for each role that can be refused, so that anonymous noise does not hide the attempts of readers.
    audit: [Throttle; 2],
}

impl EarlyRefusal {
    pub(crate) fn new(gate: Gate) -> Self {
        Self { gate, audit: Default::default() }
    }

    /// Returns the refusal of a request, or adds its [`Caller`](bbb_access::Caller) to its extensions.
    pub(crate) fn check(&self, request: &mut Request<Body>) -> Option<Response> {
        let client = client::of(request.headers(), request.extensions());
        let certificate_name = client.certificate_name.clone();
        let caller = self.gate.authenticator().client(request.headers(), certificate_name);
        let role = self.gate.policy().highest_role(&caller);
        if role >= needed_role(request) {
            request.extensions_mut().insert(caller);
            return None;
        }
        let path = request.uri().path();
        let reason = self.reason(role, request);
        if let Some(left_out) = self.audit[role as usize].admit() {
            tracing::info!(%client, path, reason, left_out, "Refused a call");
        }
        Some(match (is_grpc(request.headers()), role) {
            (true, Role::Anyone) => refuse(unauthenticated(reason)),
            (true, _) => refuse(permission_denied(reason)),
            (false, Role::Anyone) => (StatusCode::UNAUTHORIZED, reason + "\n").into_response(),
            (false, _) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
        })
    }

    fn reason(&self, role: Role, request: &Request<Body>) -> String {
        let Some(name) = self.gate.authenticator().header_name().filter(|_| role == Role::Anyone)
        else {
            return format!("this client may only read the cache; {}", advice_to_reader(request));
        };
        let advice = if !is_grpc(request.headers()) {
            format!("with curl: -H '{name}: VALUE'; with buildbuildbuild: --header={name}=VALUE")
        } else if request.uri().path().contains(build_events::NAME) {
            format!(
                "with Bazel: --bes_header={name}=VALUE; Bazel 4 lacks that, so drop its --bes_backend"
            )
        } else {
            format!("with Bazel: --remote_header={name}=VALUE")
        };
        format!("the required header {name} is missing or wrong; {advice}")
    }
}

fn advice_to_reader(request: &Request<Body>) -> &'static str {
    // Bazel uploads the files that build events name even with --noremote_upload_local_results.
    if request_metadata::of(request.headers()).action_id == "bes-upload" {
        "with Bazel: --experimental_build_event_upload_strategy=local keeps the files of build events on the client"
    } else {
        "with Bazel: --remote_cache instead of --remote_executor, --noremote_upload_local_results, \
         and with --bes_backend also --experimental_build_event_upload_strategy=local"
    }
}

/// A method that is not listed needs the highest role, so that a new one is safe by default.
fn needed_role(request: &Request<Body>) -> Role {
    match Method::at(request.uri().path()) {
        Some(method) => method.needs,
        None if request.uri().path() == health::PATH => Role::Anyone,
        None if request.method().is_safe() => Role::Reader,
        None => Role::Writer,
    }
}
