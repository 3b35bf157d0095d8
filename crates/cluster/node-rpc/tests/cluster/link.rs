//! A TCP proxy in front of a node, which tests can hang or cut.

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bbb_lifecycle::TaskGroup;
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    sync::watch,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Data is forwarded.
    Whole,
    /// Connections are accepted, but no data is forwarded.
    Hung,
    /// Existing and new connections are closed.
    Cut,
}

pub(crate) struct Link {
    pub(crate) address: SocketAddr,
    state: watch::Sender<State>,
    connections: Arc<AtomicUsize>,
}

impl Link {
    /// Starts a proxy to `node`.
    pub(crate) async fn to(node: SocketAddr, tasks: &TaskGroup) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, state) = watch::channel(State::Whole);
        let stop = tasks.stop();
        let owner = tasks.clone();
        let connections = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&connections);
        tasks.spawn("link", async move {
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted.unwrap().0,
                    () = stop.requested() => return,
                };
                count.fetch_add(1, Ordering::Relaxed);
                let state = state.clone();
                let stop = owner.stop();
                owner.spawn("wire", async move {
                    tokio::select! {
                        () = carry(accepted, node, state) => {}
                        () = stop.requested() => {}
                    }
                });
            }
        });
        Self { address, state: sender, connections }
    }

    /// How many connections have been accepted.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, state: State) {
        self.state.send_replace(state);
    }
}

async fn carry(mut from: TcpStream, node: SocketAddr, mut state: watch::Receiver<State>) {
    if state.wait_for(|state| *state != State::Hung).await.is_err() || *state.borrow() == State::Cut
    {
        return;
    }
    from.set_nodelay(true).unwrap();
    let Ok(mut to) = TcpStream::connect(node).await else { return };
    to.set_nodelay(true).unwrap();
    // The copy keeps its buffered bytes during a hang, so the connection resumes afterwards.
    let mut copy = pin!(io::copy_bidirectional(&mut from, &mut to));
    loop {
        let now = *state.borrow_and_update();
        if now == State::Cut {
            return;
        }
        tokio::select! {
            biased;
            changed = state.changed() => if changed.is_err() { return },
            _ = &mut copy, if now == State::Whole => return,
        }
    }
}
