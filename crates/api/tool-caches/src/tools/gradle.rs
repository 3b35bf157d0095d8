//! Gradle's HTTP build cache: GET and PUT of a key. An entry may be replaced.
//!
//! After any error, Gradle warns and continues without the cache. With `Expect: 100-continue` it
//! gets a 413 before it sends the body. Its timeouts cannot be set for the cache alone, so the
//! setup snippet first checks that the node answers.

use axum::response::Response;
use http::Method;

use crate::{
    context::RequestContext,
    error::{Error, Result},
    outage::as_fault,
    setup::Setup,
    tool::Tool,
};

pub(super) static TOOL: Tool = Tool {
    name: "gradle",
    title: "Gradle",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_fault,
};

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    match context.head.method {
        Method::GET | Method::HEAD => context.get(context.key).await.map(|(response, _)| response),
        Method::PUT => context.put(context.key).await,
        Method::DELETE => context.remove(context.key).await,
        _ => Err(Error::Method("GET, HEAD, PUT, DELETE")),
    }
}

fn setup(setup: &Setup) -> String {
    let url = setup.url(TOOL.name);
    let plain =
        if url.starts_with("http:") { "        allowInsecureProtocol = true\n" } else { "" };
    let token = setup.if_token(
        "        credentials { username = 'token'; password = System.getenv('BBB_TOKEN') }\n",
    );
    // The CI job of a fork has an empty token, and must not push: a refused upload would turn its
    // cache off.
    let push = if token.is_empty() { "true" } else { "System.getenv('BBB_TOKEN') != ''" };
    format!(
        "// In settings.gradle, with org.gradle.caching=true in gradle.properties.
abstract class CacheAnswers implements ValueSource<Boolean, org.gradle.api.provider.ValueSourceParameters.None> {{
    Boolean obtain() {{
        try {{
            new URI('{url}/').toURL().getText(connectTimeout: 5000, readTimeout: 8000)
        }} catch (SocketTimeoutException ignored) {{
            System.err.println('warning: building without the remote cache')
            return false
        }} catch (IOException ignored) {{
            // Gradle warns of other faults by itself, without a wait.
        }}
        true
    }}
}}
buildCache {{
    remote(HttpBuildCache) {{
        url = '{url}/'
        enabled = providers.of(CacheAnswers) {{}}.get()
        // Set this to false for readers: after a refused upload, Gradle stops using the cache.
        push = {push}
        useExpectContinue = true
{plain}{token}    }}
}}
"
    )
}
