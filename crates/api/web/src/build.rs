//! The routes of one build's pages, of the comparison of two builds, and of the builds of one CI
//! job.
//!
//! A build has two sources, and either may be absent: the client's build events, and the rows that
//! the cluster recorded for its requests. `invocation` joins them, `frame` draws the heading, and
//! each tab has a module. A `get_shareable` route also opens by a share link, which grants access
//! to one build without a sign-in.

mod action_list;
mod attachment;
mod attempts;
mod bazel_errors;
mod cache;
mod call;
mod candidates;
mod compare;
mod counts;
mod details;
mod differences;
mod failures;
mod files;
mod frame;
mod group;
mod invocation;
mod labels;
mod log;
mod markdown_report;
mod masking;
mod next_steps;
mod overview;
mod paging;
mod progress;
mod repeat;
mod similar;
mod target_log;
mod targets;
mod test_clues;
mod test_detail;
mod test_list;
#[cfg(test)]
mod tests;
mod time_spent;
mod timeline_loader;
mod timing;
mod why_ran;

use self::invocation::Invocation;
use crate::request::{PageRequest, PageResult};
use crate::routes::{Handler, Routes};

pub(crate) fn routes(routes: &mut Routes) {
    routes.asset(frame::CSS);
    routes.asset(timing::SCRIPT);
    routes.asset(timing::CANVAS_SCRIPT);
    routes.get_shareable("/i/{id}", with_build(overview::page));
    routes.get_shareable("/invocation/{id}", with_build(overview::page));
    routes.get_shareable("/i/{id}.md", markdown_report::page);
    routes.get_shareable("/invocation/{id}.md", markdown_report::page);
    routes.get_shareable("/i/{id}/log", with_build(log::console));
    routes.get_shareable("/i/{id}/log/raw", with_build(log::download));
    routes.get("/i/{id}/log/target", target_log::page);
    routes.get_shareable("/i/{id}/targets", with_build(targets::page));
    routes.get_shareable("/i/{id}/tests", with_build(test_list::page));
    routes.get_shareable("/i/{id}/test", with_build(test_detail::page));
    routes.get_shareable("/i/{id}/actions", with_build(action_list::page));
    routes.get_shareable("/i/{id}/actions/{hash}", with_build(action_list::open));
    routes.get_shareable("/i/{id}/timing", with_build(timing::page));
    routes.get_shareable("/i/{id}/timeline", with_build(timing::chart_data));
    routes.get_shareable("/i/{id}/cache", with_build(cache::page));
    routes.get_shareable("/i/{id}/files", with_build(files::page));
    routes.get_shareable("/i/{id}/files/{hash}", with_build(log::file));
    routes.get_shareable("/i/{id}/files/{hash}/raw", with_build(files::download));
    routes.get_shareable("/i/{id}/details", with_build(details::page));
    routes.get("/i/{id}/vs", with_build(candidates::page));
    routes.get("/i/{id}/vs/{other}", compare::page);
    routes.get("/g/{group}", group::page);
}

/// The id of the build `{id}`, and when it began, in Unix milliseconds.
pub(crate) async fn id_and_start(request: &PageRequest) -> crate::error::Result<(String, u64)> {
    let build = Invocation::load_for(request).await?;
    let build = build.ok_or_else(|| frame::unknown(request.param("id")))?;
    Ok((build.id().to_owned(), build.start_ms()))
}

/// Loads the build `{id}` for `page`, or shows the page that waits for it.
fn with_build<F>(page: fn(PageRequest, Invocation) -> F) -> impl Handler
where
    F: Future<Output = PageResult> + Send + 'static,
{
    move |request: PageRequest| async move {
        match Invocation::load_for(&request).await? {
            Some(build) => page(request, build).await,
            None => frame::waiting(&request),
        }
    }
}
