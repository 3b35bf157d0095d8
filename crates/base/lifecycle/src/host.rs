//! A thread-local hook through which the simulation (`bbb-sim`) wraps every task of a `TaskGroup`,
//! to suspend or kill a simulated node. A real node sets no [`TaskHost`].

use std::{cell::RefCell, pin::Pin, rc::Rc};

thread_local! {
    static HOST: RefCell<Option<Rc<dyn TaskHost>>> = const { RefCell::new(None) };
}

/// A task that is about to be spawned.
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
