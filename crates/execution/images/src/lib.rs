//! Unpacks container images on a node, and stages actions in them.
//!
//! [`UnpackedImages`] is the node's cache. It makes each image one [`FlatTree`]: a folder with all layers applied,
//! which serves as the lower layer of an overlay.

mod accounts;
mod cache;
mod error;
mod tree;

pub use cache::{ImageProgress, PinnedImage, UnpackedImages};
pub use error::ImageError;
pub use tree::{FlatTree, TreeError, TreeLimits};
