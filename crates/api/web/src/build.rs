//! The routes of one build's pages, of the comparison of two builds, and of the builds of one CI job.
//!
//! A build has two sources, and either may be absent: the client's build events, and the rows that the cluster
//! recorded for its requests. `invocation` joins them, `frame` draws the heading, and each tab has a module. A route
//! that is `shared` also opens by a share link.

mod action_list;
mod attachment;
mod attempts;
mod bazel_errors;
mod cache;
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
mod list;
mod log;
mod markdown_report;
mod next_steps;
mod overview;
mod progress;
mod repeat;
mod similar;
mod targets;
mod test_detail;
mod test_findings;
mod test_list;
#[cfg(test)]
mod tests;
mod time_spent;
mod timeline_loader;
mod timing;
mod why_ran;

use self::invocation::Invocation;
use crate::routes::{Handler, Routes};
use crate::visit::{Answer, Visit};

pub(crate) fn routes(routes: &mut Routes) {
    routes.asset(frame::CSS);
    routes.asset(timing::SCRIPT);
    routes.asset(timing::CANVAS_SCRIPT);
    routes.shared("/i/{id}", of_build(overview::page));
    routes.shared("/invocation/{id}", of_build(overview::page));
    routes.shared("/i/{id}.md", markdown_report::page);
    routes.shared("/invocation/{id}.md", markdown_report::page);
    routes.shared("/i/{id}/log", of_build(log::console));
    routes.shared("/i/{id}/log/raw", of_build(log::download));
    routes.shared("/i/{id}/targets", of_build(targets::page));
    routes.shared("/i/{id}/tests", of_build(test_list::page));
    routes.shared("/i/{id}/test", of_build(test_detail::page));
    routes.shared("/i/{id}/actions", of_build(action_list::page));
    routes.shared("/i/{id}/actions/{hash}", of_build(action_list::open));
    routes.shared("/i/{id}/timing", of_build(timing::page));
    routes.shared("/i/{id}/timeline", of_build(timing::chart_data));
    routes.shared("/i/{id}/cache", of_build(cache::page));
    routes.shared("/i/{id}/files", of_build(files::page));
    routes.shared("/i/{id}/files/{hash}", of_build(log::file));
    routes.shared("/i/{id}/files/{hash}/raw", of_build(files::download));
    routes.shared("/i/{id}/details", of_build(details::page));
    routes.get("/i/{id}/vs", of_build(candidates::page));
    routes.get("/i/{id}/vs/{other}", compare::page);
    routes.get("/g/{group}", group::page);
}

/// Loads the build `{id}` for `page`, or shows the page that waits for it.
fn of_build<F>(page: fn(Visit, Invocation) -> F) -> impl Handler
where
    F: Future<Output = Answer> + Send + 'static,
{
    move |visit: Visit| async move {
        match Invocation::load_for(&visit).await? {
            Some(build) => page(visit, build).await,
            None => frame::waiting(&visit),
        }
    }
}
