//! Authenticates each request of a client, and refuses it before its body is read if there is no
//! instance in which the caller has the required right. The refusal says what to change in the
//! client, and is logged.
//!
//! The instance name is in the body, so each service checks the per-instance permission itself,
//! through the [`Gate`].

use std::time::UNIX_EPOCH;

use axum::response::{IntoResponse as _, Response};
use bbb_access::{
    Caller, Credential, Error, Gate, INVITE_COMMAND, Identity, PolicySource, Rights, TOKEN_HEADER,
};
use bbb_port::{client, health, status::is_grpc};
use bbb_sync::Throttle;
use bbb_telemetry::Client;
use http::{StatusCode, request::Parts};

use crate::{
    build_events,
    methods::Method,
    request_metadata,
    status::{permission_denied, unauthenticated, unavailable},
    wire::refuse,
};

/// The permission that is checked before a request's body is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRights {
    /// One of these rights in some instance. The handler must then ask the gate about the request's
    /// own instance.
    InRequestInstance(Rights),
    /// One of these rights in all instances, because the request is about the whole cluster.
    Everywhere(Rights),
}

/// The method, the path and the required rights of an HTTP route for operators. `GET` includes
/// `HEAD`.
pub type RouteRule = (http::Method, &'static str, RequiredRights);

/// The check in front of all routes for clients.
pub(crate) struct AuthCheck {
    gate: Gate,
    routes: &'static [RouteRule],
    /// Throttles the log lines of [`Refusal::Forbidden`] separately, so that anonymous noise does
    /// not hide them.
    forbidden_log: Throttle,
    other_log: Throttle,
}

/// How a refusal is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refusal {
    Unauthenticated,
    Forbidden,
    Unavailable,
}

impl AuthCheck {
    pub(crate) fn new(gate: Gate, routes: &'static [RouteRule]) -> Self {
        Self { gate, routes, forbidden_log: Throttle::default(), other_log: Throttle::default() }
    }

    /// Returns the refusal of a request, or adds its [`Caller`] to its extensions.
    pub(crate) async fn check(&self, request: &mut Parts) -> Option<Response> {
        let client = client::of(&request.headers, &request.extensions);
        let need = self.need(request);
        let (RequiredRights::InRequestInstance(needed) | RequiredRights::Everywhere(needed)) = need;
        let (caller, refusal, reason) = match self.authenticate(request, &client, need).await {
            Ok(caller) => {
                let policy = self.gate.policy();
                let rights = match need {
                    RequiredRights::InRequestInstance(_) => policy.rights_anywhere(&caller),
                    RequiredRights::Everywhere(_) => policy.rights_everywhere(&caller),
                };
                let ticket_suffices = caller.has_ticket()
                    && Method::at(request.uri.path()).is_some_and(Method::accepts_lease_ticket);
                // The worker gateway checks `WORK` itself, with its own error messages, before
                // it reads a message.
                if rights.allows_any(needed) || ticket_suffices || needed == Rights::WORK {
                    request.extensions.insert(caller);
                    return None;
                }
                let (refusal, reason) = self.explain(&caller, &client, rights, need, request);
                (caller, refusal, reason)
            }
            Err(_) if needed == Rights::NONE => return None,
            Err(Error::Invalid(why)) => {
                (Caller::ANONYMOUS.with_address(client.address), Refusal::Unauthenticated, why)
            }
            Err(Error::Unavailable(why)) => {
                (Caller::ANONYMOUS.with_address(client.address), Refusal::Unavailable, why)
            }
        };
        let path = request.uri.path();
        let log = if refusal == Refusal::Forbidden { &self.forbidden_log } else { &self.other_log };
        if let Some(left_out) = log.admit() {
            tracing::info!(%client, path, reason, left_out, "Refused a call");
        }
        self.gate.audit().record_refusal(&caller, needed, "", &format!("{path}: {reason}"));
        Some(match (is_grpc(&request.headers), refusal) {
            (true, Refusal::Unauthenticated) => refuse(unauthenticated(reason)),
            (true, Refusal::Forbidden) => refuse(permission_denied(reason)),
            (true, Refusal::Unavailable) => refuse(unavailable(reason)),
            (false, Refusal::Unauthenticated) => {
                (StatusCode::UNAUTHORIZED, reason + "\n").into_response()
            }
            (false, Refusal::Forbidden) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
            (false, Refusal::Unavailable) => {
                (StatusCode::SERVICE_UNAVAILABLE, reason + "\n").into_response()
            }
        })
    }

    /// A browser's session counts only at the routes that show what the web UI shows.
    async fn authenticate(
        &self,
        request: &Parts,
        client: &Client,
        need: RequiredRights,
    ) -> Result<Caller, Error> {
        let (authenticator, headers) = (self.gate.authenticator(), &request.headers);
        if need == RequiredRights::Everywhere(Rights::PAGES)
            && ["/cluster", "/status", "/status.json"].contains(&request.uri.path())
            && headers.contains_key(http::header::COOKIE)
            && let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
            && let Ok(caller) = authenticator.authenticate_web_ui(headers, client, now).await
            && matches!(caller.credential(), Credential::Session(_) | Credential::TokenSession(_))
        {
            return Ok(caller);
        }
        authenticator.authenticate(headers, client).await
    }

    /// The rights that a request needs. An unlisted method or route is for administrators, so that
    /// a new one is safe by default. The exception is the health page.
    fn need(&self, request: &Parts) -> RequiredRights {
        let path = request.uri.path();
        if let Some(method) = Method::at(path) {
            return RequiredRights::InRequestInstance(method.needs);
        }
        let method =
            if request.method == http::Method::HEAD { &http::Method::GET } else { &request.method };
        match self.routes.iter().find(|(verb, route, _)| verb == method && *route == path) {
            Some((.., need)) => *need,
            None if path == health::PATH => RequiredRights::Everywhere(Rights::NONE),
            None => RequiredRights::Everywhere(Rights::ADMIN),
        }
    }

    /// The refusal of a `caller` who has only `rights`. Its advice fits the node's settings.
    fn explain(
        &self,
        caller: &Caller,
        client: &Client,
        rights: Rights,
        need: RequiredRights,
        request: &Parts,
    ) -> (Refusal, String) {
        let is_default = self.gate.authenticator().source() == PolicySource::Default;
        match caller.identity().filter(|identity| !identity.name().is_empty()) {
            Some(identity) => {
                let (refusal, mut reason) =
                    missing_right(identity, caller.credential(), need, request);
                if is_default && client.is_own_machine {
                    reason += "; on this machine, a call without a token may do everything: \
                               run `buildbuildbuild logout`, or unset BBB_TOKEN";
                }
                (refusal, reason)
            }
            None if is_default && rights == Rights::NONE => {
                let reason = format!(
                    "this node serves only its own machine without a token; run `{INVITE_COMMAND}` \
                     there, and give what it prints to `buildbuildbuild login - --bazelrc` here"
                );
                (Refusal::Unauthenticated, reason)
            }
            None => self.missing_header(rights, request),
        }
    }

    /// The refusal of a client that either lacks the `--required_header` or may only read.
    fn missing_header(&self, rights: Rights, request: &Parts) -> (Refusal, String) {
        let Some(name) = self.gate.authenticator().header_name().filter(|_| rights == Rights::NONE)
        else {
            let reason =
                format!("this client may only read the cache; {}", read_only_advice(request));
            return (Refusal::Forbidden, reason);
        };
        let advice = header_advice(name, "VALUE", request);
        (
            Refusal::Unauthenticated,
            format!("the required header {name} is missing or wrong; {advice}"),
        )
    }
}

/// The refusal of a caller with a name.
fn missing_right(
    identity: &Identity,
    credential: Credential,
    need: RequiredRights,
    request: &Parts,
) -> (Refusal, String) {
    let lack = match need {
        RequiredRights::InRequestInstance(needed) => {
            format!("the permission {}", needed.joined(" or "))
        }
        RequiredRights::Everywhere(needed) => {
            format!("the permission {} in all instances", needed.joined(" or "))
        }
    };
    if credential == Credential::None {
        let advice = header_advice(TOKEN_HEADER, "TOKEN", request);
        return (
            Refusal::Unauthenticated,
            format!(
                "this call needs a credential with {lack}; log in to this address with \
                 `buildbuildbuild login`, or {advice}"
            ),
        );
    }
    let advice = match need {
        RequiredRights::InRequestInstance(Rights::UPLOAD) => {
            "; with Bazel: --noremote_upload_local_results".to_owned()
        }
        RequiredRights::InRequestInstance(Rights::STORE_BLOBS) => {
            format!("; {}", read_only_advice(request))
        }
        _ => String::new(),
    };
    let name = identity.name();
    (
        Refusal::Forbidden,
        format!("{name} lacks {lack}; `buildbuildbuild whoami` shows its rules{advice}"),
    )
}

fn header_advice(name: &str, value: &str, request: &Parts) -> String {
    if !is_grpc(&request.headers) {
        format!("with curl: -H '{name}: {value}'; with buildbuildbuild: --header={name}={value}")
    } else if request.uri.path().contains(build_events::NAME) {
        format!(
            "with Bazel: --bes_header={name}={value}; Bazel 4 lacks that, so drop its --bes_backend"
        )
    } else {
        format!("with Bazel: --remote_header={name}={value}")
    }
}

fn read_only_advice(request: &Parts) -> &'static str {
    if request_metadata::is_for_build_events(&request_metadata::of(&request.headers)) {
        "with Bazel: --experimental_build_event_upload_strategy=local keeps the files of build events on the client"
    } else {
        "with Bazel: --remote_cache instead of --remote_executor, --noremote_upload_local_results, \
         and with --bes_backend also --experimental_build_event_upload_strategy=local"
    }
}
