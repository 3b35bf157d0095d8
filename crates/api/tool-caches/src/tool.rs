//! The descriptor through which each file in `tools` plugs its cache protocol into the server:
//! name, request handler, setup snippet and outage response.

use axum::response::Response;
use futures::future::BoxFuture;
use http::Method;

use crate::{context::RequestContext, error::Result, setup::Setup};

/// A build tool and its protocol.
#[derive(Debug)]
pub struct Tool {
    /// The first segment of its URLs, and the argument of `setup`. It is part of stored keys, so it
    /// must not change.
    pub name: &'static str,
    /// The tool's display name.
    pub title: &'static str,
    /// Generates the snippet that configures the tool for a cluster.
    pub setup: fn(&Setup) -> String,
    pub(crate) serve: for<'a> fn(&'a mut RequestContext<'_>) -> BoxFuture<'a, Result<Response>>,
    /// Builds the response when the cluster is unavailable, from the request's method and the
    /// reason.
    pub(crate) unavailable: fn(&Method, String) -> Response,
}
