//! The connection file for a user's clients: a Corelog profile, or Kafka client settings.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use corelog::cluster::ClusterStatusReply;
use corelog::{Admin, ExposeSecret, Login, Profile, SecretString, ShardId, Tls};
use corelog_protocol::preamble::Preamble;
use corelog_protocol::text_file;
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::output::Output;

#[derive(Args, Debug)]
pub struct FileOptions {
    /// The kind of client that will read the file.
    #[arg(long, value_enum, default_value_t = Format::Corelog)]
    format: Format,
    /// For librdkafka: where to write the cluster's public certificate. Default: a file in the current folder. To use
    /// the settings on another host, copy this file too, and adjust `ssl.ca.location`.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// The CA that Kafka clients must trust if `tls.certificate` is set on the brokers. Give the CA's PEM file, or
    /// `system` if the clients' hosts already trust that CA.
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Format {
    /// A profile, for CORELOG_PROFILE and --profile.
    Corelog,
    /// Settings for `kcat -F` and other librdkafka-based programs. They refer to a second file with the cluster's
    /// public certificate.
    Librdkafka,
    /// Properties, for Kafka's Java clients and the --command-config of its tools.
    Java,
}

/// Everything in a client file except the user name and password.
pub enum ClientFile {
    Corelog(Profile),
    /// The CA is given as an absolute file path.
    Librdkafka {
        servers: String,
        trust: Trust,
    },
    /// The CA is given as PEM text.
    Java {
        servers: String,
        trust: Trust,
    },
}

/// How a Kafka client verifies the brokers.
pub enum Trust {
    NoTls,
    /// The client uses its host's trust store.
    System,
    Authority(String),
}

impl ClientFile {
    /// Takes the addresses and CAs from this command's profile, but none of its credentials.
    pub fn prepare(
        context: &Context,
        admin: &Admin,
        options: &FileOptions,
        output: &Output,
    ) -> Result<Self> {
        if options.ca_file.is_some() && options.format != Format::Librdkafka {
            return Err(Failure::new(Exit::Input, "--ca-file is only for --format librdkafka"));
        }
        if options.authority.is_some() && options.format == Format::Corelog {
            return Err(Failure::new(
                Exit::Input,
                "--authority is only for --format librdkafka and --format java",
            ));
        }
        let Profile { mut addresses, mut kafka_addresses, tls, .. } =
            context.profile.clone().unwrap_or_default();
        let tls = tls.map(|tls| tls.certificate(None));
        if addresses.is_empty() {
            addresses = context.broker.split(',').map(|it| it.trim().to_owned()).collect();
        }
        // The profile may date from when the cluster was a single broker on loopback.
        if are_all_local(&addresses)
            && let Ok(ClusterStatusReply { brokers, .. }) = admin.cluster()
        {
            let native = brokers.iter().map(|broker| broker.address.to_string());
            let kafka = brokers.iter().filter_map(|broker| first_port(&broker.kafka));
            replace_local(&mut addresses, native.collect());
            replace_local(&mut kafka_addresses, kafka.collect());
        }

        match options.format {
            Format::Corelog => Ok(Self::Corelog(
                Profile::default()
                    .addresses(addresses)
                    .kafka_addresses(kafka_addresses)
                    .tls(tls)
                    .login(None),
            )),
            Format::Librdkafka => {
                let servers = kafka_servers(admin, kafka_addresses)?;
                let trust = match (kafka_trust(context, tls.as_ref(), options)?, &tls) {
                    (Trust::Authority(pem), Some(tls)) => Trust::Authority(write_ca_file(
                        &pem,
                        tls,
                        options.ca_file.as_deref(),
                        output,
                    )?),
                    (trust, _) => trust,
                };
                Ok(Self::Librdkafka { servers, trust })
            }
            Format::Java => Ok(Self::Java {
                servers: kafka_servers(admin, kafka_addresses)?,
                trust: kafka_trust(context, tls.as_ref(), options)?,
            }),
        }
    }

    /// Neither `user` nor `password` may contain characters that need escaping.
    pub fn text(self, user: &str, password: &SecretString) -> SecretString {
        let common = |servers: &str, trust: &Trust| {
            let protocol =
                if matches!(trust, Trust::NoTls) { "SASL_PLAINTEXT" } else { "SASL_SSL" };
            format!(
                "# Corelog user {user}. Keep this file \
                 secret.\nbootstrap.servers={servers}\nsecurity.protocol={protocol}\nsasl.mechanism=SCRAM-SHA-256\n"
            )
        };
        let secret = password.expose_secret();
        match self {
            Self::Corelog(profile) => {
                profile.login(Some(Login::password(user, password.clone()))).to_toml()
            }
            Self::Librdkafka { servers, trust } => {
                let mut text = common(&servers, &trust);
                text += &format!("sasl.username={user}\nsasl.password={secret}\n");
                if let Trust::Authority(path) = trust {
                    text += &format!("ssl.ca.location={path}\n");
                }
                text.into()
            }
            Self::Java { servers, trust } => {
                let mut text = common(&servers, &trust);
                text += &format!(
                    "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
                     username=\"{user}\" password=\"{secret}\";\n"
                );
                if let Trust::Authority(pem) = trust {
                    // Each line ends with an escaped newline. A final backslash then continues the property on the next
                    // line.
                    let lines: Vec<_> =
                        pem.trim().lines().map(|line| line.replace('\\', r"\\")).collect();
                    text += &format!(
                        "ssl.truststore.type=PEM\nssl.truststore.certificates={}\n",
                        lines.join("\\n\\\n  ")
                    );
                }
                text.into()
            }
        }
    }
}

/// Chooses the CA for a Kafka client. If the operator has configured a certificate, the brokers present that
/// certificate to Kafka clients.
fn kafka_trust(context: &Context, tls: Option<&Tls>, options: &FileOptions) -> Result<Trust> {
    match (tls, options.authority.as_deref()) {
        (None, None) => Ok(Trust::NoTls),
        (None, Some(_)) => Err(Failure::new(Exit::Input, "--authority needs a profile with TLS")),
        (Some(_), Some(path)) if path == Path::new("system") => Ok(Trust::System),
        (Some(_), Some(path)) => read_authority(path).map(Trust::Authority),
        (Some(tls), None) if shows_foreign_certificate(context, tls) => Err(Failure::new(
            Exit::Input,
            "the brokers show Kafka clients the certificate in `tls.certificate`, whose \
             authority this command does not know",
        )
        .fix(
            "add --authority FILE with that authority's certificate, or --authority system if \
            the clients' hosts trust it",
        )),
        (Some(tls), None) => Ok(Trust::Authority(tls.authorities_pem.clone())),
    }
}

/// Reads a CA file. A private key is refused, because the content goes into a client's file.
fn read_authority(path: &Path) -> Result<String> {
    let problem = match text_file::read(path) {
        Ok(pem) if pem.contains("PRIVATE KEY") => "has a private key".to_owned(),
        Ok(pem) if pem.contains("-----BEGIN CERTIFICATE-----") => {
            return Ok(text_file::pem_blocks(&pem, text_file::PemPart::Public).concat());
        }
        Ok(_) => "has no certificate".to_owned(),
        Err(error) => format!("cannot be read: {error}"),
    };
    Err(Failure::new(Exit::Input, format!("--authority {} {problem}", path.display()))
        .fix("name a PEM file with nothing but the certificates of authorities"))
}

/// Connects without asking for the cluster's server name, and returns true if the broker's certificate comes from a CA
/// outside `tls`.
///
/// The probe uses the native port, because that port is known to be reachable from here, and chooses its certificate
/// the same way as the Kafka port.
fn shows_foreign_certificate(context: &Context, tls: &Tls) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(tls.authorities_pem.as_bytes()).flatten(),
    );
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let Ok(builder) =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()
    else {
        return false;
    };
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let addresses =
        context.broker.split(',').filter_map(|address| address.trim().to_socket_addrs().ok());
    let Some(mut socket) = addresses
        .flatten()
        .find_map(|address| TcpStream::connect_timeout(&address, context.timeout).ok())
    else {
        return false;
    };
    let mut shake_hands = || -> io::Result<()> {
        socket.set_read_timeout(Some(context.timeout))?;
        // Every issued certificate has this name.
        let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
        let mut session =
            ClientConnection::new(Arc::clone(&config), name).map_err(io::Error::other)?;
        // Send the preamble, or the broker would log a rejected connection.
        let mut stream = rustls::Stream::new(&mut session, &mut socket);
        stream.write_all(&Preamble { shard: ShardId(0) }.encode())
    };
    shake_hands().is_err_and(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        matches!(cause, Some(rustls::Error::InvalidCertificate(problem)) if !matches!(problem, NotValidForName | NotValidForNameContext { .. }))
    })
}

/// Returns the bootstrap servers for Kafka clients: those in the profile, or else those that the brokers advertise.
fn kafka_servers(admin: &Admin, mut addresses: Vec<String>) -> Result<String> {
    if addresses.is_empty() {
        let brokers = admin.cluster()?.brokers;
        addresses = brokers.iter().filter_map(|broker| first_port(&broker.kafka)).collect();
    }
    if addresses.is_empty() {
        return Err(Failure::new(Exit::Refused, "no broker listens for Kafka clients")
            .fix("set `kafka.listen` on the brokers, or use --format corelog"));
    }
    Ok(addresses.join(","))
}

/// True if all of these addresses work only on the broker's own host.
fn are_all_local(addresses: &[String]) -> bool {
    addresses.iter().all(|address| match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback() || address.ip().is_unspecified(),
        Err(_) => address.starts_with("localhost:"),
    })
}

/// Replaces addresses that work only on this host, if the brokers advertise better ones.
fn replace_local(addresses: &mut Vec<String>, advertised: Vec<String>) {
    if are_all_local(addresses) && !are_all_local(&advertised) {
        *addresses = advertised;
    }
}

/// Turns `host:19092-19095` into `host:19092`.
fn first_port(advertised: &str) -> Option<String> {
    let (host, ports) = advertised.rsplit_once(':')?;
    Some(format!("{host}:{}", ports.split('-').next()?))
}

/// Writes the CA certificates to a file, and returns its absolute path.
///
/// They cannot be inlined in the settings, because kcat reads lines of at most 511 bytes and has no escape for a
/// newline.
fn write_ca_file(pem: &str, tls: &Tls, wanted: Option<&Path>, output: &Output) -> Result<String> {
    // The server name differs between clusters, so this file name does not collide with another cluster's file.
    let default = format!("{}.pem", tls.server_name.replace('/', "_"));
    let path = wanted.unwrap_or(Path::new(&default));
    let written = std::fs::write(path, pem).and_then(|()| path.canonicalize());
    let path = written.map_err(|error| {
        Failure::new(
            Exit::Refused,
            format!("cannot write the cluster's certificate to {}: {error}", path.display()),
        )
        .fix("choose another path with --ca-file")
    })?;
    let path = path.display().to_string();
    output.progress().say(format!(
        "wrote the cluster's public certificate to {path}, which `ssl.ca.location` names"
    ));
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_of_ports_yields_its_first_and_an_empty_address_none() {
        let firsts = ["kafka-1:19092-19095", "[::1]:9092", ""].map(first_port);
        assert_eq!(firsts, [Some("kafka-1:19092".into()), Some("[::1]:9092".into()), None]);
    }

    #[test]
    fn only_loopback_gives_way_to_the_advertised_addresses() {
        let list = |text: &str| text.split(',').map(String::from).collect::<Vec<_>>();
        for (known, advertised, expected) in [
            ("127.0.0.1:9092,localhost:1", "10.0.0.1:9092,b:9092", "10.0.0.1:9092,b:9092"),
            ("localhost:7420", "0.0.0.0:7420", "localhost:7420"),
            ("balancer:7420", "10.0.0.1:7420", "balancer:7420"),
        ] {
            let mut addresses = list(known);
            replace_local(&mut addresses, list(advertised));
            assert_eq!(addresses, list(expected));
        }
    }
}
