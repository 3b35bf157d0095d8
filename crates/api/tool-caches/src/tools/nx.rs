//! Nx's API for self-hosted caches: GET and PUT of `v1/cache/HASH`. An entry is not replaced.
//!
//! After an upload, Nx accepts only 200, 403 and 409; any other status fails its run.

use axum::response::Response;
use bbb_access::Rights;
use http::Method;

use crate::{
    call::Call,
    error::{Error, Result},
    setup::Setup,
    tools::Tool,
};

pub(super) static TOOL: Tool =
    Tool { name: "nx", title: "Nx", setup, serve: |call| Box::pin(serve(call)) };

async fn serve(call: &mut Call<'_>) -> Result<Response> {
    let hash = call.key.strip_prefix("v1/cache/").ok_or(Error::NoRoute)?;
    match call.head.method {
        Method::GET | Method::HEAD => Ok(call.get(hash).await?.0),
        Method::PUT => {
            call.require(Rights::UPLOAD)?;
            if call.find(hash).await?.is_some() {
                return Err(Error::Exists);
            }
            let entry = call.receive_entry(hash).await?;
            // Another upload may have ended meanwhile.
            if call.find(hash).await?.is_some() {
                return Err(Error::Exists);
            }
            call.store(hash, entry).await
        }
        _ => Err(Error::Method("GET, HEAD, PUT")),
    }
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("export NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN=\"$BBB_TOKEN\"\n");
    format!("export NX_SELF_HOSTED_REMOTE_CACHE_SERVER={}\n{token}", setup.url(TOOL.name))
}
