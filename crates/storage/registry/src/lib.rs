//! Pulls container images from registries into the CAS.

mod source;

pub use source::{Image, ImageSource, Login, Pull, PullError, Pulled};
