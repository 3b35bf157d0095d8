//! Builds the filter of the node's log from the directives of `--loglevel`.
//!
//! A directive is `LEVEL` or `TARGET=LEVEL`. It selects the lines whose module path starts with the
//! target. The longest matching target decides, and of equal targets the last. Crate names are
//! therefore part of the command line, and the names of released versions must keep selecting their
//! lines.

use tracing_subscriber::{EnvFilter, filter::ParseError};

/// Libraries that log each frame or connection at the level debug.
const NOISY_LIBRARIES: [&str; 7] =
    ["h2", "hyper", "hyper_util", "reqwest", "rustls", "tonic", "tower"];

/// `fuser` warns of every kind of request that is refused on purpose, and of each reply to a killed
/// action, so its log is turned off.
const WITHOUT_FUSER: &str = "fuser=off";

/// The path of a crate or module in a released version, and a path that has its lines today.
const RELEASED_PATHS: &[(&str, &str)] = &[
    ("bbb_access::registry", "bbb_access::access_store"),
    ("bbb_asset", "bbb_assets"),
    ("bbb_bucket", "bbb_bucket_client"),
    ("bbb_bucket", "bbb_bucket_format1"),
    ("bbb_bucket", "bbb_bucket_layout"),
    ("bbb_bucket::lifetime::clock", "bbb_bucket_layout::clock"),
    ("bbb_bucket::lifetime::registry", "bbb_bucket_layout::expiry_policies"),
    ("bbb_bucket::packs", "bbb_bucket_packs"),
    ("bbb_bucket_client::folder::partial_uploads", "bbb_bucket_client::folder::leftovers"),
    ("bbb_bucket_layout::registry", "bbb_bucket_layout::expiry_policies"),
    ("bbb_build_events::upkeep", "bbb_build_events::maintenance"),
    ("bbb_cas", "bbb_store"),
    ("bbb_cluster", "bbb_membership"),
    ("bbb_events", "bbb_build_events"),
    ("bbb_explain", "bbb_action_diff"),
    ("bbb_external_worker::link", "bbb_external_worker::client"),
    ("bbb_facts", "bbb_rows"),
    ("bbb_grpc", "bbb_access"),
    ("bbb_grpc", "bbb_port"),
    ("bbb_grpc::access", "bbb_access"),
    ("bbb_grpc::access", "bbb_grpc::early_refusal"),
    ("bbb_grpc::port::acceptor", "bbb_port::acceptor"),
    ("bbb_grpc::port::connection", "bbb_port::connection"),
    ("bbb_grpc::port::failure_log", "bbb_port::failure_log"),
    ("bbb_grpc::tls", "bbb_port::tls"),
    ("bbb_index", "bbb_row_index"),
    ("bbb_journal", "bbb_row_archive"),
    ("bbb_peer", "bbb_node_rpc"),
    ("bbb_record", "bbb_tracker"),
    ("bbb_scheduler::link", "bbb_scheduler::connection"),
    ("bbb_storage", "bbb_store"),
    ("bbb_storage", "bbb_tiers"),
    ("bbb_storage::bucket", "bbb_bucket"),
    ("bbb_storage::disk", "bbb_disk"),
    ("bbb_storage::logs", "bbb_logs"),
    ("bbb_storage::tiered", "bbb_tiers"),
    ("bbb_storage::trees", "bbb_store::trees"),
    ("bbb_worker::bases", "bbb_staging"),
    ("bbb_worker::persistent", "bbb_worker::run::persistent"),
    ("bbb_worker::sandbox_cache", "bbb_worker::run::sandbox_cache"),
    ("bbb_worker::kept_roots", "bbb_worker::outcome::kept_roots"),
    ("bbb_worker::block_groups", "bbb_worker::folder::block_groups"),
    ("bbb_worker::cleanup", "bbb_worker::folder::cleanup"),
    ("bbb_worker::reclaim", "bbb_worker::folder::reclaim"),
    ("bbb_worker::scratch", "bbb_worker::folder::scratch"),
    ("buildbuildbuild::distrust::cold_tools", "bbb_distrust::shortcut_bans"),
    ("buildbuildbuild::distrust::cutoff", "bbb_distrust::distrust"),
    ("buildbuildbuild::estimates", "buildbuildbuild::node::estimates"),
    ("buildbuildbuild::forget", "buildbuildbuild::operator::forget"),
    ("buildbuildbuild::insight", "buildbuildbuild::node::insight"),
    ("buildbuildbuild::membership", "buildbuildbuild::node::membership"),
    ("buildbuildbuild::open_files", "buildbuildbuild::process::open_files"),
    ("buildbuildbuild::service_manager", "buildbuildbuild::process::systemd"),
    ("buildbuildbuild::shutdown", "buildbuildbuild::node::shutdown"),
    ("buildbuildbuild::terminated", "bbb_worker::sigterm"),
];

/// The filter for `directives`, which are separated by commas as in
/// [`Settings::log_filter`](crate::flags::Settings::log_filter).
///
/// # Errors
/// If a directive is malformed.
pub fn build(directives: &str) -> Result<EnvFilter, ParseError> {
    // The user's own directives come last, so that they win over the derived ones.
    let all = [
        vec![WITHOUT_FUSER.into()],
        quiet_libraries(directives),
        translate_released(directives),
        vec![directives.into()],
    ];
    EnvFilter::try_new(all.concat().join(","))
}

/// Directives that keep the level debug to the node's own lines. `debug,h2=debug` still shows
/// frames.
fn quiet_libraries(directives: &str) -> Vec<String> {
    let is_debug = directives.split(',').any(|directive| directive == "debug");
    NOISY_LIBRARIES.iter().filter(|_| is_debug).map(|name| format!("{name}=info")).collect()
}

/// Directives with today's paths, for those of `directives` that have a released path as their
/// target.
fn translate_released(directives: &str) -> Vec<String> {
    let mut levels: Vec<_> =
        directives.split(',').filter_map(|directive| directive.split_once('=')).collect();
    // Two targets may translate to one path. The longer one must come last to win.
    levels.sort_by_key(|(target, _)| target.len());
    let translated = levels.into_iter().flat_map(|(target, level)| {
        // Translate twice, because the modules of the bucket have moved twice.
        let paths = current_paths(target)
            .flat_map(|path| current_paths(&path).collect::<Vec<_>>().into_iter().chain([path]));
        paths.map(move |path| format!("{path}={level}"))
    });
    translated.collect()
}

/// Today's paths of the modules that `target` selected in a released version. Paths that `target`
/// still matches are left out.
fn current_paths(target: &str) -> impl Iterator<Item = String> {
    RELEASED_PATHS.iter().filter_map(move |&(released, current)| {
        if released.starts_with(target) {
            return (!current.starts_with(target)).then(|| current.to_owned());
        }
        let module = target.strip_prefix(released).filter(|rest| rest.starts_with("::"))?;
        Some(format!("{current}{module}"))
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    /// The most verbose level at which the filter for `directives` lets the module at `path` log.
    fn level(directives: &str, path: &str) -> Level {
        let targets: Targets = build(directives).unwrap().to_string().parse().unwrap();
        let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
        levels.into_iter().find(|level| targets.would_enable(path, level)).unwrap()
    }

    #[test]
    fn released_targets_select_the_crates_that_have_their_lines() {
        for (target, path) in [
            ("bbb_access::registry::rules", "bbb_access::access_store::rules"),
            ("bbb_asset", "bbb_assets::git"),
            ("bbb_asset::git", "bbb_assets::git"),
            ("bbb_bucket", "bbb_bucket_packs::sweep"),
            ("bbb_bucket::aws", "bbb_bucket_client::aws::sso"),
            ("bbb_bucket::format", "bbb_bucket_layout::format"),
            ("bbb_bucket::lifetime", "bbb_bucket_layout::clock"),
            ("bbb_bucket::marks", "bbb_bucket::marks"),
            ("bbb_bucket::packs", "bbb_bucket_packs::poll"),
            ("bbb_bucket::packs::sweep", "bbb_bucket_packs::sweep"),
            ("bbb_bucket::read", "bbb_bucket_format1::read"),
            ("bbb_bucket_client::folder::partial_uploads", "bbb_bucket_client::folder::leftovers"),
            ("bbb_bucket_layout::registry", "bbb_bucket_layout::expiry_policies"),
            ("bbb_build_events::upkeep", "bbb_build_events::maintenance"),
            ("bbb_cas", "bbb_store::complete"),
            ("bbb_cas::trees", "bbb_store::trees"),
            ("bbb_cluster", "bbb_membership"),
            ("bbb_event", "bbb_build_events"),
            ("bbb_explain", "bbb_action_diff"),
            ("bbb_external_worker::link", "bbb_external_worker::client"),
            ("bbb_facts", "bbb_rows"),
            ("bbb_grpc", "bbb_access"),
            ("bbb_grpc", "bbb_grpc::execution"),
            ("bbb_grpc", "bbb_port"),
            ("bbb_grpc::access", "bbb_grpc::early_refusal"),
            ("bbb_grpc::port", "bbb_port::connection"),
            ("bbb_grpc::port::acceptor", "bbb_port::acceptor"),
            ("bbb_grpc::tls", "bbb_port::tls"),
            ("bbb_index", "bbb_row_index"),
            ("bbb_journal", "bbb_row_archive"),
            ("bbb_peer::work", "bbb_node_rpc::work"),
            ("bbb_record", "bbb_tracker"),
            ("bbb_storage", "bbb_bucket"),
            ("bbb_storage", "bbb_disk"),
            ("bbb_storage", "bbb_logs"),
            ("bbb_storage", "bbb_store::complete"),
            ("bbb_storage", "bbb_tiers"),
            ("bbb_storage::bucket::retry", "bbb_bucket_client::retry"),
            ("bbb_storage::disk::index", "bbb_disk::index"),
            ("bbb_storage::trees", "bbb_store::trees"),
            ("bbb_storage::tiered", "bbb_tiers"),
            ("buildbuildbuild", "bbb_distrust::shortcut_bans"),
            ("buildbuildbuild::distrust", "bbb_distrust::distrust"),
            ("buildbuildbuild::membership", "buildbuildbuild::node::membership"),
        ] {
            assert_eq!(level(&format!("info,{target}=debug"), path), Level::DEBUG, "{target}");
            assert_eq!(level(&format!("info,{target}=error"), path), Level::ERROR, "{target}");
        }
    }

    #[test]
    fn released_targets_select_no_other_lines() {
        for (target, path) in [
            ("bbb_bucket::packs", "bbb_bucket_client::retry"),
            ("bbb_bucket::retry", "bbb_bucket_packs::sweep"),
            ("bbb_cas::trees", "bbb_store::complete"),
            ("bbb_facts", "bbb_row_index"),
            ("bbb_grpc::execution", "bbb_port"),
            ("bbb_grpc::port", "bbb_access"),
            ("bbb_grpc::port", "bbb_port::tls"),
            ("bbb_grpc::tls", "bbb_port::acceptor"),
            ("bbb_storage::disk", "bbb_bucket"),
            ("bbb_store", "bbb_tiers"),
        ] {
            assert_eq!(level(&format!("info,{target}=debug"), path), Level::INFO, "{target}");
        }
    }

    #[test]
    fn the_longer_target_wins_in_any_order() {
        for directives in
            ["bbb_grpc=debug,bbb_grpc::port=warn", "bbb_grpc::port=warn,bbb_grpc=debug"]
        {
            assert_eq!(level(directives, "bbb_port::acceptor"), Level::WARN, "{directives}");
        }
        assert_eq!(level("bbb=warn,bbb_node=debug", "bbb_node_rpc"), Level::DEBUG);
    }

    #[test]
    fn a_current_name_wins_over_a_released_one() {
        assert_eq!(level("bbb_port=warn,bbb_grpc=debug", "bbb_port"), Level::WARN);
    }

    #[test]
    fn debug_leaves_out_noisy_libraries_unless_they_are_named() {
        assert_eq!(level("debug", "bbb_disk"), Level::DEBUG);
        assert_eq!(level("debug", "h2::codec"), Level::INFO);
        assert_eq!(level("debug,h2=debug", "h2::codec"), Level::DEBUG);
        assert_eq!(level("warn", "h2::codec"), Level::WARN);
        assert_eq!(level("trace", "h2::codec"), Level::TRACE);
    }
}
