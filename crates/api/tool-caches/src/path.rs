//! Finds the tool, the instance and the key in the path of a request.
//!
//! A path is `/TOOL/KEY`, or `/TOOL/INSTANCE/-/KEY`. Bazel's `[/INSTANCE]/ac/HASH` and
//! `[/INSTANCE]/cas/HASH`, Turborepo's `/v8/artifacts` and Nx's `/v1/cache` need no name of a tool.
//! No page of the web UI has any of these paths.

use bbb_digest::InstanceName;
use percent_encoding::percent_decode_str;

use crate::tool::Tool;

/// The longest key, as it stands in the path.
const MAX_KEY_BYTES: usize = 1024;

/// The tool, instance and key that a request path names.
#[derive(Debug)]
pub struct Target<'a> {
    /// The tool whose protocol answers.
    pub tool: &'static Tool,
    instance: &'a str,
    /// The rest of the path, without a leading slash and still percent-encoded.
    pub key: &'a str,
}

impl<'a> Target<'a> {
    /// `None` if the path belongs to no tool.
    pub fn of(path: &'a str) -> Option<Self> {
        let path = path.trim_start_matches('/');
        let (first, rest) = path.split_once('/').unwrap_or((path, ""));
        // A path such as `gradle/ac/HASH` is Bazel's, with the instance `gradle`. ccache is the
        // exception, because it can use Bazel's layout itself.
        let (name, instance, key) = match bazel_key(path).filter(|_| first != "ccache") {
            Some((instance, key)) => ("bazel", instance, key),
            None if path.starts_with("v8/artifacts") => ("turborepo", "", path),
            None if path.starts_with("v1/cache/") => ("nx", "", path),
            None => {
                let without_key = || Some((rest.strip_suffix("/-")?, ""));
                let (instance, key) =
                    rest.split_once("/-/").or_else(without_key).unwrap_or(("", rest));
                (first, instance, key.trim_start_matches('/'))
            }
        };
        Some(Self { tool: Tool::named(name)?, instance, key })
    }

    /// Checks the target, and returns its instance.
    ///
    /// # Errors
    /// A message for the client, if the key is too long or the instance name is not valid.
    pub fn instance(&self) -> Result<InstanceName, String> {
        if self.key.len() > MAX_KEY_BYTES {
            return Err(format!("the key is longer than {MAX_KEY_BYTES} bytes"));
        }
        let name = percent_decode_str(self.instance).decode_utf8();
        let name = name.map_err(|_| "the instance name is not UTF-8".to_owned())?;
        name.parse::<InstanceName>().map_err(|error| error.to_string())
    }
}

/// Splits `[INSTANCE/]ac/HASH` and `[INSTANCE/]cas/HASH` after the instance.
fn bazel_key(path: &str) -> Option<(&str, &str)> {
    let (folder, hash) = path.rsplit_once('/')?;
    let (instance, kind) = folder.rsplit_once('/').unwrap_or(("", folder));
    let is_hash =
        hash.len() == 64 && hash.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let key = &path[folder.len() - kind.len()..];
    (is_hash && matches!(kind, "ac" | "cas")).then(|| (instance.trim_end_matches('/'), key))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Setup;

    fn parsed(path: &str) -> Option<String> {
        let path = path.replace('#', &"a".repeat(64));
        let target = Target::of(&path)?;
        let key = target.key.replace(&"a".repeat(64), "#");
        Some(format!("{} {:?} {key}", target.tool.name, target.instance().unwrap().as_str()))
    }

    #[test]
    fn paths_name_a_tool_an_instance_and_a_key() {
        for (path, expected) in [
            ("/ac/#", r#"bazel "" ac/#"#),
            ("/cache/team%20a//cas/#", r#"bazel "cache/team a" cas/#"#),
            ("/go/ac/#", r#"bazel "go" ac/#"#),
            ("/ccache/ac/#", r#"ccache "" ac/#"#),
            ("/ccache/a/b/-/12/34", r#"ccache "a/b" 12/34"#),
            ("/sccache/a/-", r#"sccache "a" "#),
            ("/v8/artifacts/1", r#"turborepo "" v8/artifacts/1"#),
            ("/nx/a/-/v1/cache/1", r#"nx "a" v1/cache/1"#),
        ] {
            assert_eq!(parsed(path).unwrap(), expected);
        }
        for page in ["/", "/cache", "/cache/tools", "/nodes/gradle", "/i/ccache/log", "/ac/12"] {
            assert_eq!(parsed(page), None, "{page}");
        }
    }

    #[test]
    fn long_keys_and_invalid_instances_are_refused() {
        let instance = |path: &str| Target::of(path).unwrap().instance();
        let longest = format!("/gradle/{}", "k".repeat(MAX_KEY_BYTES));
        assert!(instance(&longest).is_ok());
        assert_eq!(instance(&(longest + "k")).unwrap_err(), "the key is longer than 1024 bytes");
        assert_eq!(instance("/gradle/%FF/-/k").unwrap_err(), "the instance name is not UTF-8");
    }

    proptest! {
        #[test]
        fn the_url_of_setup_leads_to_its_instance(name in "[a-z %é?#'|-]{1,3}(/[a-z -]{1,2}){0,2}", path: String) {
            let instance: InstanceName = name.parse().unwrap();
            let setup = Setup::new("http://h", instance.clone(), false).unwrap();
            let url = format!("{}/key", setup.url("gradle"));
            let target = Target::of(&url["http://h".len()..]).unwrap();
            prop_assert_eq!((target.instance(), target.key), (Ok(instance), "key"));
            let _must_not_panic = Target::of(&format!("/nx/{path}")).map(|it| it.instance());
        }
    }
}
