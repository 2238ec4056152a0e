//! Logins at a broker with a cluster key, in both protocols.

mod kafka;
mod limits;
mod native;
mod revocation;

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::time::Wall;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{BuiltInRole, Membership, Principal};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{AccessEdit, ClusterStatus, Hello, HelloReply, PasswordVerifier};
use corelog_protocol::sasl::Bearer;
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, Verifier};

use super::world::{Client, World, token, verifier};

const SHA_256: Mechanism = Mechanism::Sha256;

/// A broker with the user "shop", who has no permissions.
fn with_shop(shards: u16) -> World {
    let mut world = World::secured(shards);
    world.add_user("shop", &[]);
    world
}

fn hello(mechanism: &str, credentials: impl Into<Vec<u8>>) -> Hello {
    Hello { mechanism: mechanism.into(), credentials: credentials.into(), ..Hello::new("test") }
}

/// Logs in with a single-message mechanism, on a new TLS connection.
fn log_in_once(world: &mut World, hello: &Hello) -> (Client, Result<HelloReply, ErrorCode>) {
    let client = world.connect_with(0, Transport::Tls);
    (client, world.call(client, 1, hello).login())
}

/// Logs in with SCRAM, on a new TLS connection.
fn log_in(
    world: &mut World,
    user: &str,
    password: &str,
) -> (Client, Result<HelloReply, ErrorCode>) {
    let client = world.connect_with(0, Transport::Tls);
    (client, world.log_in(client, Hello::new("test"), SHA_256, user, password))
}

fn after_ms(world: &World, ms: i64) -> Wall {
    Wall(world.now.wall.0 + ms)
}

/// An OAUTHBEARER message with a token that expires in `ms`.
fn bearer(world: &World, subject: &str, ms: i64) -> Vec<u8> {
    Bearer::encode(&token(subject, after_ms(world, ms)))
}

fn certificate(world: &World, name: &str, ms: i64) -> Transport {
    Transport::ClientCertificate {
        names: CertificateNames::for_test(name),
        expires_at: after_ms(world, ms),
    }
}

fn make_admin(principal: &str) -> AccessEdit {
    let member = Principal::parse(principal).unwrap();
    AccessEdit::AddMember(Membership::new(BuiltInRole::Admin.name(), member).unwrap())
}

/// Sets a user's password, reusing the previous password's salt.
fn set_password(name: &str, password: &str, keep_previous_ms: u64) -> AccessEdit {
    let verifiers = Mechanism::ALL.map(|mechanism| {
        let salt = verifier(mechanism).salt;
        let verifier =
            Verifier::from_password(mechanism, password.as_bytes(), &salt, ITERATIONS_MIN);
        PasswordVerifier { mechanism, verifier }
    });
    AccessEdit::SetPassword { name: name.into(), verifiers: verifiers.into(), keep_previous_ms }
}

/// Whether a session has a permission that only some principals have.
fn may_describe_cluster(world: &mut World, client: Client) -> bool {
    let frame = world.call(client, 9, &ClusterStatus::default());
    frame.kind == FrameKind::ClusterStatusReply || {
        assert_eq!(frame.error().code, ErrorCode::AccessDenied);
        false
    }
}
