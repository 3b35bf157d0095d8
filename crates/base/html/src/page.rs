//! The web UI's page layout. A handler fills a [`Page`] with a heading and content, and
//! [`Page::document`] adds the navigation, search box and footer.

use maud::{DOCTYPE, Html, ToHtml, html};

use crate::asset::{Asset, ICON, SITE_CSS, SITE_JS};
use crate::blocks::non_empty;
use crate::format::clip;
use crate::url::Url;

/// The longest heading. Titles come from clients, and a command line can name thousands of targets.
const MAX_TITLE_CHARS: usize = 160;

/// The entry of the main navigation that a page belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Nav {
    /// No entry.
    #[default]
    None,
    /// The cluster now: overview, queue and nodes.
    Cluster,
    /// Builds, targets and actions.
    Builds,
    /// Build times over weeks.
    Trends,
    /// Tests over weeks.
    Tests,
    /// Hit rates and causes of misses.
    Cache,
    /// Usage and its price.
    Cost,
    /// Queue times and slots.
    Capacity,
    /// The SQL query box and the recorded tables.
    Data,
}

const NAVIGATION: [(Nav, &str, &str); 8] = [
    (Nav::Cluster, "Cluster", "/"),
    (Nav::Builds, "Builds", "/i"),
    (Nav::Trends, "Trends", "/trends"),
    (Nav::Tests, "Tests", "/tests"),
    (Nav::Cache, "Cache", "/cache"),
    (Nav::Cost, "Cost", "/cost"),
    (Nav::Capacity, "Capacity", "/capacity"),
    (Nav::Data, "Data", "/data"),
];

/// The visitor's choice of colours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Theme {
    /// Follows the operating system.
    #[default]
    Auto,
    /// Dark text on white.
    Light,
    /// Light text on black.
    Dark,
}

impl Theme {
    const ALL: [Self; 3] = [Self::Auto, Self::Light, Self::Dark];

    /// The theme of this [`name`](Self::name), or the default.
    pub fn named(name: &str) -> Self {
        Self::ALL.into_iter().find(|theme| theme.name() == name).unwrap_or_default()
    }

    /// The name in cookies, forms and CSS.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Light => "light",
            Self::Dark => "dark",
        }
    }
}

/// How much of the site the visitor may open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessLevel {
    /// Everything, without a session: the pages are open, or the request has a valid header.
    Unrestricted,
    /// Everything, until signing out.
    SignedIn,
    /// The pages of some instances, and none about the cluster.
    Restricted {
        /// Whether there is a session from which to sign out.
        is_signed_in: bool,
    },
    /// A shared build at most, so the navigation is left out.
    SharedBuildOnly,
}

/// What the document shows apart from the page itself.
#[derive(Debug)]
pub struct LayoutContext<'a> {
    /// The page's address, for the link to its JSON and the return from forms.
    pub url: &'a Url,
    /// The visitor's choice of light or dark colours.
    pub theme: Theme,
    /// Decides whether the navigation and the sign-out button appear.
    pub access_level: AccessLevel,
    /// The visitor's identity; empty if there is none.
    pub identity: &'a str,
    /// Banners that concern every page.
    pub banners: Html,
    /// The answering node and its version.
    pub served_by: &'a str,
    /// Whether to link to the page's JSON form.
    pub has_json: bool,
}

/// A page's heading and content.
#[derive(Debug, Default)]
pub struct Page {
    nav: Nav,
    title: String,
    crumbs: Vec<Html>,
    meta: Vec<Html>,
    actions: Vec<Html>,
    tabs: Html,
    headlines: Vec<Html>,
    body: Vec<Html>,
    assets: Vec<Asset>,
    live: bool,
}

impl Page {
    /// An empty page whose heading and window title are `title`.
    pub fn new(nav: Nav, title: impl AsRef<str>) -> Self {
        Self { nav, title: clip(title.as_ref(), MAX_TITLE_CHARS), ..Self::default() }
    }

    /// Adds a link to a parent page above the heading.
    pub fn crumb(mut self, label: &str, url: &Url) -> Self {
        self.crumbs.push(html! { a href=(url) { (label) } });
        self
    }

    /// Adds an item to the line below the heading, unless it is empty. A status comes first.
    pub fn meta(mut self, item: impl ToHtml) -> Self {
        self.meta.extend(non_empty(item));
        self
    }

    /// Adds a button opposite the heading.
    pub fn action(mut self, button: impl ToHtml) -> Self {
        self.actions.push(button.to_html());
        self
    }

    /// Sets the tabs below the heading.
    pub fn tabs(self, tabs: impl ToHtml) -> Self {
        Self { tabs: tabs.to_html(), ..self }
    }

    /// Appends to the page's headlines and notices, which stand above all [`body`](Self::body)
    /// content, filters included.
    pub fn headlines(mut self, headlines: impl ToHtml) -> Self {
        self.headlines.push(headlines.to_html());
        self
    }

    /// Appends content.
    pub fn body(mut self, content: impl ToHtml) -> Self {
        self.body.push(content.to_html());
        self
    }

    /// Loads another style sheet or script module.
    pub fn asset(mut self, asset: Asset) -> Self {
        self.assets.push(asset);
        self
    }

    /// While `live`, the browser fetches the page every second and patches what changed.
    ///
    /// It leaves elements marked `data-static` alone, keeps those marked `data-follow` scrolled to
    /// their end, and then sends the event `refreshed` to the document.
    pub fn live(self, live: bool) -> Self {
        Self { live, ..self }
    }

    /// The whole HTML document.
    pub fn document(&self, layout: &LayoutContext<'_>) -> String {
        let document = html! {
            (DOCTYPE)
            html lang="en" data-theme=(layout.theme.name()) {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.title) " · buildbuildbuild" }
                    link rel="icon" href=(ICON.url());
                    @for asset in [SITE_CSS, crate::ansi::CSS, SITE_JS].iter().chain(&self.assets) {
                        @if asset.name.ends_with(".css") {
                            link rel="stylesheet" href=(asset.url());
                        } @else {
                            script type="module" src=(asset.url()) {}
                        }
                    }
                }
                body {
                    (self.top_bar(layout))
                    main #main tabindex="-1" data-live[self.live] {
                        div.stack { (layout.banners) }
                        (self.heading(layout))
                        div.stack { @for part in &self.headlines { (part) } }
                        @for part in &self.body { (part) }
                    }
                    (footer(layout))
                }
            }
        };
        document.into_string()
    }

    fn top_bar(&self, layout: &LayoutContext<'_>) -> Html {
        let query = layout.url.get("q").filter(|_| layout.url.path() == "/search");
        let may_open = |(nav, ..): &(Nav, &str, &str)| {
            !matches!(
                (layout.access_level, nav),
                (AccessLevel::Restricted { .. }, Nav::Cluster | Nav::Capacity)
            )
        };
        html! {
            header.top {
                a.skip.button href="#main" { "Skip to content" }
                a.brand href="/" { img src=(ICON.url()) alt="" width="18" height="18"; "buildbuildbuild" }
                @if layout.access_level != AccessLevel::SharedBuildOnly {
                    nav aria-label="Main" {
                        @for (nav, label, path) in NAVIGATION.into_iter().filter(may_open) {
                            a href=(path) aria-current=[(nav == self.nav).then_some("true")] { (label) }
                        }
                    }
                    form role="search" action="/search" {
                        input #search name="q" value=[query] placeholder="Search" spellcheck="false"
                            aria-label="Search for a build, digest, label, commit or URL";
                        kbd.needs-script.wide aria-hidden="true" { "/" }
                    }
                }
            }
        }
    }

    fn heading(&self, layout: &LayoutContext<'_>) -> Html {
        html! {
            header.heading {
                div.title {
                    @if !self.crumbs.is_empty() && layout.access_level != AccessLevel::SharedBuildOnly {
                        nav.crumbs aria-label="Parents" { @for crumb in &self.crumbs { (crumb) } }
                    }
                    h1 { (self.title) }
                    ul.meta { @for item in &self.meta { li { (item) } } }
                }
                div.row { @for action in &self.actions { (action) } }
                (self.tabs)
            }
        }
    }
}

fn footer(layout: &LayoutContext<'_>) -> Html {
    html! {
        footer.bottom {
            span { (layout.served_by) }
            span #connection role="status" {}
            @if layout.has_json { a href=(layout.url.json()) { "JSON" } }
            @if !layout.identity.is_empty() { span { "Signed in as " (clip(layout.identity, MAX_TITLE_CHARS)) } }
            @if matches!(layout.access_level, AccessLevel::SignedIn | AccessLevel::Restricted { is_signed_in: true }) {
                form method="post" action="/logout" { button.plain { "Sign out" } }
            }
            form.segmented method="post" action="/theme" aria-label="Theme" {
                input type="hidden" name="next" value=(layout.url);
                @for theme in Theme::ALL {
                    button name="theme" value=(theme.name())
                        aria-current=[(theme == layout.theme).then_some("true")] { (theme.name()) }
                }
            }
        }
    }
}
