//! Decodes and validates `Command` messages. The working directory and output paths of a parsed
//! command are inside the input root.

use std::{collections::BTreeSet, fmt};

use bbb_platform::{ActionOptions, redacted};
use prost::Message as _;

use crate::{
    Invalid, OutputPath, parts,
    proto::reapi::{self, command::OutputDirectoryFormat as WireFormat},
};

/// What to run, in which environment, and which of its outputs to keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The program and its arguments; never empty.
    pub arguments: Vec<String>,
    /// The whole environment: names and values.
    pub environment: Vec<(String, String)>,
    /// The files and directories to collect after the command has run.
    pub outputs: Outputs,
    /// Where the command runs, relative to the input root.
    pub working_directory: OutputPath,
    /// The worker requirements, used if the action has none.
    pub platform: Properties,
    /// The requested format of output directories.
    pub output_directory_format: OutputDirectoryFormat,
    /// Whether outputs carry their `unix_mode`.
    pub wants_unix_mode: bool,
    /// Whether outputs carry their `mtime`.
    pub wants_mtime: bool,
}

/// Which outputs a command declares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outputs {
    /// `output_paths`: each may turn out to be a file, a directory or a symlink (since API 2.1).
    Paths(Vec<Output>),
    /// `output_files` and `output_directories`, as clients of API 2.0 send them.
    Legacy {
        /// Outputs that must be files or symlinks to files.
        files: Vec<Output>,
        /// Outputs that must be directories or symlinks to directories.
        directories: Vec<Output>,
    },
}

/// One declared output.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Output {
    /// The path as declared, relative to the working directory. Results repeat it verbatim.
    pub declared: Box<str>,
    /// The resolved path, relative to the input root.
    pub path: OutputPath,
}

impl Outputs {
    /// Every declared output.
    pub fn iter(&self) -> impl Iterator<Item = &Output> {
        let (first, second) = match self {
            Self::Paths(paths) => (paths, &[][..]),
            Self::Legacy { files, directories } => (files, &directories[..]),
        };
        first.iter().chain(second)
    }
}

/// The format in which output directories are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputDirectoryFormat {
    /// As one `Tree` message.
    Tree,
    /// As separate `Directory` messages.
    Directory,
    /// As both.
    Both,
}

/// Platform properties as sorted name-value pairs. A name may be repeated.
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Properties(Vec<(String, String)>);

impl Properties {
    /// Names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// The first value of a name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Whether there are no properties.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Parses the properties into execution options.
    ///
    /// # Errors
    /// If a value is invalid. The error names the property.
    pub fn options(&self) -> Result<ActionOptions, Invalid> {
        ActionOptions::parse(&self.0)
            .map_err(|error| Invalid::new(error.name, error.what).within("platform"))
    }
}

/// Redacts secret values.
impl fmt::Debug for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.iter().map(|(name, value)| (name, redacted(name, value))))
            .finish()
    }
}

impl FromIterator<(String, String)> for Properties {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        Self(pairs.into_iter().collect::<BTreeSet<_>>().into_iter().collect())
    }
}

impl From<reapi::Platform> for Properties {
    fn from(platform: reapi::Platform) -> Self {
        platform.properties.into_iter().map(|property| (property.name, property.value)).collect()
    }
}

impl Command {
    /// Decodes and validates a command.
    ///
    /// # Errors
    /// If the message is malformed or a field is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Invalid> {
        parts::check_stored(parts::COMMAND, bytes)?;
        let command = reapi::Command::decode(bytes).map_err(|error| {
            Invalid::new("command", format!("is not a valid Command message: {error}"))
        })?;
        Self::parse(command).map_err(|invalid| invalid.within("command"))
    }

    // Bazel 6 and older send the deprecated fields.
    #[allow(deprecated)]
    fn parse(command: reapi::Command) -> Result<Self, Invalid> {
        let properties = &command.output_node_properties;
        let is_unsupported = |name: &&String| !matches!(name.as_str(), "unix_mode" | "mtime");
        if let Some(unknown) = properties.iter().find(is_unsupported) {
            let what = format!("{unknown:?} is not supported; unix_mode and mtime are");
            return Err(Invalid::new("output_node_properties", what));
        }
        let working_directory = working_directory(&command.working_directory)
            .map_err(|invalid| Invalid::new("working_directory", invalid.what))?;
        Ok(Self {
            wants_unix_mode: properties.iter().any(|name| name == "unix_mode"),
            wants_mtime: properties.iter().any(|name| name == "mtime"),
            output_directory_format: directory_format(command.output_directory_format)?,
            outputs: outputs(
                &working_directory,
                &command.output_paths,
                &command.output_files,
                &command.output_directories,
            )?,
            arguments: arguments(command.arguments)?,
            environment: environment(command.environment_variables)?,
            working_directory,
            platform: command.platform.map(Properties::from).unwrap_or_default(),
        })
    }
}

/// Accepts `.` segments and a trailing slash: reclient sends `.` for the input root. `..` is
/// refused, because its meaning depends on symlinks.
fn working_directory(path: &str) -> Result<OutputPath, Invalid> {
    if path.starts_with('/') {
        return Err(Invalid::new("path", "is absolute; it must be relative to the input root"));
    }
    let mut plain = String::new();
    for segment in path.split('/').filter(|segment| !matches!(*segment, "" | ".")) {
        plain.extend([segment, "/"]);
    }
    OutputPath::new(plain.trim_end_matches('/'))
}

fn directory_format(code: i32) -> Result<OutputDirectoryFormat, Invalid> {
    match WireFormat::try_from(code) {
        Ok(WireFormat::TreeOnly) => Ok(OutputDirectoryFormat::Tree),
        Ok(WireFormat::DirectoryOnly) => Ok(OutputDirectoryFormat::Directory),
        Ok(WireFormat::TreeAndDirectory) => Ok(OutputDirectoryFormat::Both),
        Err(_) => {
            Err(Invalid::new("output_directory_format", format!("{code} is not a known format")))
        }
    }
}

fn arguments(arguments: Vec<String>) -> Result<Vec<String>, Invalid> {
    match arguments.first() {
        None => Err(Invalid::new("arguments", "is empty; the first one names the program")),
        Some(program) if program.is_empty() => {
            Err(Invalid::new("arguments[0]", "is empty; it names the program"))
        }
        Some(_) => match arguments.iter().position(|argument| argument.contains('\0')) {
            Some(index) => Err(Invalid::new(format!("arguments[{index}]"), "contains NUL")),
            None => Ok(arguments),
        },
    }
}

fn environment(
    variables: Vec<reapi::command::EnvironmentVariable>,
) -> Result<Vec<(String, String)>, Invalid> {
    let mut names = BTreeSet::new();
    for variable in &variables {
        let invalid = |what: &str| {
            Err(Invalid::new("environment_variables", format!("{:?} {what}", variable.name)))
        };
        if variable.name.is_empty() || variable.name.contains(['=', '\0']) {
            return invalid("is empty or contains '=' or NUL");
        }
        if variable.value.contains('\0') {
            return invalid("has a value that contains NUL");
        }
        if !names.insert(variable.name.as_str()) {
            return invalid("appears twice");
        }
    }
    Ok(variables.into_iter().map(|variable| (variable.name, variable.value)).collect())
}

fn outputs(
    base: &OutputPath,
    paths: &[String],
    files: &[String],
    directories: &[String],
) -> Result<Outputs, Invalid> {
    if !paths.is_empty() {
        return Ok(Outputs::Paths(resolve_outputs("output_paths", base, paths)?));
    }
    let files = resolve_outputs("output_files", base, files)?;
    let directories = resolve_outputs("output_directories", base, directories)?;
    let file_paths: BTreeSet<_> = files.iter().map(|file| &file.path).collect();
    // Buck2's compatibility mode lists outputs in both fields, because it does not know their
    // types.
    if directories.iter().any(|directory| file_paths.contains(&directory.path)) {
        let paths: BTreeSet<_> = files.into_iter().chain(directories).collect();
        return Ok(Outputs::Paths(paths.into_iter().collect()));
    }
    for Output { declared, path } in &files {
        if path == base {
            return Err(Invalid::new("output_files", "lists the working directory itself"));
        }
        let ancestors = std::iter::successors(path.parent(), OutputPath::parent);
        if let Some(ancestor) = ancestors.into_iter().find(|ancestor| file_paths.contains(ancestor))
        {
            let what = format!("{declared:?} is below {ancestor}, which is an output file too");
            return Err(Invalid::new("output_files", what));
        }
    }
    Ok(Outputs::Legacy { files, directories })
}

/// Resolves, sorts and deduplicates the outputs of one field.
fn resolve_outputs(
    field: &str,
    base: &OutputPath,
    paths: &[String],
) -> Result<Vec<Output>, Invalid> {
    let output = |declared: &String| {
        let path = OutputPath::resolve(base, declared)
            .map_err(|invalid| Invalid::new(field, invalid.what))?;
        Ok(Output { declared: declared.as_str().into(), path })
    };
    let outputs = paths.iter().map(output).collect::<Result<BTreeSet<_>, _>>()?;
    Ok(outputs.into_iter().collect())
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;

    fn field(command: reapi::Command) -> String {
        Command::decode(&command.encode_to_vec()).unwrap_err().field
    }

    fn valid() -> reapi::Command {
        reapi::Command { arguments: vec!["true".into()], ..Default::default() }
    }

    #[test]
    fn error_names_the_invalid_field() {
        assert_eq!(field(reapi::Command::default()), "command.arguments");
        let arguments = vec!["a".into(), "b\0".into()];
        assert_eq!(field(reapi::Command { arguments, ..valid() }), "command.arguments[1]");
        let working_directory = "../x".into();
        assert_eq!(
            field(reapi::Command { working_directory, ..valid() }),
            "command.working_directory"
        );
        for path in ["/etc/passwd", "../x", "a//b", "a/"] {
            let output_paths = vec![path.to_owned()];
            assert_eq!(field(reapi::Command { output_paths, ..valid() }), "command.output_paths");
        }
        let output_node_properties = vec!["owner".into()];
        assert_eq!(
            field(reapi::Command { output_node_properties, ..valid() }),
            "command.output_node_properties"
        );
        assert_eq!(
            field(reapi::Command { output_directory_format: 9, ..valid() }),
            "command.output_directory_format"
        );
        let variable = |name: &str| reapi::command::EnvironmentVariable {
            name: name.into(),
            value: "".into(),
        };
        for environment_variables in [vec![variable("a=b")], vec![variable("x"), variable("x")]] {
            assert_eq!(
                field(reapi::Command { environment_variables, ..valid() }),
                "command.environment_variables"
            );
        }
    }

    #[test]
    fn legacy_outputs_must_not_overlap() {
        let output_files = vec!["a/b".to_owned(), "a".to_owned()];
        assert_eq!(field(reapi::Command { output_files, ..valid() }), "command.output_files");
    }

    #[test]
    fn working_directory_is_normalised() {
        let with = |path: &str| reapi::Command { working_directory: path.into(), ..valid() };
        for (sent, plain) in [(".", ""), ("./", ""), ("./out/./a/", "out/a"), (".a", ".a")] {
            assert_eq!(Command::parse(with(sent)).unwrap().working_directory.as_str(), plain);
        }
        for bad in ["/", "/a", "a/../b"] {
            assert_eq!(field(with(bad)), "command.working_directory");
        }
    }

    #[test]
    fn debug_output_hides_secrets() {
        let properties = Properties(vec![("container-registry-password".into(), "x".into())]);
        assert_eq!(format!("{properties:?}"), r#"{"container-registry-password": "<redacted>"}"#);
    }

    #[test]
    fn output_declared_as_file_and_directory_may_be_either() {
        let both = reapi::Command {
            output_files: vec!["a".into()],
            output_directories: vec!["a".into()],
            ..valid()
        };
        let path = reapi::Command { output_paths: vec!["a".into()], ..valid() };
        assert_eq!(Command::parse(both).unwrap(), Command::parse(path).unwrap());
    }

    #[test]
    fn output_paths_win_over_legacy_outputs() {
        let command = reapi::Command {
            output_paths: vec!["b".into(), "a".into(), "a".into()],
            output_files: vec!["c".into()],
            ..valid()
        };
        let command = Command::decode(&command.encode_to_vec()).unwrap();
        let paths: Vec<_> = command.outputs.iter().map(|output| output.path.as_str()).collect();
        assert_eq!(paths, ["a", "b"]);
    }

    #[test]
    fn outputs_may_be_outside_the_working_directory() {
        let output_paths = vec![".".to_owned(), "../../install".to_owned()];
        let command = reapi::Command { working_directory: "a/b".into(), output_paths, ..valid() };
        let command = Command::decode(&command.encode_to_vec()).unwrap();
        let outputs: Vec<_> = command
            .outputs
            .iter()
            .map(|output| (&*output.declared, output.path.as_str()))
            .collect();
        assert_eq!(outputs, [(".", "a/b"), ("../../install", "install")]);
    }
}
