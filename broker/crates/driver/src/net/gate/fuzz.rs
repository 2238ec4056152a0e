//! The gate's fuzz target. An input is everything that an unauthenticated client sends on one connection.
//! `broker/testing/fuzz` runs it.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::SystemTime;

use corelog_base::io::connection::Transport;
use corelog_keys::{ClusterKey, Keyring, KeyringSettings, random_bytes};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::preamble::Preamble;
use rustls::ClientConnection;

use super::handshake::{Inbound, Progress};
use crate::net::accept::Protocol;
use crate::net::connections::{Connection, Received, Stream};
use crate::net::tls::CIPHERTEXT_BYTES;

// These flags are the bits of an input's first byte. The rest of the input is sent in pieces, and the second byte sets
// their size.
const KAFKA: u8 = 1;
const ALLOWS_PLAINTEXT: u8 = 2;
/// The peer completes a real handshake and encrypts each piece, because no fuzzer could get that far by guessing.
const ENCRYPTED: u8 = 4;
/// When combined with [`ENCRYPTED`], only the first piece is encrypted, and the other pieces are sent as they are.
const THEN_RAW: u8 = 8;

/// The most pieces in one input. The socket's buffer must be able to hold them all, even if the gate has stopped
/// reading.
const PIECES_MAX: usize = 64;
const INPUT_BYTES_MAX: usize = 48 << 10;

static KEYRING: LazyLock<Keyring> = LazyLock::new(|| {
    let name = format!("corelog-fuzz-{:x}.key", u64::from_le_bytes(random_bytes()));
    let key = std::env::temp_dir().join(name);
    ClusterKey::generate("admin", &"unused".into()).and_then(|new| new.save(&key)).expect("a key");
    let settings = KeyringSettings {
        key: key.clone(),
        broker: BrokerId(1),
        hosts: Vec::new(),
        own_certificate: None,
        client_authority: None,
        tokens: None,
    };
    let keyring = Keyring::open(settings, SystemTime::now()).expect("a keyring");
    _ = std::fs::remove_file(key);
    keyring
});

/// Runs one input. Returns the plaintext that a shard would read, or `None` if the gate has rejected the connection.
///
/// # Panics
/// If the input reveals a bug.
pub fn run(input: &[u8]) -> Option<Vec<u8>> {
    let (&[flags, piece_bytes], bytes) = input.split_first_chunk()?;
    let bytes = &bytes[..bytes.len().min(INPUT_BYTES_MAX)];
    let has = |flag: u8| flags & flag != 0;
    let (mut peer, socket) = UnixStream::pair().expect("sockets");
    peer.set_nonblocking(true).expect("a socket");
    let protocol = if has(KAFKA) { Protocol::Kafka } else { Protocol::Native };
    let mut gate = Inbound::new(socket.into(), protocol, has(ALLOWS_PLAINTEXT));
    let mut session = has(ENCRYPTED).then(|| shake_hands(&mut peer, &mut gate));
    let piece_bytes = usize::from(piece_bytes).max(bytes.len() / PIECES_MAX + 1);
    for (number, piece) in bytes.chunks(piece_bytes).enumerate() {
        match session.as_mut().filter(|_| number == 0 || !has(THEN_RAW)) {
            Some(session) => {
                session.writer().write_all(piece).expect("room for a piece");
                session.write_tls(&mut peer).expect("room in the socket");
            }
            None => peer.write_all(piece).expect("room in the socket"),
        }
        gate.advance(&KEYRING);
    }
    peer.shutdown(Shutdown::Write).expect("a socket");
    assert_eq!(gate.advance(&KEYRING), Progress::Done, "the peer has closed");
    let admitted = gate.finish(&KEYRING).ok()?;
    if session.is_none() {
        assert!(has(ALLOWS_PLAINTEXT), "admitted without a handshake");
        assert_eq!(admitted.transport, Transport::Plain);
    }
    let plaintext = read_to_end(admitted.stream);
    assert!(has(THEN_RAW) || bytes.ends_with(&plaintext), "the shard reads what the peer has sent");
    Some(plaintext)
}

fn new_session() -> ClientConnection {
    let (config, _) = KEYRING.link_config(BrokerId(1));
    // The certificates for both ports contain the cluster's name.
    let name = KEYRING.key().server_name().to_owned().try_into().expect("a name");
    ClientConnection::new(config, name).expect("a session")
}

fn shake_hands(peer: &mut UnixStream, gate: &mut Inbound) -> ClientConnection {
    let mut session = new_session();
    while session.is_handshaking() || session.wants_write() {
        while session.wants_write() {
            session.write_tls(peer).expect("room in the socket");
        }
        gate.advance(&KEYRING);
        let mut answer = Vec::new();
        _ = peer.read_to_end(&mut answer);
        assert!(!answer.is_empty() || !session.is_handshaking(), "the gate answers");
        let mut rest = &answer[..];
        while !rest.is_empty() {
            session.read_tls(&mut rest).expect("records");
            session.process_new_packets().expect("a valid handshake");
        }
    }
    session
}

fn read_to_end(stream: Stream) -> Vec<u8> {
    let (mut connection, mut plaintext) = (Connection::new(stream), Vec::new());
    let (target, scratch) = (&mut [0; 100], &mut [0; CIPHERTEXT_BYTES]);
    while let Received::Bytes(count) = connection.read(target, scratch) {
        plaintext.extend_from_slice(&target[..count]);
    }
    plaintext
}

/// The seed inputs: a ClientHello, a preamble with and without TLS, and unencrypted records.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut hello = Vec::new();
    new_session().write_tls(&mut hello).expect("a ClientHello");
    let preamble = Preamble { shard: ShardId(1) }.encode();
    vec![
        [&[0, 200], &hello[..]].concat(),
        [&[KAFKA, 7], &hello[..]].concat(),
        [&[0, 3], &preamble[..], b"request"].concat(),
        [&[ALLOWS_PLAINTEXT, 3], &preamble[..], b"request"].concat(),
        [&[ENCRYPTED, 5], &preamble[..], b"request"].concat(),
        [&[ENCRYPTED | KAFKA, 2], &b"request"[..]].concat(),
        [&[ENCRYPTED | THEN_RAW, 16], &preamble[..], b"\x17\x03\x03\x00\x02ab"].concat(),
    ]
}

#[cfg(test)]
mod tests {
    use corelog_base::io::random::Random;

    use super::*;

    #[test]
    fn seeds_get_as_far_as_intended_and_damaged_ones_cause_no_panic() {
        let (seeds, request) = (seeds(), || Some(b"request".to_vec()));
        let results: Vec<_> = seeds.iter().map(|seed| run(seed)).collect();
        assert_eq!(results, [None, None, None, request(), request(), request(), Some(Vec::new())]);
        let mut random = Random::new(1);
        for mut input in seeds.iter().cycle().take(300).cloned() {
            for _ in 0..=random.below(3) {
                let at = random.below(input.len().min(250) as u64) as usize;
                input[at] = random.below(256) as u8;
            }
            run(&input);
        }
    }
}
