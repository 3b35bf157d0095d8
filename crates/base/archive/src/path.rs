//! The validated path of an archive's entry, as `TreeValidator` passes it to a `Sink`.

use std::fmt;

use bbb_reapi::FileName;

/// A validated path relative to the archive's root. The empty path is the root.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryPath(Vec<FileName>);

impl EntryPath {
    /// Parses a path, ignoring `.` and empty segments as in `./a` and `a/`.
    ///
    /// # Errors
    /// If the path is absolute, too long, too deep or not UTF-8, or contains `..` or NUL.
    pub fn parse(path: &[u8], max_bytes: usize, max_depth: usize) -> Result<Self, String> {
        if path.len() > max_bytes {
            return Err(format!("has a path of more than {max_bytes} bytes"));
        }
        let path = str::from_utf8(path).map_err(|_| "has a path that is not UTF-8")?;
        if path.starts_with('/') {
            return Err("has an absolute path".into());
        }
        let segments = path.split('/').filter(|segment| !matches!(*segment, "" | "."));
        let names: Result<Vec<FileName>, _> = segments
            .map(|segment| match segment {
                ".." => Err("has a path with '..'".to_owned()),
                _ => FileName::new(segment)
                    .map_err(|invalid| format!("has a path segment that {}", invalid.what)),
            })
            .collect();
        let names = names?;
        if names.len() > max_depth {
            return Err(format!("is more than {max_depth} directories deep"));
        }
        Ok(Self(names))
    }

    /// The path's components.
    pub fn names(&self) -> &[FileName] {
        &self.0
    }

    /// The first `count` components.
    pub(super) fn prefix(&self, count: usize) -> Self {
        Self(self.0.iter().take(count).cloned().collect())
    }

    /// Whether a symlink at this path to `target` stays within the root. The check is lexical: it
    /// does not follow other symlinks.
    pub(super) fn link_stays_inside(&self, target: &str) -> bool {
        let mut depth = self.0.len().saturating_sub(1);
        if target.starts_with('/') {
            return false;
        }
        target.split('/').all(|segment| match segment {
            "" | "." => true,
            ".." => match depth.checked_sub(1) {
                Some(up) => {
                    depth = up;
                    true
                }
                None => false,
            },
            _ => {
                depth += 1;
                true
            }
        })
    }
}

impl fmt::Display for EntryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, name) in self.0.iter().enumerate() {
            let slash = if index == 0 { "" } else { "/" };
            write!(f, "{slash}{}", name.as_str())?;
        }
        Ok(())
    }
}

impl fmt::Debug for EntryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}
