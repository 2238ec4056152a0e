//! The I/O backend of the brokers that the bench starts. `CORELOG_RUNTIME_IO` selects it, as it does for `corelogd`.

use std::net::SocketAddr;
use std::sync::OnceLock;

use anyhow::Result;
use corelog::{Client, Profile};
use corelog_broker::config::Config;
use corelog_broker::{ChosenIo, IoBackend};

const VARIABLE: &str = "CORELOG_RUNTIME_IO";

/// Returns `CORELOG_RUNTIME_IO`, if it is set, in the form that [`Config::load`] takes.
pub fn variable() -> Option<(String, String)> {
    Some((VARIABLE.into(), std::env::var(VARIABLE).ok()?))
}

/// Chooses the I/O backend. Fails if `CORELOG_RUNTIME_IO` has an invalid value, or requires io_uring on a host that
/// lacks it.
pub fn choose() -> Result<ChosenIo> {
    let choice = Config::load("", variable())?.runtime.io;
    Ok(ChosenIo::new(choice)?)
}

/// The backend that a broker uses if its settings do not specify one.
pub fn backend() -> IoBackend {
    static BACKEND: OnceLock<IoBackend> = OnceLock::new();
    *BACKEND.get_or_init(|| {
        choose().expect("CORELOG_RUNTIME_IO names a backend of this host").backend()
    })
}

/// Asks running brokers for their backend. Returns `Threads` if any broker uses threads, because that broker sets the
/// pace. Returns `None` if no broker reports a backend: the profile may lack the permission, or the brokers may be too
/// old.
pub fn backend_of(addresses: &[SocketAddr], profile: &Profile) -> Option<IoBackend> {
    let backends = addresses.iter().filter_map(|address| {
        let client = Client::builder().profile(profile).address(address).connect().ok()?;
        let name = client.admin().status("driver_io").ok()?.io_backend()?;
        IoBackend::ALL.into_iter().find(|backend| backend.name() == name)
    });
    backends.max_by_key(|backend| *backend == IoBackend::Threads)
}
