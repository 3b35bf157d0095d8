//! Gradle's HTTP build cache: GET and PUT of a key. An entry may be replaced.
//!
//! After a 413 Gradle builds on without the cache. With `Expect: 100-continue` it gets that answer before it sends the body.

use axum::response::Response;
use http::Method;

use crate::{
    call::Call,
    error::{Error, Result},
    setup::Setup,
    tools::Tool,
};

pub(super) static TOOL: Tool =
    Tool { name: "gradle", title: "Gradle", setup, serve: |call| Box::pin(serve(call)) };

async fn serve(call: &mut Call<'_>) -> Result<Response> {
    match call.head.method {
        Method::GET | Method::HEAD => Ok(call.get(call.key).await?.0),
        Method::PUT => call.put(call.key).await,
        _ => Err(Error::Method("GET, HEAD, PUT")),
    }
}

fn setup(setup: &Setup) -> String {
    let url = setup.url(TOOL.name);
    let plain =
        if url.starts_with("http:") { "        allowInsecureProtocol = true\n" } else { "" };
    let token = setup.if_token(
        "        credentials { username = 'token'; password = System.getenv('BBB_TOKEN') }\n",
    );
    format!(
        "// In settings.gradle, with org.gradle.caching=true in gradle.properties.
buildCache {{
    remote(HttpBuildCache) {{
        url = '{url}/'
        // Set this to false for readers: after a refused upload, Gradle builds on without the cache.
        push = true
        useExpectContinue = true
{plain}{token}    }}
}}
"
    )
}
