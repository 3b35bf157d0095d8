//! A method keeps its arguments exactly as long as a plain `async fn` does. Permits and guards
//! rely on that.

use std::{
    pin::pin,
    sync::mpsc::{Sender, channel},
    task::{Context, Waker},
};

use bbb_dyn_async::dyn_async;

/// Sends its name when it is dropped.
struct Guard(&'static str, Sender<&'static str>);

impl Drop for Guard {
    fn drop(&mut self) {
        _ = self.1.send(self.0);
    }
}

#[dyn_async]
trait Boxed {
    async fn call(self: Box<Self>, a: Guard, b: Guard, c: (Guard, Guard), d: Guard);
}

#[dyn_async]
impl Boxed for Guard {
    async fn call(self: Box<Self>, _: Guard, _b: Guard, (_c, _): (Guard, Guard), mut d: Guard) {
        d.0 = "changed";
    }
}

impl Guard {
    async fn plain(self, _: Guard, _b: Guard, (_c, _): (Guard, Guard), mut d: Guard) {
        d.0 = "changed";
    }
}

fn finish(call: impl Future) {
    assert!(pin!(call).poll(&mut Context::from_waker(Waker::noop())).is_ready());
}

#[test]
fn arguments_are_dropped_as_in_an_async_fn() {
    let (log, dropped) = channel();
    let guards = || ["self", "a", "b", "c0", "c1", "d"].map(|name| Guard(name, log.clone()));

    let [receiver, a, b, c0, c1, d] = guards();
    finish(receiver.plain(a, b, (c0, c1), d));
    let expected = Vec::from_iter(dropped.try_iter());

    let [receiver, a, b, c0, c1, d] = guards();
    let call = (Box::new(receiver) as Box<dyn Boxed>).call(a, b, (c0, c1), d);
    assert_eq!(dropped.try_iter().count(), 0);
    finish(call);
    assert_eq!(Vec::from_iter(dropped.try_iter()), expected);
}
