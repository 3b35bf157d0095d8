//! Scrubs secrets from the node's own `/proc/PID/environ` and `/proc/PID/cmdline` at startup, so
//! that other processes cannot read them there.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use crate::sys;

/// The numbers of fields of `/proc/self/stat`, as in proc(5). The last two hold start addresses.
const THREADS_FIELD: usize = 20;
const ARGUMENTS_FIELD: usize = 48;
const ENVIRONMENT_FIELD: usize = 50;

/// Removes secrets from `/proc/PID/environ` and `/proc/PID/cmdline`.
///
/// Variables for which `is_secret(name, value)` holds stay available through [`std::env`]. Each of
/// `values` is overwritten where it is an argument or follows `=` in one, also for
/// [`std::env::args`].
///
/// # Errors
/// If the process has a second thread, or cannot write to its own memory through `/proc`.
pub fn conceal_secrets(is_secret: impl Fn(&str, &str) -> bool, values: &[&str]) -> io::Result<()> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    if field(&stat, THREADS_FIELD)? != 1 {
        return Err(io::Error::other("the process has several threads"));
    }
    let memory = File::options().write(true).open("/proc/self/mem")?;
    let mut arguments = fs::read("/proc/self/cmdline")?;
    for argument in arguments.split_mut(|byte| *byte == 0) {
        values.iter().for_each(|value| mask(argument, value.as_bytes()));
    }
    memory.write_all_at(&arguments, field(&stat, ARGUMENTS_FIELD)?)?;
    let mut variables = fs::read("/proc/self/environ")?;
    for variable in variables.split_mut(|byte| *byte == 0) {
        let equals = variable.iter().position(|byte| *byte == b'=');
        let Some(equals) = equals.filter(|equals| *equals > 0) else { continue };
        let name = OsStr::from_bytes(&variable[..equals]);
        let value = OsStr::from_bytes(&variable[equals + 1..]);
        if is_secret(&name.to_string_lossy(), &value.to_string_lossy()) {
            // If a name is repeated, its first value counts.
            if let Some(value) = std::env::var_os(name) {
                // Copies it to the heap, out of the memory that `/proc` shows and that is
                // overwritten below.
                sys::set_variable(name, &value);
            }
            variable.fill(0);
        }
    }
    memory.write_all_at(&variables, field(&stat, ENVIRONMENT_FIELD)?)
}

fn mask(argument: &mut [u8], value: &[u8]) {
    let Some(before) = argument.strip_suffix(value) else { return };
    if before.is_empty() || before.ends_with(b"=") {
        let start = before.len();
        argument[start..].fill(b'*');
    }
}

fn field(stat: &str, number: usize) -> io::Result<u64> {
    // The second field is the program's name, which may contain anything. `rest` starts at the
    // third.
    let rest = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
    let value = rest.split_whitespace().nth(number - 3).and_then(|text| text.parse().ok());
    value.filter(|value| *value > 0).ok_or_else(|| io::ErrorKind::Unsupported.into())
}
