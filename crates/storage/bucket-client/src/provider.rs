//! [`Cloud`], the choice between Google Cloud Storage and Azure Blob Storage, with each one's URL
//! scheme, and the names of its role, permissions and credential variable for error messages.

use std::fmt;

/// An object store with an API other than S3's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    /// Google Cloud Storage, `gs://`.
    Google,
    /// Azure Blob Storage, `az://`.
    Azure,
}

impl Cloud {
    /// The scheme of `--bucket`.
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::Google => "gs",
            Self::Azure => "az",
        }
    }

    /// The role that allows all requests of a node.
    pub const fn role(self) -> &'static str {
        match self {
            Self::Google => "roles/storage.objectUser",
            Self::Azure => "Storage Blob Data Contributor",
        }
    }

    /// The variable that usually holds or names lasting credentials.
    pub const fn key_variable(self) -> &'static str {
        match self {
            Self::Google => "GOOGLE_APPLICATION_CREDENTIALS",
            Self::Azure => "AZURE_STORAGE_KEY",
        }
    }

    /// This cloud's name for a permission of S3, such as `s3:GetObject`.
    pub fn permission(self, of_s3: &str) -> &'static str {
        let (google, azure) = match of_s3 {
            "s3:ListBucket" => ("storage.objects.list", "blobs/read"),
            "s3:GetObject" => ("storage.objects.get", "blobs/read"),
            "s3:DeleteObject" => ("storage.objects.delete", "blobs/delete"),
            "s3:AbortMultipartUpload" => ("storage.multipartUploads.abort", "blobs/write"),
            _ => ("storage.objects.create", "blobs/write"),
        };
        match self {
            Self::Google => google,
            Self::Azure => azure,
        }
    }
}

impl fmt::Display for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Google => "Google Cloud Storage",
            Self::Azure => "Azure Blob Storage",
        })
    }
}
