//! Merges the flags of the command line, of `BBB_` variables and of `--config`, in this order of
//! precedence.
//!
//! A flag takes all its values from one source, also if it is repeatable. `--config` may also set
//! the variables that the S3 and HTTP libraries read, such as `AWS_PROFILE` and `HTTPS_PROXY`.

mod literal;

use std::{collections::BTreeMap, fmt, fs::File, io::Read as _};

use bbb_client::{ServerArgs, flag_of_variable};
use bbb_textfile::Assignment;
use clap::{Args as _, Command};

use super::{
    error::FlagError,
    spec::{self, FlagSpec},
};

const PREFIX: &str = "BBB_";
/// Is `worker` in the settings of an external worker.
const COMMAND_VARIABLE: &str = "BBB_COMMAND";
/// Variables that set no flag, but belong in the settings of an external worker.
const WORKER_VARIABLES: [&str; 2] = ["BBB_TOKEN", COMMAND_VARIABLE];
/// An unknown variable with a shorter name is not reported as a misspelling, because it would
/// resemble some flag by chance.
const MIN_COMPARED_BYTES: usize = 6;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The variables of a process.
pub type Environment = BTreeMap<String, String>;

/// The values of a node's flags, with their origins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources {
    /// All flag values, in order of precedence. A repeatable flag has several.
    pub flag_values: Vec<RawSetting>,
    /// The variables for libraries that `--config` sets and the environment lacks, such as
    /// `AWS_PROFILE`.
    pub variables: Environment,
    /// The variables for libraries that are in force, from the environment or from `--config`.
    pub library_variables: Vec<RawSetting>,
    /// Remarks on variables that look like misspelled flags, and on values that look as if a shell
    /// should read them.
    pub notes: Vec<String>,
}

/// One value of a flag or of a variable for libraries, as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawSetting {
    /// The name of the flag or variable.
    pub name: String,
    /// The text, before any parsing.
    pub value: String,
    /// Where it was written.
    pub origin: Origin,
}

/// Where a value was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// In an argument of the program.
    CommandLine,
    /// In the environment variable with this name.
    Variable(String),
    /// In the file of `--config`.
    File {
        /// As it was named.
        path: String,
        /// Counted from 1.
        line: usize,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommandLine => f.write_str("the command line"),
            Self::Variable(name) => write!(f, "the variable {}", name.escape_debug()),
            Self::File { path, line } => write!(f, "{}, line {line}", path.escape_debug()),
        }
    }
}

impl Sources {
    /// Adds the environment and the file to the flags of the command line.
    pub(super) fn merge(
        command_line: Vec<RawSetting>,
        environment: &Environment,
        specs: &[FlagSpec],
    ) -> Result<Self, FlagError> {
        let mut sources = Self::default();
        sources.add(command_line, specs)?;
        sources.add_environment(environment, specs)?;
        let inherited = environment.iter().filter(|(name, _)| is_known_to_libraries(name));
        sources.library_variables.extend(inherited.map(|(name, value)| RawSetting {
            name: name.clone(),
            value: value.clone(),
            origin: Origin::Variable(name.clone()),
        }));
        if let Some(path) = sources.find("config").map(|setting| setting.value.clone()) {
            let lines = sources.read_file(&path, specs)?;
            sources.add(lines, specs)?;
            // The systemd unit sets an empty command, which must not hide that of the file.
            sources.variables.retain(|name, _| {
                environment.get(name).is_none_or(|it| name == COMMAND_VARIABLE && it.is_empty())
            });
        }
        sources.library_variables.retain(|setting| !setting.value.trim().is_empty());
        let values = sources.flag_values.iter().chain(&sources.library_variables);
        sources.notes.extend(values.filter_map(literal::note));
        Ok(sources)
    }

    /// Whether the settings are those of an external worker. A node that started with them would
    /// ask its clients for no credential, so a misspelled command is an error.
    pub(super) fn select_worker(&self, environment: &Environment) -> Result<bool, FlagError> {
        let command = self.variables.get(COMMAND_VARIABLE).or(environment.get(COMMAND_VARIABLE));
        match command.map_or("", |it| it.trim()) {
            "worker" => Ok(true),
            // The systemd unit puts the value on the command line, so it can hold flags.
            other if other.is_empty() || other.starts_with('-') => Ok(false),
            _ => Err(FlagError::Other(format!(
                "{COMMAND_VARIABLE} is not valid: write worker, or leave it empty for a node"
            ))),
        }
    }

    /// The first value of a flag.
    pub fn find(&self, name: &str) -> Option<&RawSetting> {
        self.flag_values.iter().find(|setting| setting.name == name)
    }

    /// The values of a flag, as they were written.
    pub fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        let settings = self.flag_values.iter().filter(move |setting| setting.name == name);
        settings.map(|setting| &*setting.value)
    }

    /// The first of the flags `names` that is given.
    pub(super) fn first_of<'a>(&self, names: &[&'a str]) -> Option<&'a str> {
        names.iter().copied().find(|name| self.find(name).is_some())
    }

    /// Says where an invalid value comes from, unless that is the command line.
    pub(super) fn with_origin(&self, mut refusal: FlagError) -> FlagError {
        if let FlagError::Value { flag, value, advice } = &mut refusal {
            // The value of a secret is hidden, and may then be that of any of its lines.
            let mut all = Vec::from_iter(self.flag_values.iter().filter(|it| it.name == *flag));
            if let Some(exact) = all.iter().find(|it| it.value == *value) {
                all = vec![exact];
            }
            let origins = all.iter().map(|it| &it.origin).filter(|it| **it != Origin::CommandLine);
            let origins = Vec::from_iter(origins.map(Origin::to_string));
            if !origins.is_empty() {
                *advice = format!("{advice} (set by {})", origins.join(" or "));
            }
        }
        refusal
    }

    /// Adds the values of one source, except for flags that an earlier source has.
    fn add(&mut self, mut source: Vec<RawSetting>, specs: &[FlagSpec]) -> Result<(), FlagError> {
        source.retain(|setting| self.find(&setting.name).is_none());
        for setting in source {
            let is_repeatable =
                specs.iter().any(|flag| flag.name == setting.name && flag.is_repeatable);
            match self.find(&setting.name).filter(|_| !is_repeatable).map(|first| &first.origin) {
                None => self.flag_values.push(setting),
                Some(Origin::CommandLine) => {
                    return Err(FlagError::Repeated { flag: setting.name });
                }
                Some(first) => {
                    let RawSetting { name, origin, .. } = setting;
                    let what = format!("--{name} is set by {first} and by {origin}: set it once");
                    return Err(FlagError::Contradiction(what));
                }
            }
        }
        Ok(())
    }

    /// An unknown variable is no error, because other programs may use the prefix too.
    pub(super) fn add_environment(
        &mut self,
        environment: &Environment,
        specs: &[FlagSpec],
    ) -> Result<(), FlagError> {
        let mut found = Vec::new();
        for (variable, value) in environment.iter().filter(|(_, value)| !value.trim().is_empty()) {
            let Some(name) = variable.strip_prefix(PREFIX) else {
                // A variable such as `cache_dir` is probably a `--config` line that systemd has
                // passed on, so warn. Names of one word, such as `port`, may belong to other
                // programs.
                if variable.contains('_') && specs.iter().any(|flag| flag.name == *variable) {
                    self.warn_ignored(variable, variable);
                }
                continue;
            };
            if let Some(flag) = flag_named(name, specs) {
                let origin = Origin::Variable(variable.clone());
                found.push(RawSetting {
                    name: flag.name.clone(),
                    value: value.trim().into(),
                    origin,
                });
            } else if let Some(similar) = spec::most_similar(name, specs)
                .filter(|_| name.len() >= MIN_COMPARED_BYTES && !is_for_worker(variable))
            {
                self.warn_ignored(variable, similar);
            }
        }
        self.add(found, specs)
    }

    fn warn_ignored(&mut self, variable: &str, meant_flag: &str) {
        let meant = variable_of(meant_flag);
        self.notes.push(format!("the variable {variable} is ignored; did you mean {meant}?"));
    }

    /// Adds a variable from `--config`, unless the environment has another value. An equal value is
    /// attributed to the file, because `main` re-executes the program with the file's variables in
    /// its environment.
    fn add_library_variable(&mut self, new: RawSetting) {
        self.variables.insert(new.name.clone(), new.value.clone());
        match self.library_variables.iter_mut().find(|setting| setting.name == new.name) {
            Some(old) if matches!(old.origin, Origin::Variable(_)) && old.value != new.value => {}
            Some(old) => *old = new,
            None => self.library_variables.push(new),
        }
    }

    fn read_file(&mut self, path: &str, specs: &[FlagSpec]) -> Result<Vec<RawSetting>, FlagError> {
        let text = read_text(path).map_err(|why| FlagError::value("config", path, why))?;
        let mut found = Vec::new();
        for Assignment { line, name, value } in bbb_textfile::assignments(&text) {
            let origin = Origin::File { path: path.to_owned(), line };
            let refuse = |what: String| Err(FlagError::Other(format!("{origin}: {what}")));
            if let Some(value) = value.filter(|_| is_library_variable(name)) {
                let origin = origin.clone();
                self.add_library_variable(RawSetting {
                    name: name.to_owned(),
                    value: value.to_owned(),
                    origin,
                });
                continue;
            }
            if let Some(value) = value.filter(|_| is_for_worker(name)) {
                self.variables.insert(name.to_owned(), value.to_owned());
                continue;
            }
            let unprefixed = name.strip_prefix(PREFIX);
            let name = unprefixed.unwrap_or(name);
            // The rest of a malformed line may be a secret, so errors quote only its first word.
            let word = name.split([' ', '\t', ':']).next().unwrap_or_default();
            let (flag, value) = match (flag_named(word, specs), value) {
                (None, None) => return refuse("write NAME=VALUE".to_owned()),
                (None, _) => {
                    return refuse(format!("unknown flag {word:?}{}", spec::hint(word, specs)));
                }
                (Some(flag), _) if flag.name == "config" => {
                    return refuse("one file cannot name another".to_owned());
                }
                // An empty `BBB_` variable counts as unset, as it does in the environment.
                (Some(_), Some("")) if unprefixed.is_some() => continue,
                (Some(flag), Some(value)) if word == name => (flag, value),
                (Some(flag), None) if word == name && flag.is_boolean => (flag, "true"),
                (Some(flag), _) => return refuse(format!("write {}={}", flag.name, flag.example)),
            };
            found.push(RawSetting { name: flag.name.clone(), value: value.to_owned(), origin });
        }
        Ok(found)
    }
}

/// The flags with which an external worker reaches its cluster.
pub(super) fn server_flags() -> Command {
    ServerArgs::augment_args(Command::new("worker"))
}

fn is_for_worker(variable: &str) -> bool {
    WORKER_VARIABLES.contains(&variable) || flag_of_variable(&server_flags(), variable).is_some()
}

/// The variable that sets a flag.
pub fn variable_of(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_uppercase())
}

/// The flag with this name in any spelling. The name of a repeatable flag may end in `_` and a
/// number.
fn flag_named<'a>(name: &str, specs: &'a [FlagSpec]) -> Option<&'a FlagSpec> {
    let name = spec::normalized(name);
    let numbered = name.rsplit_once('_').filter(|(_, number)| number.parse::<u32>().is_ok());
    specs.iter().find(|flag| {
        flag.name == name
            || flag.is_repeatable && numbered.is_some_and(|(stem, _)| stem == flag.name)
    })
}

/// Whether a variable in the environment can change what a node does. Other programs have more
/// names that end in `_PROXY`.
fn is_known_to_libraries(name: &str) -> bool {
    let proxy = name.to_ascii_uppercase();
    let scheme = proxy.strip_suffix("_PROXY");
    is_library_variable(name)
        && scheme.is_none_or(|scheme| ["HTTP", "HTTPS", "ALL", "NO"].contains(&scheme))
}

/// Whether a library reads this variable, so that `--config` may set it.
pub fn is_library_variable(name: &str) -> bool {
    name.starts_with("AWS_")
        || bbb_bucket::CloudVariable::named(name).is_some()
        || name.starts_with("SSL_CERT_")
        || name.to_ascii_uppercase().ends_with("_PROXY")
        || name == "XDG_CACHE_HOME"
}

/// Reads a text file that a person has written.
pub fn read_text(path: impl AsRef<std::path::Path>) -> Result<String, String> {
    read_bytes(path).map(|bytes| bbb_textfile::decode(&bytes))
}

/// Like [`read_text`], without decoding.
pub fn read_bytes(path: impl AsRef<std::path::Path>) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    match read {
        Err(error) => Err(format!("cannot be read: {error}")),
        Ok(len) if len as u64 > MAX_FILE_BYTES => Err("is larger than the limit of 1 MiB".into()),
        Ok(_) => Ok(bytes),
    }
}

#[cfg(test)]
mod tests;
