//! The file with which a user's clients connect: a profile of Corelog, or the settings of a Kafka client.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use corelog::{Admin, ExposeSecret, Login, Profile, SecretString, Tls};

use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::Output;

#[derive(Args, Debug)]
pub struct FileOptions {
    /// The kind of client that will read the file.
    #[arg(long, value_enum, default_value_t = Format::Corelog)]
    format: Format,
    /// For librdkafka: where to write the cluster's public certificate. Default: a file in the current folder.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Format {
    /// A profile, for CORELOG_PROFILE and --profile.
    Corelog,
    /// For `kcat -F` and other programs with librdkafka. It names a second file, with the cluster's public certificate.
    Librdkafka,
    /// Properties, for Kafka's Java clients and the --command-config of its tools.
    Java,
}

/// All of a client's file but its user and password.
pub enum ClientFile {
    Corelog(Profile),
    /// `ca_file`: an absolute path. None: the client uses no TLS.
    Librdkafka {
        servers: String,
        ca_file: Option<String>,
    },
    Java {
        servers: String,
        authorities_pem: Option<String>,
    },
}

impl ClientFile {
    /// Takes addresses and authorities from the profile of this command, and none of its credentials.
    pub fn prepare(
        context: &Context,
        admin: &Admin,
        options: &FileOptions,
        output: &Output,
    ) -> Result<Self, Failure> {
        if options.ca_file.is_some() && options.format != Format::Librdkafka {
            return Err(Failure::new(Exit::Input, "--ca-file is only for --format librdkafka"));
        }
        let Profile { mut addresses, kafka_addresses, tls, login: _ } =
            context.profile.clone().unwrap_or_default();
        let tls = tls.map(|tls| Tls { certificate: None, ..tls });
        match options.format {
            Format::Corelog => {
                if addresses.is_empty() {
                    addresses = context.broker.split(',').map(|it| it.trim().to_owned()).collect();
                }
                Ok(Self::Corelog(Profile { addresses, kafka_addresses, tls, login: None }))
            }
            Format::Librdkafka => Ok(Self::Librdkafka {
                servers: kafka_servers(context, admin, kafka_addresses)?,
                ca_file: tls
                    .map(|tls| write_ca_file(&tls, options.ca_file.as_deref(), output))
                    .transpose()?,
            }),
            Format::Java => Ok(Self::Java {
                servers: kafka_servers(context, admin, kafka_addresses)?,
                authorities_pem: tls.map(|tls| tls.authorities_pem),
            }),
        }
    }

    /// Neither `user` nor `password` may have a character that needs an escape.
    pub fn text(self, user: &str, password: &SecretString) -> SecretString {
        let common = |servers: &str, has_tls: bool| {
            let protocol = if has_tls { "SASL_SSL" } else { "SASL_PLAINTEXT" };
            format!(
                "# Corelog user {user}. Keep this file secret.\nbootstrap.servers={servers}\nsecurity.protocol={protocol}\n\
                 sasl.mechanism=SCRAM-SHA-256\n"
            )
        };
        let secret = password.expose_secret();
        match self {
            Self::Corelog(profile) => {
                Profile { login: Some(Login::password(user, password.clone())), ..profile }
                    .to_toml()
            }
            Self::Librdkafka { servers, ca_file } => {
                let mut text = common(&servers, ca_file.is_some());
                text += &format!("sasl.username={user}\nsasl.password={secret}\n");
                text.extend(ca_file.map(|path| format!("ssl.ca.location={path}\n")));
                text.into()
            }
            Self::Java { servers, authorities_pem } => {
                let mut text = common(&servers, authorities_pem.is_some());
                text += &format!(
                    "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
                     username=\"{user}\" password=\"{secret}\";\n"
                );
                if let Some(pem) = authorities_pem {
                    // Each line ends with an escaped newline, and a backslash that continues the property.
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

/// Returns the bootstrap servers for Kafka's clients: those of the profile, or else those that the brokers advertise.
fn kafka_servers(
    context: &Context,
    admin: &Admin,
    mut addresses: Vec<String>,
) -> Result<String, Failure> {
    if addresses.is_empty() {
        let brokers = admin.cluster().map_err(|error| context.of_broker(&error))?.brokers;
        addresses = brokers.iter().filter_map(|broker| first_port(&broker.kafka)).collect();
    }
    if addresses.is_empty() {
        return Err(Failure::new(Exit::Refused, "no broker listens for Kafka's clients")
            .fix("set `kafka.listen` on the brokers, or use --format corelog"));
    }
    Ok(addresses.join(","))
}

/// Turns `host:19092-19095` into `host:19092`.
fn first_port(advertised: &str) -> Option<String> {
    let (host, ports) = advertised.rsplit_once(':')?;
    Some(format!("{host}:{}", ports.split('-').next()?))
}

/// Writes the authorities to a file, and returns its absolute path.
///
/// They cannot be part of the settings: kcat reads lines of at most 511 bytes, and has no escape for a newline.
fn write_ca_file(tls: &Tls, wanted: Option<&Path>, output: &Output) -> Result<String, Failure> {
    // The server name differs between clusters, so the file of another cluster is not overwritten.
    let default = format!("{}.pem", tls.server_name.replace('/', "_"));
    let path = wanted.unwrap_or(Path::new(&default));
    let written = std::fs::write(path, &tls.authorities_pem).and_then(|()| path.canonicalize());
    let path = written.map_err(|error| {
        Failure::new(
            Exit::Refused,
            format!("cannot write the cluster's certificate to {}: {error}", path.display()),
        )
        .fix("choose another place with --ca-file")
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
}
