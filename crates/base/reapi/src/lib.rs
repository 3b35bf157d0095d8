//! Remote Execution API messages and their validated domain types.
//!
//! [`proto`] re-exports the generated protobuf types. The layers below gRPC use the validated
//! types: [`Action`], [`Command`], [`Directory`], [`OutputPath`], [`BlobResource`]. Their parsers
//! enforce the API's rules, reject malicious input and name the invalid field.
//!
//! This crate knows nothing about gRPC, storage or files.

mod action;
mod command;
mod command_kind;
mod digest;
mod directory;
#[cfg(any(test, feature = "hostile"))]
pub mod hostile;
mod invalid;
mod log;
mod metadata;
pub mod parts;
mod path;
mod resource;
mod result;
mod source_file;
mod time;
mod tree;

pub mod proto;
pub mod status;

pub use action::Action;
pub use bbb_platform::decimal;
pub use command::{Command, Output, OutputDirectoryFormat, Outputs, Properties};
pub use command_kind::CommandKind;
pub use digest::{
    ToProto, digest, function_code, function_from_code, requested_function, required_digest,
};
pub use directory::{Directory, DirectoryNode, FileNode, NodeProperties, SymlinkNode};
pub use invalid::Invalid;
pub use log::{Channel, LogHost, LogId, LogResource, LogWriteResource};
pub use metadata::{REQUEST_METADATA_HEADER, RequestMetadata, TICKET_HEADER};
pub use path::{FileName, OutputPath};
pub use resource::{BlobResource, Compressor, Resource, UploadResource};
pub use result::{MAX_RESULT_BYTES, accept_result};
pub use time::{duration, timestamp, to_duration, to_system_time, to_timestamp};
pub use tree::{Tree, TreeBuilder};
