//! Unpacks container images on a node, and stages actions in them.
//!
//! [`UnpackedImages`] is the node's cache. It makes each image one [`FlatTree`]: a folder with all
//! layers applied, which serves as the lower layer of an overlay. [`ImageStager`] gives it to the
//! worker. The crate does not know how registries are asked.

mod accounts;
mod cache;
mod error;
mod once;
mod stager;
mod stats;
mod tree;

pub use cache::{ImageProgress, PinnedImage, UnpackedImages};
pub use error::ImageError;
pub use once::unpack_once;
pub use stager::{
    ARCHITECTURE, ImageStager, Images, SourceOf, registry_credentials, registry_credentials_for,
};
pub use stats::ImageStats;
pub use tree::{FlatTree, TreeError, TreeLimits};
