//! `--otlp_endpoint` and `--otlp_header`: the OpenTelemetry collector that receives a trace of each
//! action.

use bbb_telemetry::TraceSettings;
use reqwest::{
    Url,
    header::{HeaderMap, HeaderName, HeaderValue},
};

use super::{error::FlagError, raw::Flags, values::parse_header};

const PATH: &str = "/v1/traces";

pub(super) fn resolve(flags: &Flags) -> Result<Option<TraceSettings>, FlagError> {
    let Some(endpoint) = &flags.otlp_endpoint else {
        if flags.otlp_header.is_empty() {
            return Ok(None);
        }
        let what = "--otlp_header needs --otlp_endpoint: give both or neither";
        return Err(FlagError::Contradiction(what.to_owned()));
    };
    let headers = flags.otlp_header.iter().map(|text| header(text));
    Ok(Some(TraceSettings {
        url: url(endpoint)?,
        headers: headers.collect::<Result<HeaderMap, _>>()?,
    }))
}

/// Appends the path of traces, as OpenTelemetry's SDKs do with a base URL.
fn url(text: &str) -> Result<Url, FlagError> {
    let url = Url::parse(text.trim()).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let advice = "use the URL of a collector's OTLP/HTTP port, like http://collector:4318";
    let mut url = url.ok_or_else(|| FlagError::value("otlp_endpoint", text, advice))?;
    let base = url.path().trim_end_matches('/').trim_end_matches(PATH).to_owned();
    url.set_path(&(base + PATH));
    Ok(url)
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), FlagError> {
    let header = parse_header("otlp_header", text)?;
    let parsed = header.name.parse().ok().zip(HeaderValue::from_str(&header.value).ok());
    let (name, mut value) =
        parsed.ok_or_else(|| FlagError::value("otlp_header", "...", "use name=value"))?;
    value.set_sensitive(true);
    Ok((name, value))
}
