//! The hook through which a simulation controls tasks. A real node sets no `TaskHost`.

use std::{cell::RefCell, pin::Pin, rc::Rc};

thread_local! {
    static HOST: RefCell<Option<Rc<dyn TaskHost>>> = const { RefCell::new(None) };
}

/// A task on its way to the runtime.
pub type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Intercepts the tasks that are spawned on a thread.
pub trait TaskHost {
    /// Returns the task to spawn in place of `task`.
    fn wrap_task(&self, task: BoxedTask) -> BoxedTask;

    /// Records that a task panicked.
    fn panicked(&self, message: String);
}

/// Sets this thread's host and returns the previous one.
pub fn replace_host(host: Option<Rc<dyn TaskHost>>) -> Option<Rc<dyn TaskHost>> {
    HOST.replace(host)
}

pub(crate) fn current() -> Option<Rc<dyn TaskHost>> {
    HOST.with_borrow(Clone::clone)
}
