//! The table of routes: for each URL pattern its handler, and who may open it. Each group of pages
//! adds its own routes, and `router` looks requests up here.

use std::cmp::Reverse;

use bbb_html::Asset;
use futures::future::BoxFuture;
use http::Method;
use percent_encoding::percent_decode_str;

use crate::request::{PageRequest, PageResult};

/// Who may use a route when the pages need a sign-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Callers who administer all instances.
    Administrators,
    /// Callers who may see the pages of all instances.
    AllInstances,
    /// Also callers who may see only some instances. The handler must show nothing of any other.
    SomeInstances,
    /// Like `SomeInstances` if the build `{id}` is in the caller's instances. Also callers with a
    /// share link for that build.
    ShareLinks,
    /// Also callers who have not signed in.
    Anyone,
}

/// An `async fn(PageRequest) -> PageResult`.
pub(crate) trait Handler: Send + Sync + 'static {
    fn handle(&self, request: PageRequest) -> BoxFuture<'static, PageResult>;
}

impl<H, F> Handler for H
where
    H: Fn(PageRequest) -> F + Send + Sync + 'static,
    F: Future<Output = PageResult> + Send + 'static,
{
    fn handle(&self, request: PageRequest) -> BoxFuture<'static, PageResult> {
        Box::pin(self(request))
    }
}

pub(crate) struct Route {
    pub(crate) method: Method,
    /// A path in which `{name}` stands for one segment, or for its start before an ending such as
    /// `.md`.
    pub(crate) pattern: &'static str,
    pub(crate) audience: Audience,
    /// Whether an operator needs it while the bucket is down and other pages hang. Such routes have
    /// a concurrency limit of their own.
    pub(crate) is_essential: bool,
    pub(crate) handler: Box<dyn Handler>,
}

/// All routes and assets. Of two routes that match, the one with fewer placeholders wins, then the
/// longer.
#[derive(Default)]
pub(crate) struct Routes {
    routes: Vec<Route>,
    pub(crate) assets: Vec<Asset>,
}

type Params = Vec<(&'static str, String)>;

impl Routes {
    /// Adds a page for callers who may see all instances.
    pub(crate) fn get(&mut self, pattern: &'static str, handler: impl Handler) {
        self.add(Method::GET, pattern, Audience::AllInstances, handler);
    }

    /// Adds a page that a share link opens. It must show nothing but the build `{id}`.
    pub(crate) fn get_shareable(&mut self, pattern: &'static str, handler: impl Handler) {
        self.add(Method::GET, pattern, Audience::ShareLinks, handler);
    }

    /// Adds a page that is also open to callers who may see only some instances. Its handler must
    /// read rows only through [`PageRequest::index`], and blobs only in instances that it asks the
    /// gate about.
    pub(crate) fn get_filtered_by_instance(
        &mut self,
        pattern: &'static str,
        handler: impl Handler,
    ) {
        self.add(Method::GET, pattern, Audience::SomeInstances, handler);
    }

    #[cfg(test)]
    pub(crate) fn all(&self) -> &[Route] {
        &self.routes
    }

    /// Marks the routes that `add` adds as essential.
    pub(crate) fn essential(&mut self, add: fn(&mut Self)) {
        let first = self.routes.len();
        add(self);
        self.routes[first..].iter_mut().for_each(|route| route.is_essential = true);
    }

    pub(crate) fn asset(&mut self, asset: Asset) {
        self.assets.push(asset);
    }

    pub(crate) fn add(
        &mut self,
        method: Method,
        pattern: &'static str,
        audience: Audience,
        handler: impl Handler,
    ) {
        self.routes.push(Route {
            method,
            pattern,
            audience,
            is_essential: false,
            handler: Box::new(handler),
        });
    }

    /// The pages that a visitor can open without knowing an id.
    pub(crate) fn entry_paths(&self) -> Vec<&'static str> {
        let pages = self.routes.iter().filter(|route| {
            route.method == Method::GET && route.audience != Audience::Administrators
        });
        let paths = pages.map(|route| route.pattern).filter(|path| path.rfind('/') == Some(0));
        paths
            .filter(|path| !["/index", "/login", "/t", "/invocation", "/why"].contains(path))
            .collect()
    }

    pub(crate) fn find(&self, method: &Method, path: &str) -> Option<(&Route, Params)> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let candidates = self.routes.iter().filter(|route| route.method == method);
        let matches = candidates.filter_map(|route| Some((route, params(route.pattern, path)?)));
        matches.min_by_key(|(route, params)| (params.len(), Reverse(route.pattern.len())))
    }
}

/// The values of the placeholders, if `path` matches. Doubled and trailing slashes do not count.
fn params(pattern: &'static str, path: &str) -> Option<Params> {
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    let mut params = Vec::new();
    for expected in pattern.split('/').filter(|segment| !segment.is_empty()) {
        let segment = segments.next()?;
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy();
        match expected.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
            Some((name, ending)) => {
                params.push((name, decoded(segment.strip_suffix(ending)?).into_owned()));
            }
            None if decoded(segment) == expected => {}
            None => return None,
        }
    }
    segments.next().is_none().then_some(params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ending_selects_a_route_unless_its_dot_is_encoded() {
        let mut routes = Routes::default();
        for pattern in ["/i/{id}", "/i/{id}.md"] {
            routes
                .get(pattern, |request: PageRequest| async move { request.redirect(&request.url) });
        }
        let found = |path| {
            let (route, mut params) = routes.find(&Method::GET, path).unwrap();
            (route.pattern, params.remove(0).1)
        };
        assert_eq!(found("/i/a%2Eb.md"), ("/i/{id}.md", "a.b".into()));
        assert_eq!(found("/i/a%2Emd"), ("/i/{id}", "a.md".into()));
    }
}
