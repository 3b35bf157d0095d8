//! The HTML components of the web UI: layout, tables, controls, charts and terminal output.
//! `bbb-web` composes pages from them; other crates use only [`format`](mod@format) and
//! [`Sentence`].
//!
//! Text is escaped by construction (`maud`). No markup carries an inline style or script, because
//! the content security policy forbids both. `assets/site.css` defines the scales and colours.
//!
//! This crate knows nothing of builds, storage or HTTP.

mod asset;
mod blocks;
mod controls;
mod page;
mod sentence;
mod status;
mod table;
mod url;

pub mod ansi;
pub mod chart;
pub mod format;

pub use asset::{Asset, ICON, SITE_CSS, SITE_JS};
pub use blocks::{Figures, KeyValues, banner, command, empty, non_empty, section, section_with};
pub use controls::{Filters, Tabs, copy_button, paging};
pub use page::{AccessLevel, LayoutContext, Nav, Page, Theme};
pub use sentence::Sentence;
pub use status::{Tone, linked_stacked_bar, meter, stacked_bar, status, status_icon};
pub use table::{Column, Table};
pub use url::Url;
