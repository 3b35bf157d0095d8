//! Nx's API for self-hosted caches: GET and PUT of `v1/cache/HASH`. An entry is not replaced.
//!
//! Nx accepts only 200 and 404 for a download, and 200, 403 and 409 for an upload; any other status
//! fails its run.

use axum::response::Response;
use bbb_access::Rights;
use http::Method;

use crate::{
    context::RequestContext,
    error::{Error, Result},
    outage::as_miss,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: "nx",
    title: "Nx",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_miss,
};

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    let hash = context.key.strip_prefix("v1/cache/").ok_or(Error::NoRoute)?;
    match context.head.method {
        Method::GET | Method::HEAD => context.get(hash).await.map(|(response, _)| response),
        Method::PUT => match put(context, hash).await {
            Err(error @ (Error::TooLarge(_) | Error::Full(_))) => {
                context.counts.refused += 1;
                Err(Error::Forbidden(error.to_string()))
            }
            answer => answer,
        },
        Method::DELETE => context.remove(hash).await,
        _ => Err(Error::Method("GET, HEAD, PUT, DELETE")),
    }
}

async fn put(context: &mut RequestContext<'_>, hash: &str) -> Result<Response> {
    context.require(Rights::UPLOAD)?;
    if context.find(hash).await?.is_some() {
        return Err(Error::Exists);
    }
    let entry = context.receive_entry(hash).await?;
    // Another upload may have ended meanwhile.
    if context.find(hash).await?.is_some() {
        return Err(Error::Exists);
    }
    context.store(hash, entry).await
}

fn setup(setup: &Setup) -> String {
    const SERVER: &str = "NX_SELF_HOSTED_REMOTE_CACHE_SERVER";
    let token =
        setup.if_token("export NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN=\"${BBB_TOKEN:-}\"\n");
    let check = setup.unset_if_unusable(TOOL.name, SERVER);
    format!("export {SERVER}={}\n{token}{check}", setup.url(TOOL.name))
}
