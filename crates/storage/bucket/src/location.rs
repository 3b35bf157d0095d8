//! Parses the value of `--bucket`.

use std::{fmt, path::PathBuf, str::FromStr};

use object_store::path::Path;

/// A bucket and the prefix of all keys in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketLocation {
    /// A bucket of an S3-compatible server.
    S3 {
        /// The name of the bucket, as in `s3://NAME/PREFIX`.
        bucket: String,
        /// The prefix of all keys; may be empty.
        prefix: Path,
    },
    /// A folder that all nodes see, such as one of a network file system.
    Folder(PathBuf),
}

/// Why a bucket location is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    /// The bucket name is missing.
    #[error("'{0}' names no bucket; write name, s3://name/prefix or file:///folder")]
    Empty(String),
    /// The bucket name has invalid characters or an invalid length.
    #[error("'{0}' is not a bucket name: use 3 to 63 letters, digits, dots and hyphens")]
    Name(String),
    /// Could be a bucket with a prefix or a relative folder.
    #[error(
        "'{0}' is ambiguous; write s3://{0} for a bucket with a prefix, or a folder's absolute path"
    )]
    PrefixWithoutScheme(String),
    /// The URL of a server instead of a bucket.
    #[error("the server's URL belongs in --endpoint; write --endpoint=https://HOST --bucket=NAME")]
    ServerUrl,
    /// The prefix has empty or dotted segments.
    #[error("prefix '{0}' has empty or dotted segments")]
    Prefix(String),
    /// An unsupported scheme.
    #[error("'{0}://' is not supported; use s3:// or file://")]
    Scheme(String),
    /// The folder's path is not absolute.
    #[error("'{0}' is not an absolute path; write file:///folder")]
    RelativeFolder(String),
}

impl FromStr for BucketLocation {
    type Err = LocationError;

    fn from_str(text: &str) -> Result<Self, LocationError> {
        let text = text.trim();
        if text.starts_with('/') {
            return Ok(Self::Folder(text.into()));
        }
        let Some((scheme, rest)) = text.split_once(':') else { return without_scheme(text) };
        match scheme.to_ascii_lowercase().as_str() {
            "s3" => {
                let rest = rest.strip_prefix("//").or(rest.strip_prefix('/')).unwrap_or(rest);
                match rest.split_once('/').unwrap_or((rest, "")) {
                    ("", _) => Err(LocationError::Empty(text.to_owned())),
                    (bucket, prefix) => s3(bucket, prefix),
                }
            }
            // The three forms of a local path in RFC 8089.
            "file" => {
                match rest.strip_prefix("//localhost").or(rest.strip_prefix("//")).unwrap_or(rest) {
                    folder if folder.starts_with('/') => Ok(Self::Folder(folder.into())),
                    _ => Err(LocationError::RelativeFolder(text.to_owned())),
                }
            }
            "http" | "https" => Err(LocationError::ServerUrl),
            _ if rest.starts_with("//") => Err(LocationError::Scheme(scheme.to_owned())),
            _ => Err(LocationError::Empty(text.to_owned())),
        }
    }
}

fn without_scheme(text: &str) -> Result<BucketLocation, LocationError> {
    match text.trim_end_matches('/') {
        "" => Err(LocationError::Empty(text.to_owned())),
        name if name.starts_with(['.', '~']) => Err(LocationError::RelativeFolder(text.to_owned())),
        name if name.contains('/') => Err(LocationError::PrefixWithoutScheme(name.to_owned())),
        name => s3(name, ""),
    }
}

fn s3(bucket: &str, prefix: &str) -> Result<BucketLocation, LocationError> {
    // Servers other than Amazon's take capitals and underscores too.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if !(3..=63).contains(&bucket.len()) || !bucket.chars().all(is_plain) {
        return Err(LocationError::Name(bucket.to_owned()));
    }
    let trimmed = prefix.strip_suffix('/').unwrap_or(prefix);
    let prefix = Path::parse(trimmed).map_err(|_| LocationError::Prefix(prefix.to_owned()))?;
    Ok(BucketLocation::S3 { bucket: bucket.to_owned(), prefix })
}

impl fmt::Display for BucketLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::S3 { bucket, prefix } if prefix.as_ref().is_empty() => {
                write!(f, "s3://{bucket}")
            }
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::Folder(folder) => write!(f, "file://{}", folder.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_location_forms() {
        let shown =
            |text: &str| text.parse::<BucketLocation>().map(|location| location.to_string());
        assert_eq!(shown("builds").unwrap(), "s3://builds");
        assert_eq!(shown("s3://builds").unwrap(), "s3://builds");
        assert_eq!(shown("s3://builds/").unwrap(), "s3://builds");
        assert_eq!(shown("s3://builds/team/cache/").unwrap(), "s3://builds/team/cache");
        assert_eq!(shown("file:///mnt/shared").unwrap(), "file:///mnt/shared");
        for typed in ["s3:/builds", "s3:builds", "S3://builds", " builds/\r"] {
            assert_eq!(shown(typed).unwrap(), "s3://builds", "{typed}");
        }
        for typed in ["/data/bucket", "file:/data/bucket", "FILE://localhost/data/bucket"] {
            assert_eq!(shown(typed).unwrap(), "file:///data/bucket", "{typed}");
        }
    }

    #[test]
    fn invalid_location_gives_a_one_line_reason() {
        for (text, says) in [
            ("", "names no bucket"),
            ("s3://", "names no bucket"),
            ("s3:///prefix", "names no bucket"),
            ("ab", "3 to 63"),
            ("my bucket", "3 to 63"),
            ("builds/team", "s3://builds/team"),
            ("s3://builds/a//b", "empty or dotted"),
            ("s3://builds/../b", "empty or dotted"),
            ("gs://builds", "'gs://' is not supported"),
            ("file://shared/dir", "not an absolute path"),
            ("./bucket", "not an absolute path"),
            ("~/bucket", "not an absolute path"),
            ("https://s3.example.org/builds", "--endpoint"),
            ("file://dir", "not an absolute path"),
        ] {
            let error = text.parse::<BucketLocation>().unwrap_err().to_string();
            assert!(error.contains(says) && !error.contains('\n'), "{text}: {error}");
        }
    }
}
