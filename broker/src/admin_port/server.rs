//! The listener of the admin port, with a bounded number of threads: one per connection.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::{io, thread};

use corelog_api::address::Network;
use corelog_data_directory::StartError;
use corelog_data_directory::fatal::FatalReason;
use corelog_driver::config::{Config, Listen};
use corelog_driver::keys::{Keyring, Port};
use corelog_driver::monitor::Monitor;
use corelog_driver::{PeriodicThread, SHORTAGE_PAUSE};
use socket2::SockRef;

use super::clients::Clients;
use super::http::{HttpError, Method, Request, Response};
use super::login::Logins;
use super::stream::Stream;
use super::{Site, sampler};

/// At this limit, accepting a new connection closes an old one, so that idle sockets cannot lock out the probes.
const CONNECTIONS_MAX: usize = 32;
/// There may be more threads than connections, because the thread of a closed connection may still be waiting for the
/// cluster.
const THREADS_MAX: usize = 2 * CONNECTIONS_MAX;
/// Leaves threads for the probes while one host floods the port.
const THREADS_PER_NETWORK_MAX: usize = THREADS_MAX - 16;
const AUTO_PORT_DISTANCE: u16 = 2_000;

/// The open admin port. Dropping this value closes the port.
#[derive(Debug)]
pub struct AdminPort {
    pub address: SocketAddr,
    listener: Arc<TcpListener>,
    /// `None` if the console is disabled.
    _sampler: Option<PeriodicThread>,
}

impl AdminPort {
    /// `broker` is the address on which the broker listens for clients. Returns `None` if the admin port is disabled.
    pub fn open(
        config: &Config,
        broker: SocketAddr,
        monitor: Arc<Monitor>,
        keyring: Option<Arc<Keyring>>,
    ) -> Result<Option<Self>, StartError> {
        let listener = Arc::new(match config.admin.listen {
            Listen::Off => return Ok(None),
            Listen::Auto => bind_near(config.listen.port()).map_err(StartError::thread)?,
            Listen::At(address) => {
                TcpListener::bind(address).map_err(|error| StartError::Host {
                    reason: FatalReason::Listen,
                    sentence: format!(
                        "Cannot listen on {address} ({error}): set `admin.listen` to a \
                    free port of this host."
                    ),
                })?
            }
        });
        let address = listener.local_addr().map_err(StartError::thread)?;
        let clients = Clients::new(broker, keyring.clone());
        let logins =
            keyring.clone().map(|keyring| Logins::new(keyring, Arc::clone(monitor.audit())));
        let site = Arc::new(Site::new(address, config, monitor, logins, clients));
        let sampler = config.admin.console.then(|| sampler::start(Arc::clone(&site)));
        let _sampler = sampler.transpose().map_err(StartError::thread)?;
        let port = Self { address, listener: Arc::clone(&listener), _sampler };
        spawn(move || accept_loop(&listener, &site, keyring.as_ref()))
            .map_err(StartError::thread)?;
        Ok(Some(port))
    }
}

impl Drop for AdminPort {
    fn drop(&mut self) {
        // Makes the pending accept fail with `InvalidInput`.
        _ = SockRef::from(&*self.listener).shutdown(Shutdown::Both);
    }
}

fn bind_near(client_port: u16) -> io::Result<TcpListener> {
    let port =
        client_port.checked_add(AUTO_PORT_DISTANCE).filter(|_| client_port != 0).unwrap_or(0);
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).or_else(|error| {
        tracing::warn!(port, %error, "the admin port is taken: using a free one; set `admin.listen`");
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
    })
}

pub fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<thread::JoinHandle<()>> {
    thread::Builder::new().name("corelog-admin".into()).spawn(work)
}

/// The thread of one connection.
struct Worker {
    network: Network,
    /// A weak reference, because the thread owns the socket. Empty after the connection was closed to make room for
    /// another.
    socket: Weak<TcpStream>,
    thread: thread::JoinHandle<()>,
}

impl Worker {
    fn is_open(&self) -> bool {
        self.socket.strong_count() > 0
    }
}

/// If the connection limit is reached, closes the oldest connection of the network that has the most connections.
fn make_room(workers: &mut [Worker]) {
    let open: Vec<Network> =
        workers.iter().filter(|worker| worker.is_open()).map(|worker| worker.network).collect();
    if open.len() < CONNECTIONS_MAX {
        return;
    }
    let count = |network: Network| open.iter().filter(|other| **other == network).count();
    // On a tie, `min_by_key` returns the first element.
    let candidates = workers.iter_mut().filter(|worker| worker.is_open());
    if let Some(worker) = candidates.min_by_key(|worker| Reverse(count(worker.network)))
        && let Some(socket) = std::mem::take(&mut worker.socket).upgrade()
    {
        _ = socket.shutdown(Shutdown::Both);
    }
}

fn accept_loop(listener: &TcpListener, site: &Arc<Site>, keyring: Option<&Arc<Keyring>>) {
    // The workers, oldest first.
    let mut workers: Vec<Worker> = Vec::new();
    loop {
        let accepted = listener.accept();
        workers.retain(|worker| !worker.thread.is_finished());
        match accepted {
            Ok((stream, peer)) => {
                let peer = peer.ip().to_canonical();
                let network = Network::from(peer);
                let own = workers.iter().filter(|worker| worker.network == network).count();
                if workers.len() >= THREADS_MAX || own >= THREADS_PER_NETWORK_MAX {
                    _ = Response::from(HttpError::Busy).write(Stream::plain(&stream), Method::Get);
                    continue;
                }
                make_room(&mut workers);
                let (stream, site, keyring) =
                    (Arc::new(stream), Arc::clone(site), keyring.cloned());
                let socket = Arc::downgrade(&stream);
                if let Ok(thread) = spawn(move || serve(&stream, peer, &site, keyring.as_deref())) {
                    workers.push(Worker { network, socket, thread });
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => thread::sleep(SHORTAGE_PAUSE),
        }
    }
}

fn serve(socket: &TcpStream, peer: IpAddr, site: &Arc<Site>, keyring: Option<&Keyring>) {
    let secured = keyring.zip(site.logins.as_ref());
    let tls =
        || secured.map(|(keyring, logins)| (keyring.server_config(Port::Admin, []), logins.pace()));
    let Some(mut stream) = Stream::accept(socket, tls) else { return };
    // Always read the request, because unread bytes would turn the close into a TCP reset, which may discard the
    // response.
    let request = Request::read(&mut stream, peer, Stream::ask_for_body);
    let method = request.as_ref().map_or(Method::Get, |it| it.method);
    let response = match keyring.is_some() && !stream.is_tls() && !peer.is_loopback() {
        true => Err(HttpError::TlsRequired),
        false => request.and_then(|it| site.answer(&it)),
    };
    // The write fails if the client has disconnected. That error can be ignored.
    _ = response.unwrap_or_else(Response::from).write(stream, method);
}
