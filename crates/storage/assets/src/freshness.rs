//! Computes from a response's cache headers how long a download may be served without asking its
//! origin again. `download.rs` puts the result into the asset's record.

use std::time::{Duration, SystemTime};

use http::{HeaderMap, HeaderValue, header};

/// When a response received at `now` becomes stale, if the origin specifies it. Follows the rules
/// for a shared cache (RFC 9111, section 4.2).
pub(crate) fn fresh_until(headers: &HeaderMap, now: SystemTime) -> Option<SystemTime> {
    // Repeated headers form one list.
    let lines = headers.get_all(header::CACHE_CONTROL).iter().filter_map(|line| line.to_str().ok());
    let directives = lines.flat_map(|line| line.split(','));
    let directives: Vec<String> =
        directives.map(|directive| directive.trim().to_ascii_lowercase()).collect();
    if directives.iter().any(|part| matches!(&**part, "no-cache" | "no-store" | "private")) {
        return Some(now);
    }
    let seconds = |name: &str| {
        let value = directives.iter().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        value.and_then(|value| value.trim_matches('"').parse::<u32>().ok())
    };
    let text = |name| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or(""));
    let max_age = seconds("s-maxage").or_else(|| seconds("max-age"));
    let lifetime = match max_age {
        Some(max_age) => Duration::from_secs(max_age.into()),
        None => {
            // Measure against the origin's clock. An invalid `Expires` means already stale.
            let expires = httpdate::parse_http_date(text(header::EXPIRES)?);
            let date = text(header::DATE).and_then(|date| httpdate::parse_http_date(date).ok());
            let lived = expires.map(|expires| expires.duration_since(date.unwrap_or(now)));
            lived.map(Result::unwrap_or_default).unwrap_or_default()
        }
    };
    // Subtract the time spent in upstream caches.
    let age = text(header::AGE).and_then(|age| age.trim().parse::<u32>().ok()).unwrap_or(0);
    Some(now + lifetime.saturating_sub(Duration::from_secs(age.into())))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use http::HeaderName;

    use super::*;

    #[test]
    fn freshness_follows_cache_headers() {
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
        let at = |seconds: u64| Some(now + Duration::from_secs(seconds));
        // One minute after `now`.
        let date = "Mon, 12 Jan 1970 13:47:40 GMT";
        for (headers, expected) in [
            (&[][..], None),
            (&[("cache-control", "public")], None),
            (&[("cache-control", "max-age=60")], at(60)),
            (
                &[("cache-control", "public, MAX-AGE=\"60\", s-maxage=70"), ("expires", date)],
                at(70),
            ),
            (&[("cache-control", "no-cache, max-age=60")], at(0)),
            (&[("cache-control", "no-store")], at(0)),
            (&[("cache-control", "public"), ("cache-control", "max-age=60")], at(60)),
            (&[("cache-control", "max-age=60"), ("cache-control", "x, no-cache")], at(0)),
            (&[("cache-control", "max-age=60"), ("age", "50")], at(10)),
            (&[("cache-control", "max-age=60"), ("age", "70")], at(0)),
            (&[("cache-control", "max-age=60"), ("age", "x")], at(60)),
            (&[("expires", date)], at(60)),
            (&[("expires", date), ("age", "20")], at(40)),
            (&[("expires", date), ("date", "Mon, 12 Jan 1970 13:47:10 GMT")], at(30)),
            (&[("expires", date), ("date", "Mon, 12 Jan 1970 14:00:00 GMT")], at(0)),
            (&[("expires", "0")], at(0)),
            (&[("cache-control", "max-age=x")], None),
        ] {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                map.append(HeaderName::from_static(name), HeaderValue::from_static(value));
            }
            assert_eq!(fresh_until(&map, now), expected, "{headers:?}");
        }
    }
}
