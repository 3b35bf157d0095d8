//! Restarts a service that has fallen back to loopback because its machine had no address yet.
//! Otherwise no client would reach it until somebody restarted it.

use std::time::Duration;

use bbb_flags::{Flags, Machine, Settings};
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_secs(3);

/// Runs `node` with `settings`. Once `--listen` gives another address, stops it gracefully and
/// fails, so that systemd starts it again.
///
/// # Errors
/// Then, and if the node fails.
pub async fn supervise(
    flags: &Flags,
    settings: Settings,
    node: impl AsyncFnOnce(Settings) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let may_change = settings.listen.ip().is_loopback()
        && flags.listen.as_ref().is_none_or(|host| host.contains("{{"))
        && std::env::var_os("NOTIFY_SOCKET").is_some();
    let mut node = Box::pin(node(settings));
    let has_address = || {
        let settings =
            Machine::of_host().ok().and_then(|machine| Settings::resolve(flags, &machine).ok());
        settings.is_some_and(|settings| !settings.listen.ip().is_loopback())
    };
    let address_comes = async {
        while !has_address() {
            sleep(CHECK_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        outcome = &mut node => return outcome,
        () = address_comes, if may_change => {}
    }
    kill_process(getpid(), Signal::TERM)?;
    node.await?;
    anyhow::bail!("the machine has got an address; the node starts again to listen there")
}
