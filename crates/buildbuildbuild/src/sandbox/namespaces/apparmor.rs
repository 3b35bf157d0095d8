//! The AppArmor profile that lets a binary at any path create user namespaces.

use std::{os::unix::ffi::OsStrExt as _, path::Path};

/// The paths that `packaging/apparmor/buildbuildbuild` attaches to.
const PACKAGED_PATHS: [&str; 2] = ["/usr/bin/buildbuildbuild", "/usr/local/bin/buildbuildbuild"];

/// A shell command that installs and loads the profile for `binary`.
pub(super) fn command_to_allow(binary: &Path) -> String {
    let name = profile_name(binary);
    let attachment = escaped(binary);
    let file = format!("/etc/apparmor.d/{name}");
    format!(
        "printf '%s\\n' 'abi <abi/4.0>,' 'profile {name} \"{attachment}\" flags=(unconfined) {{ userns, }}' \
         | sudo tee {file} && sudo apparmor_parser --replace {file}"
    )
}

/// Each binary gets a profile of its own, so that allowing one does not lock out another.
fn profile_name(binary: &Path) -> String {
    // Use the packaged profile's name, so that it is replaced. If two profiles name one path,
    // AppArmor may attach neither.
    if PACKAGED_PATHS.map(Path::new).contains(&binary) {
        return "buildbuildbuild".to_owned();
    }
    let path = binary.to_string_lossy();
    let words = path.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    words.collect::<Vec<_>>().join(".")
}

/// Writes as an octal escape each byte that the shell or AppArmor's patterns could interpret.
fn escaped(path: &Path) -> String {
    let escape = |&byte: &u8| {
        if byte.is_ascii_alphanumeric() || b"/._-".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("\\{byte:03o}")
        }
    };
    path.as_os_str().as_bytes().iter().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_shell_passes_on_a_path_with_special_characters_as_text() {
        let command = command_to_allow(Path::new("/srv/it's $x/*/node"));
        let script = format!("sudo() {{ echo \"$*\"; cat; }}; {command}");
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        let expected = r#"tee /etc/apparmor.d/srv.it.s.x.node
abi <abi/4.0>,
profile srv.it.s.x.node "/srv/it\047s\040\044x/\052/node" flags=(unconfined) { userns, }
apparmor_parser --replace /etc/apparmor.d/srv.it.s.x.node
"#;
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }

    #[test]
    fn a_packaged_binary_keeps_the_name_of_the_packaged_profile() {
        assert_eq!(profile_name(Path::new("/usr/bin/buildbuildbuild")), "buildbuildbuild");
    }
}
