//! The registry of the build tools whose HTTP cache protocols the node serves. To add one, write
//! its file and list it here.

mod bazel;
mod ccache;
mod files;
mod go;
mod gradle;
mod nx;
mod sccache;
mod turborepo;

use crate::tool::Tool;

/// All tools, in the order in which the web UI lists them.
pub static TOOLS: [&Tool; 8] = [
    &bazel::TOOL,
    &ccache::TOOL,
    &sccache::TOOL,
    &gradle::TOOL,
    &turborepo::TOOL,
    &nx::TOOL,
    &go::TOOL,
    &files::TOOL,
];

impl Tool {
    /// The tool with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        TOOLS.into_iter().find(|tool| tool.name == name)
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn a_fault_gets_a_status_with_which_the_tool_goes_on() {
        let statuses = |tool: &Tool| {
            [Method::GET, Method::PUT, Method::DELETE]
                .map(|method| (tool.unavailable)(&method, String::new()).status().as_u16())
        };
        for name in ["bazel", "ccache", "sccache", "turborepo", "nx"] {
            assert_eq!(statuses(Tool::named(name).unwrap()), [404, 403, 503], "{name}");
        }
        for name in ["gradle", "go", "files"] {
            assert_eq!(statuses(Tool::named(name).unwrap()), [503; 3], "{name}");
        }
    }
}
