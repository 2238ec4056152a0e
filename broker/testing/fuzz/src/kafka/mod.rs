//! Fuzzes the Kafka listener.
//!
//! - [`decode`] feeds arbitrary bytes to the decoder of any request, in any version.
//! - [`run`] sends a whole broker well-formed requests with hostile values, and occasionally damaged ones. The broker
//!   must respond in order, stay within its memory budget, and leak nothing.

mod requests;

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_kafka::codec::Reader;
use corelog_kafka::message::{
    Api, JoinGroupRequest, decode_request, decode_response, encode_request,
};
use corelog_kafka::{KafkaError, ids};
use corelog_shard::Shard;
use corelog_sim::kafka::take_message;
use corelog_sim::scene::{CLUSTER, Client, World};
use requests::{Draw, KINDS, Known};

use crate::shard::{check_end, check_memory, small_broker};
use crate::tape::Tape;

const ACTIONS_MAX: usize = 64;
const HEAP_BYTES_MAX: usize = 1 << 20;

/// The functions for one API.
struct Kind {
    key: i16,
    versions: RangeInclusive<i16>,
    /// Returns a request in this version and with this correlation id, as a client sends it.
    draw: fn(&mut Draw<'_, '_>, i16, i32) -> Vec<u8>,
    /// Decodes the body of a request in this version.
    decode_body: fn(&[u8], i16),
    /// Returns whether a response in this version can be decoded.
    is_response: fn(&[u8], i16) -> bool,
}

impl Kind {
    fn version(&self, tape: &mut Tape<'_>) -> i16 {
        self.versions.start() + tape.below(self.versions.len()) as i16
    }
}

/// A request that decodes successfully must survive an encoding round trip.
fn decode_body<R: Api>(body: &[u8], version: i16) {
    let Ok(request) = Reader::new(body, R::version(version), HEAP_BYTES_MAX).read::<R>() else {
        return;
    };
    let encoded = encode_request(&request, version, 1, "fuzz");
    let again = decode_request::<R>(&encoded[4..], usize::MAX).map(|(_, request)| request);
    assert_eq!(again, Ok(request));
}

fn is_response<R: Api>(message: &[u8], version: i16) -> bool {
    decode_response::<R>(message, version).is_ok()
}

/// Decodes one input: the API, its version, and the body of a request.
pub fn decode(input: &[u8]) {
    let mut tape = Tape::new(input);
    let kind = &KINDS[tape.below(KINDS.len())];
    let version = kind.version(&mut tape);
    (kind.decode_body)(tape.rest(), version);
}

/// A request of each API in each version.
#[must_use]
pub fn decode_seeds() -> Vec<Vec<u8>> {
    /// Length, key, version, correlation id, and an empty client id.
    const HEADER_BYTES: usize = 14;
    let mut seeds = Vec::new();
    for (index, kind) in KINDS.iter().enumerate() {
        for (step, version) in kind.versions.clone().enumerate() {
            let mut tape = Tape::new(&[1; 64]);
            let request =
                (kind.draw)(&mut Draw { tape: &mut tape, known: &Known::default() }, version, 1);
            // The header of a flexible version has one more byte, for its tagged fields.
            for start in [HEADER_BYTES, HEADER_BYTES + 1] {
                seeds.push(
                    [&[index as u8, step as u8], request.get(start..).unwrap_or_default()].concat(),
                );
            }
        }
    }
    seeds
}

/// Runs one input against a broker.
pub fn run(input: &[u8]) {
    let mut tape = Tape::new(input);
    let mut play = Play::new(1 + u16::from(tape.u8() & 1));
    for _ in 0..ACTIONS_MAX {
        if tape.is_over() {
            break;
        }
        play.act(&mut tape);
        check_memory(&play.world);
    }
    // A parked JoinGroup or SyncGroup outlives its connection, until the sessions of silent members expire.
    for connection in &play.connections {
        if !play.world.is_closed(connection.client) {
            play.world.hang_up(connection.client);
        }
    }
    play.world.release_disk();
    play.world.pass(Nanos::from_secs(150));
    check_end(&mut play.world, Vec::new(), false, Shard::is_idle_but_for_groups);
}

/// Random conversations. Nearly every byte encodes a valid choice, so they reach all APIs.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let conversation = |seed| {
        let mut random = Random::new(seed);
        (0..700).map(|_| random.next_u64() as u8).collect()
    };
    (0..100).map(conversation).collect()
}

struct Play {
    world: World,
    connections: Vec<Connection>,
    known: Known,
    correlation: i32,
}

struct Connection {
    client: Client,
    received: Vec<u8>,
    /// Correlation id, API and version of each outstanding request. `None` once the client has sent damaged bytes.
    open: Option<VecDeque<(i32, &'static Kind, i16)>>,
}

impl Connection {
    fn open(world: &mut World, shard: usize) -> Self {
        Self {
            client: world.connect_kafka(shard),
            received: Vec::new(),
            open: Some(VecDeque::new()),
        }
    }
}

impl Play {
    fn new(shards: u16) -> Self {
        let mut world = small_broker(shards);
        let owner = world.client(0);
        let topic = world.create_topic(owner, requests::TOPIC, 2);
        world.hang_up(owner);
        let cluster = ids::kafka_cluster(CLUSTER, world.nodes[0].shard.view().state().founding());
        let known = Known { topic_id: ids::uuid_of(cluster, topic.id, 0), ..Known::default() };
        let connections =
            (0..3).map(|index| Connection::open(&mut world, index % usize::from(shards))).collect();
        Self { world, connections, known, correlation: 0 }
    }

    fn act(&mut self, tape: &mut Tape<'_>) {
        let index = tape.below(self.connections.len());
        let client = self.connections[index].client;
        match tape.u8() % 32 {
            0 if !self.world.is_closed(client) => self.world.hang_up(client),
            1 => self.world.link(client).is_stalled = true,
            2 if !self.world.is_closed(client) => self.world.unstall(client),
            3 => self.world.is_disk_held = true,
            4..=6 => self.world.release_disk(),
            7 | 8 => self.world.pass(Nanos::from_millis(u64::from(tape.u16()) / 8)),
            action => self.send_request(tape, index, action == 9),
        }
        self.take_responses();
        // A new connection may reuse the slot of a closed one, so remove all closed ones first.
        let world = &mut self.world;
        let closed: Vec<Connection> = self
            .connections
            .extract_if(.., |connection| world.is_closed(connection.client))
            .collect();
        self.connections
            .extend(closed.iter().map(|closed| Connection::open(world, closed.client.shard)));
    }

    fn send_request(&mut self, tape: &mut Tape<'_>, index: usize, is_damaged: bool) {
        let kind = &KINDS[tape.below(KINDS.len())];
        let version = kind.version(tape);
        self.correlation += 1;
        let mut bytes =
            (kind.draw)(&mut Draw { tape, known: &self.known }, version, self.correlation);
        let connection = &mut self.connections[index];
        if is_damaged {
            tape.corrupt(&mut bytes);
            connection.open = None;
        }
        connection
            .open
            .iter_mut()
            .for_each(|open| open.push_back((self.correlation, kind, version)));
        let piece_bytes =
            if bytes.len() < 1000 && tape.u8() % 4 == 3 { 7 } else { bytes.len().max(1) };
        for piece in bytes.chunks(piece_bytes) {
            self.world.send(connection.client, piece);
        }
    }

    fn take_responses(&mut self) {
        for connection in &mut self.connections {
            connection.received.extend(self.world.take_bytes(connection.client));
            while let Some(message) = take_message(&mut connection.received) {
                let Some(open) = &mut connection.open else { continue };
                let correlation = i32::from_be_bytes(*message.first_chunk().expect("a header"));
                // Only Produce, key 0, may go without a response.
                while open
                    .pop_front_if(|(of, kind, _)| *of != correlation && kind.key == 0)
                    .is_some()
                {}
                let (expected, kind, version) =
                    open.pop_front().expect("a request for the response");
                assert_eq!(correlation, expected, "responses come in the order of the requests");
                assert!(
                    (kind.is_response)(&message, version),
                    "version {version} of API {}",
                    kind.key
                );
                if kind.key == JoinGroupRequest::KEY
                    && let Ok((_, joined)) = decode_response::<JoinGroupRequest>(&message, version)
                    && matches!(
                        joined.error_code,
                        KafkaError::NONE | KafkaError::MEMBER_ID_REQUIRED
                    )
                {
                    (self.known.member, self.known.generation) =
                        (joined.member_id, joined.generation_id);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_announced_api_is_fuzzed() {
        for translation in corelog_kafka::translations() {
            assert!(KINDS.iter().any(|kind| kind.key == translation.key), "{}", translation.name);
        }
    }
}
