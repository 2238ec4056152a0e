//! Settings for the clients through which the admin port and the audit log reach the broker's own cluster.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use corelog::{Builder, Client, ClientCertificate, Login, Profile, Tls};
use corelog_driver::keys::{KeyHolder, Keyring};

/// Returns a client builder. Issues a fresh certificate for each client, so that a new client never has a certificate
/// that predates a key rotation.
pub fn builder(keyring: &Keyring, holder: KeyHolder, login: Option<Login>) -> io::Result<Builder> {
    let identity = keyring.issue(holder).map_err(io::Error::other)?;
    let certificate = ClientCertificate {
        certificate_pem: identity.certificate_pem,
        key_pem: identity.key_pem,
        is_of_cluster_key: true,
    };
    let tls =
        Tls::new(identity.authorities_pem, identity.server_name).certificate(Some(certificate));
    Ok(Client::builder().profile(&Profile::default().tls(Some(tls)).login(login)))
}

/// Replaces a wildcard bind address with loopback.
pub fn dialable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    address
}
