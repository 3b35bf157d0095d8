//! Parses the value of `--bucket` into an S3, Google or Azure bucket with a key prefix, or a
//! folder.

use std::{fmt, path::PathBuf, str::FromStr};

use object_store::path::Path;

use crate::Cloud;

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
    /// A bucket of Google Cloud Storage or a container of Azure Blob Storage.
    Cloud {
        /// Which of the two.
        cloud: Cloud,
        /// The name of the bucket or container, as in `gs://NAME/PREFIX`.
        bucket: String,
        /// The prefix of all keys; may be empty.
        prefix: Path,
    },
    /// A folder that all nodes see, such as one of a network file system.
    Folder(PathBuf),
}

impl BucketLocation {
    /// The prefix of all keys.
    pub fn prefix(&self) -> Path {
        match self {
            Self::S3 { prefix, .. } | Self::Cloud { prefix, .. } => prefix.clone(),
            Self::Folder(_) => Path::default(),
        }
    }

    /// Whether it is a folder.
    pub const fn is_folder(&self) -> bool {
        matches!(self, Self::Folder(_))
    }

    /// The cloud, unless this is an S3 bucket or a folder.
    pub const fn cloud(&self) -> Option<Cloud> {
        match self {
            Self::Cloud { cloud, .. } => Some(*cloud),
            Self::S3 { .. } | Self::Folder(_) => None,
        }
    }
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
    /// The name cannot be that of a bucket of Google Cloud Storage.
    #[error(
        "'{0}' is not a bucket name: use 3 to 222 small letters, digits, dots, hyphens and underscores"
    )]
    GoogleName(String),
    /// The name cannot be that of a container of Azure Blob Storage.
    #[error(
        "'{0}' is not a container name: use 3 to 63 small letters, digits and hyphens; the account belongs in AZURE_STORAGE_ACCOUNT"
    )]
    AzureName(String),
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
    #[error("'{0}://' is not supported; use s3://, gs://, az:// or file://")]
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
        let path = rest.strip_prefix("//").or(rest.strip_prefix('/')).unwrap_or(rest);
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        match scheme.to_ascii_lowercase().as_str() {
            "s3" | "gs" | "az" if bucket.is_empty() => Err(LocationError::Empty(text.to_owned())),
            "s3" => s3(bucket, prefix),
            "gs" => in_cloud(Cloud::Google, bucket, prefix),
            "az" => in_cloud(Cloud::Azure, bucket, prefix),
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
    Ok(BucketLocation::S3 { bucket: bucket.to_owned(), prefix: parse_prefix(prefix)? })
}

fn in_cloud(cloud: Cloud, bucket: &str, prefix: &str) -> Result<BucketLocation, LocationError> {
    let fits = |max_len: usize, signs: &str| {
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || signs.contains(c);
        (3..=max_len).contains(&bucket.len()) && bucket.chars().all(is_plain)
    };
    match cloud {
        Cloud::Google if !fits(222, ".-_") => Err(LocationError::GoogleName(bucket.to_owned())),
        Cloud::Azure if !fits(63, "-") => Err(LocationError::AzureName(bucket.to_owned())),
        _ => Ok(BucketLocation::Cloud {
            cloud,
            bucket: bucket.to_owned(),
            prefix: parse_prefix(prefix)?,
        }),
    }
}

fn parse_prefix(prefix: &str) -> Result<Path, LocationError> {
    let trimmed = prefix.strip_suffix('/').unwrap_or(prefix);
    Path::parse(trimmed).map_err(|_| LocationError::Prefix(prefix.to_owned()))
}

impl fmt::Display for BucketLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, bucket, prefix) = match self {
            Self::S3 { bucket, prefix } => ("s3", bucket, prefix),
            Self::Cloud { cloud, bucket, prefix } => (cloud.scheme(), bucket, prefix),
            Self::Folder(folder) => return write!(f, "file://{}", folder.display()),
        };
        let slash = if prefix.as_ref().is_empty() { "" } else { "/" };
        write!(f, "{scheme}://{bucket}{slash}{prefix}")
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
        assert_eq!(shown("GS://my_builds.example/a/").unwrap(), "gs://my_builds.example/a");
        assert_eq!(shown("az://builds/").unwrap(), "az://builds");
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
            ("gcs://builds", "'gcs://' is not supported; use s3://, gs://, az://"),
            ("gs://", "names no bucket"),
            ("gs://Builds", "small letters"),
            ("az://builds@team.blob.core.windows.net", "AZURE_STORAGE_ACCOUNT"),
            ("az://builds/a//b", "empty or dotted"),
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
