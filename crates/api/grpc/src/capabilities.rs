//! The `Capabilities` service. It announces what the caller may do; each possible response is
//! encoded once.

use std::sync::Arc;

use axum::{Router, routing::any};
use bbb_access::Rights;
use bbb_digest::Function;
use bbb_reapi::{
    function_code,
    proto::{
        reapi::{
            ActionCacheUpdateCapabilities, CacheCapabilities, ExecutionCapabilities,
            FastCdc2020Params, GetCapabilitiesRequest, PriorityCapabilities, ServerCapabilities,
            compressor, priority_capabilities::PriorityRange, symlink_absolute_path_strategy,
        },
        semver::SemVer,
    },
};
use bbb_scheduler::PRIORITIES;
use bbb_store::chunking::AVERAGE_CHUNK_BYTES;
use prost::Message as _;

use crate::{
    ServiceContext, Settings, caller,
    context::{instance, undecodable},
    limits::MAX_BATCH_BYTES,
    outage::UploadsFail,
    wire::{Message, Request},
};

/// The full name of the service, as in the paths of its methods.
pub const NAME: &str = "build.bazel.remote.execution.v2.Capabilities";

/// The oldest supported API version. Bazel up to 6 requires exactly this one.
const LOW_API_VERSION: (i32, i32) = (2, 0);

/// The newest supported API version, which introduced `GetChunkMapping`.
const HIGH_API_VERSION: (i32, i32) = (2, 13);

/// The routes of the service.
pub fn routes(context: ServiceContext, settings: &Settings) -> Router {
    // If the response reflects the caller's permissions, Bazel warns instead of failing at its
    // first upload.
    let response = |may_upload: bool, may_execute: bool| {
        let settings = Settings {
            client_results: settings.client_results && may_upload,
            exec_enabled: may_execute,
            ..settings.clone()
        };
        Message::encoded(capabilities(&settings).encode_to_vec())
    };
    let responses = [false, true]
        .map(|may_upload| [false, true].map(|may_execute| response(may_upload, may_execute)));
    let context = Arc::new(context);
    let has_workers = settings.exec_enabled;
    Router::new().route(
        &format!("/{NAME}/GetCapabilities"),
        any(move |request: Request| async move {
            let caller = caller::of(request.extensions());
            let takes_uploads = request.extensions().get::<UploadsFail>().is_none();
            context
                .wire
                .unary(request, async |message| {
                    let request = GetCapabilitiesRequest::decode(message).map_err(undecodable)?;
                    let instance = instance(&request.instance_name)?;
                    let rights = context.authorize(&caller, &instance, Rights::READ)?;
                    let may_upload = takes_uploads && rights.allows_any(Rights::UPLOAD);
                    let may_execute = rights.allows_any(Rights::EXECUTE)
                        && (has_workers || context.gate.expects_workers());
                    Ok(responses[usize::from(may_upload)][usize::from(may_execute)].clone())
                })
                .await
        }),
    )
}

/// The capabilities announced for `settings`.
pub fn capabilities(settings: &Settings) -> ServerCapabilities {
    ServerCapabilities {
        cache_capabilities: Some(cache(settings)),
        execution_capabilities: Some(execution(settings)),
        deprecated_api_version: None,
        low_api_version: Some(version(LOW_API_VERSION)),
        high_api_version: Some(version(HIGH_API_VERSION)),
    }
}

fn cache(settings: &Settings) -> CacheCapabilities {
    let zstd = vec![compressor::Value::Zstd as i32];
    CacheCapabilities {
        digest_functions: functions(),
        action_cache_update_capabilities: Some(ActionCacheUpdateCapabilities {
            update_enabled: settings.client_results,
        }),
        // Only one priority: the store evicts by recency of use.
        cache_priority_capabilities: Some(priorities(0, 0)),
        max_batch_total_size_bytes: MAX_BATCH_BYTES.cast_signed(),
        symlink_absolute_path_strategy: symlink_absolute_path_strategy::Value::Allowed as i32,
        supported_compressors: zstd.clone(),
        supported_batch_update_compressors: zstd,
        max_cas_blob_size_bytes: settings.max_blob_bytes.cast_signed(),
        split_blob_support: true,
        splice_blob_support: true,
        fast_cdc_2020_params: Some(FastCdc2020Params {
            avg_chunk_size_bytes: AVERAGE_CHUNK_BYTES as u64,
            seed: 0,
        }),
        rep_max_cdc_params: None,
    }
}

fn execution(settings: &Settings) -> ExecutionCapabilities {
    ExecutionCapabilities {
        digest_function: function_code(Function::Sha256) as i32,
        exec_enabled: settings.exec_enabled,
        execution_priority_capabilities: Some(priorities(*PRIORITIES.start(), *PRIORITIES.end())),
        supported_node_properties: vec!["unix_mode".into(), "mtime".into()],
        digest_functions: functions(),
    }
}

fn functions() -> Vec<i32> {
    Function::ALL.map(|function| function_code(function) as i32).to_vec()
}

fn priorities(min_priority: i32, max_priority: i32) -> PriorityCapabilities {
    PriorityCapabilities { priorities: vec![PriorityRange { min_priority, max_priority }] }
}

fn version((major, minor): (i32, i32)) -> SemVer {
    SemVer { major, minor, patch: 0, prerelease: String::new() }
}
