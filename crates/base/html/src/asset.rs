//! The web UI's style sheets, scripts and images. They are compiled into the binary, and their URLs
//! carry a content hash for cache busting.

/// A static file, served below `/assets/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asset {
    /// The file name, which ends in `.css`, `.js` or `.svg`.
    pub name: &'static str,
    /// The file's content, embedded at compile time.
    pub text: &'static str,
    version: u32,
}

/// The [`Asset`] of this name in the `assets` folder of the calling crate.
#[macro_export]
macro_rules! asset {
    ($name:literal) => {
        $crate::Asset::new(
            $name,
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/assets/", $name)),
        )
    };
}

/// The style sheet of every page.
pub const SITE_CSS: Asset = asset!("site.css");
/// The script of every page.
pub const SITE_JS: Asset = asset!("site.js");
/// The product's icon.
pub const ICON: Asset = asset!("icon.svg");

impl Asset {
    /// An asset whose version is the FNV-1a hash of `text`.
    pub const fn new(name: &'static str, text: &'static str) -> Self {
        let mut version: u32 = 0x811c_9dc5;
        let mut bytes = text.as_bytes();
        while let [byte, rest @ ..] = bytes {
            version = (version ^ *byte as u32).wrapping_mul(0x0100_0193);
            bytes = rest;
        }
        Self { name, text, version }
    }

    /// The address. It changes with the content, so browsers may cache it indefinitely.
    pub fn url(&self) -> String {
        format!("/assets/{}?v={:08x}", self.name, self.version)
    }

    /// The value of the `Content-Type` header.
    pub fn content_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            _ => "image/svg+xml",
        }
    }
}
