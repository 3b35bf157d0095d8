//! Builds the URLs of the web UI's pages, so that links and redirects spell each route in one way.

use bbb_action_diff::TreeNode;
use bbb_digest::Digest;
use bbb_html::Url;

/// The list of builds. `build_list::filter` reads its parameters.
pub(crate) fn build_list() -> Url {
    Url::new("/i")
}

pub(crate) fn build(id: &str) -> Url {
    build_list().join(id)
}

pub(crate) fn compare(before: &str, after: &str) -> Url {
    build(before).join("vs").join(after)
}

pub(crate) fn target(label: &str) -> Url {
    Url::new("/t").with("label", label)
}

/// A test in one build.
pub(crate) fn test(build_id: &str, label: &str, config: &str) -> Url {
    build(build_id)
        .join("test")
        .with("label", label)
        .with("config", bbb_html::format::short(config))
}

pub(crate) fn node(name: &str) -> Url {
    Url::new("/nodes").join(name)
}

/// The actions in a stage, `running` or `queued`.
pub(crate) fn queue(stage: &str) -> Url {
    Url::new("/queue").with("stage", stage)
}

/// An action. The parameters `build` and `at` select one of its requests.
pub(crate) fn action(instance: &str, digest: &Digest) -> Url {
    digest_url("/a", instance, digest)
}

/// A `Directory` message.
pub(crate) fn tree(instance: &str, digest: &Digest) -> Url {
    digest_url("/tree", instance, digest)
}

/// A page that shows a file. `name` may be empty.
pub(crate) fn blob(instance: &str, digest: &Digest, name: &str) -> Url {
    digest_url("/blob", instance, digest).with("name", name)
}

/// The bytes of a file. `name` may be empty.
pub(crate) fn raw(instance: &str, digest: &Digest, name: &str) -> Url {
    digest_url("/raw", instance, digest).with("name", name)
}

/// The page of a file or directory at `path`, which masks the secrets of `action`. A symbolic link
/// has none.
pub(crate) fn entry(instance: &str, node: &TreeNode, path: &str, action: &str) -> Option<Url> {
    let url = match node {
        TreeNode::File { digest, .. } => blob(instance, digest, ""),
        TreeNode::Directory { digest } => tree(instance, digest),
        TreeNode::Tree { digest } => tree(instance, digest)
            .with("packed", format!("{}/{}", digest.hex(), digest.size_bytes())),
        TreeNode::Symlink { .. } => return None,
    };
    Some(url.with("name", path).with("action", action))
}

fn digest_url(root: &str, instance: &str, digest: &Digest) -> Url {
    let url = Url::new(root).join(digest.function()).join(digest.hex());
    url.join(digest.size_bytes()).with("instance", instance)
}
