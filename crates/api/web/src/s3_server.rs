//! The address of the bucket's server, which the page `/data/tools` puts into SQL for other tools.

/// How the node reaches its S3 bucket.
#[derive(Clone, Debug)]
pub struct S3Server {
    /// The URL of a server other than Amazon's.
    pub endpoint: Option<String>,
    /// The region of the bucket, such as `us-east-1`.
    pub region: String,
    /// Whether the bucket is part of the host name.
    pub virtual_hosted_style: bool,
}
