//! TLS between the engine and its sockets. The engine sees only plaintext, and learns of a connection only after the
//! broker's certificate has been verified, so an impostor receives no credentials or records.
//!
//! Senders encrypt under the client's lock, while the reading thread decrypts without it, so each [`Cipher`] has its
//! own lock. A thread that holds a cipher's lock takes no other lock, and makes no system calls.

use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use corelog_protocol::text_file::{PemPart, pem_blocks};
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, ClientConnection, RootCertStore};

use crate::{ExposeSecret, Tls};

/// ALPN protocols. The second one asks the broker to use the cluster key's CA on both sides.
const ALPN_CLIENT: &[u8] = b"corelog";
const ALPN_CLUSTER_KEY: &[u8] = b"corelog-key";

/// The TLS settings of a client.
#[derive(Debug)]
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    server_name: ServerName<'static>,
}

/// The TLS state of one connection.
#[derive(Debug)]
pub(crate) struct Cipher(Mutex<ClientConnection>);

impl Connector {
    /// Fails with `InvalidData` if a certificate, the key or the name is invalid.
    pub(crate) fn new(tls: &Tls) -> io::Result<Self> {
        let server_name = ServerName::try_from(tls.server_name.clone())
            .map_err(|_| invalid("`server_name` is neither a host name nor an IP address"))?;
        let mut roots = RootCertStore::empty();
        for authority in certificates("authorities", &tls.authorities_pem)? {
            roots.add(authority).map_err(|error| invalid(&format!("`authorities`: {error}")))?;
        }
        let mut provider = aws_lc_rs::default_provider();
        // List the fastest cipher suite first.
        provider.cipher_suites = vec![
            cipher_suite::TLS13_AES_128_GCM_SHA256,
            cipher_suite::TLS13_AES_256_GCM_SHA384,
            cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .with_root_certificates(roots);
        let mut config = match &tls.certificate {
            None => builder.with_no_client_auth(),
            Some(own) => {
                // Discard the parser's error, because it may quote a line of the key.
                let key = pem_blocks(own.key_pem.expose_secret(), PemPart::Keys).concat();
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                    .map_err(|_| invalid("`key` is not a private key in PEM format"))?;
                builder
                    .with_client_auth_cert(certificates("certificate", &own.certificate_pem)?, key)
                    .map_err(|error| invalid(&format!("`certificate` and `key`: {error}")))?
            }
        };
        let has_cluster_key = tls.certificate.as_ref().is_some_and(|own| own.is_of_cluster_key);
        let protocol = if has_cluster_key { ALPN_CLUSTER_KEY } else { ALPN_CLIENT };
        config.alpn_protocols = vec![protocol.to_vec()];
        // Disable resumption, because a resumed session would outlive a revoked certificate.
        config.resumption = Resumption::disabled();
        Ok(Self { config: Arc::new(config), server_name })
    }

    /// Begins a handshake.
    pub(crate) fn begin(&self) -> io::Result<Cipher> {
        let connection = ClientConnection::new(Arc::clone(&self.config), self.server_name.clone());
        Ok(Cipher(Mutex::new(connection.map_err(io::Error::other)?)))
    }
}

impl Cipher {
    fn lock(&self) -> MutexGuard<'_, ClientConnection> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the handshake is complete, so that the broker has been verified.
    pub(crate) fn is_established(&self) -> bool {
        !self.lock().is_handshaking()
    }

    /// Appends two things to `ciphertext`: first any messages that TLS itself has to send, and then the encrypted
    /// `plaintext`.
    pub(crate) fn encrypt(
        &self,
        plaintext: &[IoSlice<'_>],
        ciphertext: &mut Vec<u8>,
    ) -> io::Result<usize> {
        let mut connection = self.lock();
        let taken = connection.writer().write_vectored(plaintext)?;
        while connection.wants_write() {
            connection.write_tls(ciphertext)?;
        }
        Ok(taken)
    }

    /// Appends the content of all complete records to `plaintext`, even if a later record is invalid. No plaintext is
    /// left buffered, because buffered plaintext would not trigger a socket event. The error is a human-readable cause.
    pub(crate) fn decrypt(
        &self,
        mut ciphertext: &[u8],
        plaintext: &mut Vec<u8>,
    ) -> Result<(), String> {
        while !ciphertext.is_empty() {
            // Reacquire the lock every few KiB, so that a sender does not have to wait for a whole fetch reply.
            let mut connection = self.lock();
            if connection.read_tls(&mut ciphertext).map_err(|error| error.to_string())? == 0 {
                // The broker has announced the end of the connection.
                break;
            }
            let processed = connection.process_new_packets();
            let mut reader = connection.reader();
            while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                let bytes = chunk.len();
                plaintext.extend_from_slice(chunk);
                reader.consume(bytes);
            }
            processed.map_err(|error| explain(&error))?;
        }
        Ok(())
    }
}

fn certificates(key: &str, pem: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let parsed: Result<Vec<_>, _> = pem_blocks(pem, PemPart::Public)
        .iter()
        .map(|block| CertificateDer::from_pem_slice(block.as_bytes()))
        .collect();
    let found = parsed.ok().filter(|found| !found.is_empty());
    found.ok_or_else(|| invalid(&format!("`{key}` is not a list of certificates in PEM format")))
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("profile: {problem}"))
}

/// Explains a TLS error in terms that make sense to the user of a profile.
fn explain(error: &rustls::Error) -> String {
    use AlertDescription::{
        AccessDenied, BadCertificate, CertificateExpired, CertificateRequired, CertificateRevoked,
        CertificateUnknown, DecryptError, UnknownCA,
    };
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer};
    let meaning = match error {
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
            "the broker's certificate is not signed by any authority in the profile; the profile is for \
             another cluster, or older than a rotation of its key"
        }
        rustls::Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) => {
            "the broker's certificate lacks the profile's `server_name`"
        }
        rustls::Error::InvalidCertificate(_) => "the broker's certificate is not valid",
        rustls::Error::AlertReceived(
            AccessDenied | BadCertificate | CertificateExpired | CertificateRequired
            | CertificateRevoked | CertificateUnknown | DecryptError | UnknownCA,
        ) => "the broker does not accept the client's certificate",
        rustls::Error::InvalidMessage(_) => {
            "the answer is not TLS; a broker without a cluster key needs no profile"
        }
        _ => return error.to_string(),
    };
    format!("{meaning} ({error})")
}
