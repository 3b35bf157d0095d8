//! The permissions that each HTTP route for operators needs. `docs/reference/policy.md` lists them
//! for operators.

use axum::http::{Extensions, Method};
use bbb_access::{Caller, Rights};
use bbb_grpc::{
    RequiredRights::{Everywhere, InRequestInstance},
    RouteRule,
};

/// `Everywhere` requires the right in all REAPI instances. A route that is missing here is for
/// administrators only, and fails a test.
pub(crate) static RULES: &[RouteRule] = &[
    (Method::GET, "/access/whoami", Everywhere(Rights::NONE)),
    (Method::GET, "/access/client", Everywhere(Rights::NONE)),
    (Method::GET, "/access/login", Everywhere(Rights::NONE)),
    (Method::DELETE, "/access/login", Everywhere(Rights::NONE)),
    (Method::GET, "/cluster/addresses", InRequestInstance(Rights::INTERNET)),
    (Method::GET, "/metrics", Everywhere(Rights::METRICS)),
    (Method::GET, "/api/v1/scale", Everywhere(Rights::METRICS)),
    // These show users, targets and hosts, so they need the same right as the web UI.
    (Method::GET, "/cluster", Everywhere(Rights::PAGES)),
    (Method::GET, "/status", Everywhere(Rights::PAGES)),
    (Method::GET, "/status.json", Everywhere(Rights::PAGES)),
    (Method::GET, "/distrust", Everywhere(Rights::PAGES)),
    (Method::PUT, "/images/pin", InRequestInstance(Rights::EXECUTE)),
    (Method::PUT, "/images/pull", InRequestInstance(Rights::EXECUTE)),
    (Method::PUT, "/distrust", Everywhere(Rights::ADMIN)),
    (Method::DELETE, "/distrust", Everywhere(Rights::ADMIN)),
    (Method::GET, "/distrust/writer", Everywhere(Rights::ADMIN)),
    (Method::PUT, "/distrust/writer", Everywhere(Rights::ADMIN)),
    (Method::DELETE, "/distrust/writer", Everywhere(Rights::ADMIN)),
    (Method::PUT, "/forget", Everywhere(Rights::ADMIN)),
    (Method::PUT, "/webhook/test", Everywhere(Rights::ADMIN)),
    (Method::GET, "/access/tokens", Everywhere(Rights::ADMIN)),
    (Method::PUT, "/access/tokens", Everywhere(Rights::ADMIN)),
    (Method::DELETE, "/access/tokens", Everywhere(Rights::ADMIN)),
    (Method::PUT, "/access/rotation", Everywhere(Rights::ADMIN)),
    (Method::DELETE, "/access/rotation", Everywhere(Rights::ADMIN)),
];

/// The caller that the router has attached to a request.
pub(crate) fn caller(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or(Caller::ANONYMOUS)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// The paths of all routes that the sources below `folder` add.
    fn routes_in(folder: &Path) -> Vec<String> {
        let of_entry = |entry: std::io::Result<fs::DirEntry>| {
            let path = entry.unwrap().path();
            if path.is_dir() {
                return routes_in(&path);
            }
            let text = fs::read_to_string(path).unwrap();
            let calls = text.split(concat!(".route", "(")).skip(1);
            calls.map(|call| call.split('"').nth(1).unwrap().to_owned()).collect()
        };
        fs::read_dir(folder).unwrap().flat_map(of_entry).collect()
    }

    #[test]
    fn every_route_has_a_rule() {
        let folders = ["src", "../operations/health/src"];
        let folders = folders.map(|folder| Path::new(env!("CARGO_MANIFEST_DIR")).join(folder));
        let mut routes: BTreeSet<_> = folders.iter().flat_map(|folder| routes_in(folder)).collect();
        assert!(routes.remove("/images/{verb}"));
        routes.extend(["/images/pin", "/images/pull"].map(str::to_owned));
        assert_eq!(routes, RULES.iter().map(|(_, path, _)| (*path).to_owned()).collect());
    }
}
