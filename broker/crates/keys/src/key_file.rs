//! The format of `cluster.key`: TOML, with certificates and keys as PEM and other bytes as base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use corelog_protocol::scram::{Mechanism, Verifier};
use corelog_protocol::secret::{ExposeSecret, SecretSlice, SecretString};
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

use crate::authority::{Authority, Root, link_name};
use crate::cluster_key::{AdminVerifiers, ClusterKey, Rotation};

const FORMAT: u32 = 1;

const HEADING: &str = "\
# The key of a Corelog cluster. Every holder of this file can act as a broker and as the superuser.
# All brokers need the same copy. Change it with `corelogd rotate-key` only.
";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    format: u32,
    server_name: String,
    secret: String,
    previous_authority: Option<String>,
    authority: AuthorityTable,
    next_authority: Option<AuthorityTable>,
    first_admin: AdminTable,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorityTable {
    certificate: String,
    key: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AdminTable {
    user: String,
    sha256: VerifierTable,
    sha512: VerifierTable,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct VerifierTable {
    salt: String,
    iterations: u32,
    stored_key: String,
    server_key: String,
}

pub(crate) fn encode(key: &ClusterKey) -> SecretString {
    let (next_authority, previous_authority) = match &key.rotation {
        Rotation::None => (None, None),
        Rotation::Next(next) => (Some(AuthorityTable::new(next)), None),
        Rotation::Previous(previous) => (None, Some(previous.pem.clone())),
    };
    let file = KeyFile {
        format: FORMAT,
        server_name: key.server_name.clone(),
        secret: STANDARD.encode(key.secret.expose_secret()),
        previous_authority,
        authority: AuthorityTable::new(&key.authority),
        next_authority,
        first_admin: AdminTable {
            user: key.first_admin.user.clone(),
            sha256: VerifierTable::new(&key.first_admin.sha256),
            sha512: VerifierTable::new(&key.first_admin.sha512),
        },
    };
    let text = toml::to_string(&file).expect("texts and small numbers can be written as TOML");
    format!("{HEADING}{text}").into()
}

/// Parses the content of a key file. The error is a fixed string, because the parser's own error would quote a line of
/// the secret.
pub(crate) fn decode(content: &[u8]) -> Result<ClusterKey, &'static str> {
    // A key that was pasted into YAML is often indented, which the PEM in its strings must not be.
    let lines = content.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start);
    let content = SecretSlice::from(lines.collect::<Vec<_>>().concat());
    let table: toml::Table =
        toml::from_slice(content.expose_secret()).map_err(|_| "it is not valid TOML")?;
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(format) if format == i64::from(FORMAT) => {}
        Some(_) => return Err("another version of corelogd has written it"),
        None => return Err("it has no `format`"),
    }
    let file: KeyFile = table.try_into().map_err(|_| "a part is missing or unknown")?;
    let longest_name = link_name(corelog_protocol::ids::BrokerId(u32::MAX), &file.server_name);
    DnsName::try_from(longest_name).map_err(|_| "`server_name` is not a host name")?;
    let secret = STANDARD.decode(&file.secret).ok().filter(|secret| secret.len() == 32);
    let rotation = match (file.next_authority, file.previous_authority) {
        (None, None) => Rotation::None,
        (Some(next), None) => Rotation::Next(Box::new(next.parse()?)),
        (None, Some(previous)) => {
            Rotation::Previous(Root::from_pem(&previous).ok_or("an authority is damaged")?)
        }
        (Some(_), Some(_)) => return Err("it has three authorities"),
    };
    let AdminTable { user, sha256, sha512 } = file.first_admin;
    let verifiers = sha256.parse(Mechanism::Sha256).zip(sha512.parse(Mechanism::Sha512));
    let (sha256, sha512) = verifiers.ok_or("`first_admin` is damaged")?;
    Ok(ClusterKey {
        server_name: file.server_name,
        secret: secret.ok_or("`secret` is damaged")?.into(),
        first_admin: AdminVerifiers { user, sha256, sha512 },
        authority: file.authority.parse()?,
        rotation,
    })
}

impl AuthorityTable {
    fn new(authority: &Authority) -> Self {
        let key = authority.key_pem().expose_secret().to_owned();
        Self { certificate: authority.root().pem.clone(), key }
    }

    fn parse(&self) -> Result<Authority, &'static str> {
        Authority::from_pem(&self.certificate, &self.key).ok_or("an authority is damaged")
    }
}

impl VerifierTable {
    fn new(verifier: &Verifier) -> Self {
        Self {
            salt: STANDARD.encode(&verifier.salt),
            iterations: verifier.iterations,
            stored_key: STANDARD.encode(&verifier.stored_key),
            server_key: STANDARD.encode(&verifier.server_key),
        }
    }

    fn parse(&self, mechanism: Mechanism) -> Option<Verifier> {
        let verifier = Verifier {
            salt: STANDARD.decode(&self.salt).ok()?,
            iterations: self.iterations,
            stored_key: STANDARD.decode(&self.stored_key).ok()?,
            server_key: STANDARD.decode(&self.server_key).ok()?,
        };
        verifier.check(mechanism).is_ok().then_some(verifier)
    }
}
