//! Unpacks container images on a node, and stages actions in them.
