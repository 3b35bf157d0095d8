//! A *bundle* is one blob with several small files of a folder. It stands for them in the input
//! tree of a call, because a store spends more on a small blob than a checkout does on a file.
//!
//! A bundle is a sequence of members. Each is a line `MODE SIZE TIME NAME` that ends with a NUL,
//! and then the content. The mode is `x` or `-`, and the time is Unix nanoseconds or `-`.

use std::{
    io::Write as _,
    ops::Range,
    time::{Duration, SystemTime},
};

/// The names of bundles begin with this, and those of other sent files must not.
pub const BUNDLE_PREFIX: &str = ".bbb-bundle-";

/// The largest bundle. An edit of one member sends all of it again.
pub const MAX_BUNDLE_BYTES: u64 = 64 << 10;

/// The longest line of a member, without its name.
const MAX_LINE_BYTES: u64 = 64;

/// A file in a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member<'a> {
    /// Its name in the bundle's folder, not validated.
    pub name: &'a str,
    /// The length of its content.
    pub size_bytes: u64,
    /// Whether it has the executable bit.
    pub is_executable: bool,
    /// Its modification time, if it declares one.
    pub modified: Option<SystemTime>,
}

impl<'a> Member<'a> {
    /// The most that it adds to a bundle. Its time does not change that.
    pub const fn max_bytes(&self) -> u64 {
        MAX_LINE_BYTES + self.name.len() as u64 + self.size_bytes
    }

    /// Appends what comes before the content.
    pub fn write_line(&self, bundle: &mut Vec<u8>) {
        let Self { name, size_bytes, .. } = self;
        let mode = if self.is_executable { 'x' } else { '-' };
        let _infallible = match self.modified {
            Some(time) => {
                let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                write!(bundle, "{mode} {size_bytes} {} {name}\0", time.as_nanos())
            }
            None => write!(bundle, "{mode} {size_bytes} - {name}\0"),
        };
    }

    /// The members of `bundle`, each with the place of its content. `None` if it is malformed.
    pub fn all_in(bundle: &'a [u8]) -> Option<Vec<(Self, Range<usize>)>> {
        let mut members = Vec::new();
        let mut start = 0;
        while start < bundle.len() {
            let end = start + bundle[start..].iter().position(|byte| *byte == 0)?;
            let member = Self::parse_line(str::from_utf8(&bundle[start..end]).ok()?)?;
            start = (end + 1).checked_add(member.size_bytes.try_into().ok()?)?;
            members.push((member, end + 1..start));
        }
        (start == bundle.len()).then_some(members)
    }

    fn parse_line(line: &'a str) -> Option<Self> {
        let mut fields = line.splitn(4, ' ');
        let is_executable = fields.next()? == "x";
        let size_bytes = fields.next()?.parse().ok()?;
        let modified = match fields.next()? {
            "-" => None,
            nanoseconds => {
                let nanoseconds: u128 = nanoseconds.parse().ok()?;
                let seconds = (nanoseconds / 1_000_000_000).try_into().ok()?;
                let time = Duration::new(seconds, (nanoseconds % 1_000_000_000) as u32);
                Some(SystemTime::UNIX_EPOCH.checked_add(time)?)
            }
        };
        Some(Self { name: fields.next()?, size_bytes, is_executable, modified })
    }
}
