//! The part of WebDAV (RFC 4918) that sccache's client, OpenDAL, sends. Every folder exists, and
//! lists nothing.

use axum::response::{IntoResponse as _, Response};
use bbb_access::Rights;
use http::{StatusCode, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::{
    context::RequestContext,
    error::{Error, Result},
    outage::as_miss,
    setup::Setup,
    tool::Tool,
    usage::UsageCounts,
};

pub(super) static TOOL: Tool = Tool {
    name: "sccache",
    title: "sccache",
    setup,
    serve: |context| Box::pin(serve(context)),
    unavailable: as_miss,
};

/// sccache reads and writes this key at its start. If the read fails or is slow, the build fails,
/// and if the write fails, sccache only reads from then on. So the node answers for this key
/// without asking the stores.
const STARTUP_CHECK_KEY: &str = ".sccache_check";

const MARKUP: &AsciiSet = &CONTROLS.add(b'<').add(b'>').add(b'&');

async fn serve(context: &mut RequestContext<'_>) -> Result<Response> {
    let key = context.key;
    let is_folder = key.is_empty() || key.ends_with('/');
    let is_startup_check = key.rsplit('/').next() == Some(STARTUP_CHECK_KEY);
    match context.head.method.as_str() {
        "GET" | "HEAD" if is_startup_check => Err(Error::Missing),
        "PUT" if is_startup_check => {
            let allowed = context.require(Rights::UPLOAD);
            context.counts = UsageCounts::default();
            allowed.map(|()| StatusCode::CREATED.into_response())
        }
        "GET" | "HEAD" => context.get(key).await.map(|(response, _)| response),
        "PUT" => context.put(key).await.map(|_| StatusCode::CREATED.into_response()),
        "DELETE" => context.delete(key).await,
        "MKCOL" => Ok(StatusCode::CREATED.into_response()),
        "PROPFIND" if is_folder => {
            Ok(properties(context, "<resourcetype><collection/></resourcetype>"))
        }
        "PROPFIND" => {
            let size = context.find(key).await?.ok_or(Error::Missing)?.digest.size_bytes();
            Ok(properties(
                context,
                &format!("<resourcetype/><getcontentlength>{size}</getcontentlength>"),
            ))
        }
        _ => Err(Error::Method("GET, HEAD, PUT, DELETE, MKCOL, PROPFIND")),
    }
}

fn properties(context: &RequestContext<'_>, properties: &str) -> Response {
    let path = utf8_percent_encode(context.head.uri.path(), MARKUP);
    // OpenDAL requires a time.
    let body = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?><multistatus xmlns=\"DAV:\"><response><href>{path}</href>\
         <propstat><prop>{properties}<getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</getlastmodified></prop>\
         <status>HTTP/1.1 200 OK</status></propstat></response></multistatus>"
    );
    (StatusCode::MULTI_STATUS, [(header::CONTENT_TYPE, "application/xml")], body).into_response()
}

fn setup(setup: &Setup) -> String {
    let token = setup.if_token("export SCCACHE_WEBDAV_TOKEN=\"${BBB_TOKEN:-}\"\n");
    let url = setup.url(TOOL.name);
    let check = setup.unset_if_unusable(TOOL.name, "SCCACHE_WEBDAV_ENDPOINT");
    format!(
        "export SCCACHE_WEBDAV_ENDPOINT={url}\n{token}export RUSTC_WRAPPER=sccache CARGO_INCREMENTAL=0\n{check}"
    )
}
