//! The storm: threads that start TLS handshakes and send wrong passwords, each time from a different loopback address.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use corelog::Tls;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{ErrorReply, Hello};
use corelog_protocol::preamble::Preamble;
use corelog_protocol::sasl::{Mechanism, Plain};
use corelog_rig::os;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use socket2::{Domain, Socket, Type};

/// Longer than a broker keeps an unfinished handshake or login.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);

/// Backoff after a failed attempt, for example when the broker is down.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Opens TLS connections to the brokers of one cluster.
pub struct Connector {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl Connector {
    pub fn new(tls: &Tls) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(tls.authorities_pem.as_bytes()).flatten(),
        );
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
        Ok(Self { config, name: tls.server_name.clone().try_into()? })
    }

    fn session(&self) -> Result<ClientConnection> {
        Ok(ClientConnection::new(Arc::clone(&self.config), self.name.clone())?)
    }

    /// Logs in with PLAIN. Returns the socket, or the broker's error code.
    pub fn log_in(
        &self,
        socket: TcpStream,
        user: &str,
        password: &str,
    ) -> Result<Result<TcpStream, ErrorCode>> {
        let (mechanism, credentials) =
            (Mechanism::Plain.name().into(), Plain::encode(user, password.as_bytes()));
        let mut stream = StreamOwned::new(self.session()?, socket);
        let answer = greet(&mut stream, &Hello { mechanism, credentials, ..Hello::new("storm") })?;
        Ok(answer.map(|()| stream.sock))
    }
}

/// Sends the preamble and the hello. The inner error is the broker's rejection.
pub fn greet(stream: &mut (impl Read + Write), hello: &Hello) -> Result<Result<(), ErrorCode>> {
    let mut bytes = Preamble { shard: ShardId(0) }.encode().to_vec();
    hello.encode(1, &mut bytes);
    stream.write_all(&bytes)?;
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut frame)?;
    let header = FrameHeader::decode(&frame, 1 << 16)?;
    frame.resize(header.frame_bytes(), 0);
    stream.read_exact(&mut frame[FRAME_HEADER_BYTES..])?;
    if header.kind == FrameKind::HelloReply {
        return Ok(Ok(()));
    }
    Ok(Err(ErrorReply::decode(header.control(&frame)?)?.code))
}

/// Connects from one of 65,536 addresses, so that no per-address limit protects the broker.
pub fn connect_from(number: u32, broker: SocketAddr) -> io::Result<TcpStream> {
    let [.., high, low] = number.to_be_bytes();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from(([127, 77, high, low], 0)).into())?;
    socket.connect_timeout(&broker.into(), ANSWER_TIME_MAX)?;
    socket.set_read_timeout(Some(ANSWER_TIME_MAX))?;
    socket.set_tcp_nodelay(true)?;
    // Closing then does not leave the port in TIME_WAIT.
    socket.set_linger(Some(Duration::ZERO))?;
    Ok(socket.into())
}

/// The state that the threads of a storm share.
pub struct Storm {
    connector: Connector,
    /// The same ClientHello is sent repeatedly. It costs the broker a whole handshake, and the sender nothing.
    client_hello: Vec<u8>,
    attempts: AtomicU32,
    is_over: AtomicBool,
    handshakes: AtomicU64,
    passwords: AtomicU64,
}

impl Storm {
    pub fn new(tls: &Tls) -> Result<Self> {
        let (connector, mut client_hello) = (Connector::new(tls)?, Vec::new());
        connector.session()?.write_tls(&mut client_hello)?;
        Ok(Self {
            connector,
            client_hello,
            attempts: AtomicU32::new(0),
            is_over: AtomicBool::new(false),
            handshakes: AtomicU64::new(0),
            passwords: AtomicU64::new(0),
        })
    }

    /// Runs `work` during a storm of `threads` threads on each broker. Every fourth thread sends passwords.
    pub fn during<T>(
        &self,
        brokers: &[SocketAddr],
        threads: usize,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.is_over.store(false, Ordering::Relaxed);
        std::thread::scope(|scope| {
            let mut strangers = Vec::new();
            for &broker in brokers {
                for number in 0..threads {
                    strangers.push(scope.spawn(move || self.attack(broker, number % 4 == 0)));
                }
            }
            let result = work();
            self.is_over.store(true, Ordering::Relaxed);
            strangers.into_iter().try_for_each(os::join).and(result)
        })
    }

    /// Returns the number of ClientHellos that the brokers have responded to, and the number of passwords that they
    /// have rejected.
    pub fn counts(&self) -> [u64; 2] {
        [&self.handshakes, &self.passwords].map(|count| count.load(Ordering::Relaxed))
    }

    fn attack(&self, broker: SocketAddr, sends_passwords: bool) -> Result<()> {
        // A real storm comes from other hosts, so generating it takes no CPU time away from the brokers.
        os::lowest_priority()?;
        while !self.is_over.load(Ordering::Relaxed) {
            let socket = connect_from(self.attempts.fetch_add(1, Ordering::Relaxed), broker);
            let count = match socket {
                Ok(socket) if sends_passwords => self.guess(socket)?.then_some(&self.passwords),
                Ok(socket) => self.begin_handshake(socket).is_ok().then_some(&self.handshakes),
                Err(_) => None,
            };
            match count {
                Some(count) => _ = count.fetch_add(1, Ordering::Relaxed),
                None => std::thread::sleep(RETRY_PAUSE),
            }
        }
        Ok(())
    }

    /// Returns whether the broker has checked the password.
    fn guess(&self, socket: TcpStream) -> Result<bool> {
        let answer = self.connector.log_in(socket, "admin", "guess");
        ensure!(!matches!(answer, Ok(Ok(_))), "a wrong password was accepted");
        Ok(matches!(answer, Ok(Err(ErrorCode::AuthFailed))))
    }

    fn begin_handshake(&self, mut socket: TcpStream) -> io::Result<()> {
        socket.write_all(&self.client_hello)?;
        socket.read_exact(&mut [0])
    }
}
