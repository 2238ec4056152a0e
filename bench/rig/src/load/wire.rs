//! The frames that the bare loop sends and reads, and those that the baseline server sends.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, FrameKind};
use corelog_protocol::ids::{ClusterId, Epoch, Incarnation, Offset, PartitionId, ShardId};
use corelog_protocol::message::{ErrorReply, Hello, HelloReply};
pub use corelog_protocol::preamble::PREAMBLE_BYTES;
use corelog_protocol::preamble::Preamble;
use corelog_protocol::produce::{Produce, ProduceAck};
use corelog_protocol::{Durability, ErrorCode};

const CLIENT_NAME: &str = "corelog-bench";

/// Upper bound on the size of the bare loop's frames.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;

/// How long a blocking connection waits for a response.
pub const ANSWER_TIME_MAX: Duration = Duration::from_secs(60);

/// The acknowledgment of a batch.
#[derive(Debug)]
pub struct Ack {
    pub correlation: u64,
    pub level: Durability,
}

/// A complete frame. The checksums of its header and its control part are valid.
pub struct Frame<'a> {
    pub kind: FrameKind,
    pub correlation: u64,
    pub control: &'a [u8],
    pub payload: &'a [u8],
    /// Length of the whole frame.
    pub bytes: usize,
}

/// The first bytes of a connection: preamble and hello.
pub fn opening(shard: ShardId) -> Vec<u8> {
    opening_as(shard, CLIENT_NAME)
}

fn opening_as(shard: ShardId, name: &str) -> Vec<u8> {
    let mut bytes = Preamble { shard }.encode().to_vec();
    Hello::new(name).encode(0, &mut bytes);
    bytes
}

/// Exchanges hellos on a new, blocking connection.
pub fn greet(socket: TcpStream, shard: ShardId) -> Result<TcpStream> {
    greet_as(socket, shard, CLIENT_NAME)
}

/// Like `greet`, but identifies the client as a different application.
pub fn greet_as(mut socket: TcpStream, shard: ShardId, name: &str) -> Result<TcpStream> {
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(ANSWER_TIME_MAX))?;
    socket.write_all(&opening_as(shard, name))?;
    HelloReply::decode(&read_control(&mut socket, FrameKind::HelloReply)?)?;
    Ok(socket)
}

/// Reads exactly one frame, which must be of this kind, and returns its control part.
pub fn read_control(source: &mut impl Read, expected: FrameKind) -> Result<Vec<u8>> {
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    source.read_exact(&mut bytes).with_context(|| format!("the broker sent no {expected}"))?;
    let header = FrameHeader::decode(&bytes, FRAME_BYTES_MAX)?;
    bytes.resize(header.frame_bytes(), 0);
    source.read_exact(&mut bytes[FRAME_HEADER_BYTES..])?;
    let control = header.control(&bytes)?;
    ensure!(header.kind != FrameKind::Error, Refusal(ErrorReply::decode(control)?));
    ensure!(header.kind == expected, "{expected} expected, got {}", header.kind);
    Ok(control.to_vec())
}

/// A batch of identical records.
pub fn batch(records: usize, record_bytes: usize) -> Vec<u8> {
    let value: Vec<u8> = (0..record_bytes).map(|index| (index * 31) as u8).collect();
    let mut builder = BatchBuilder::new(FRAME_BYTES_MAX as usize, records as u32);
    for _ in 0..records {
        let record = NewRecord { value: Some(&value), ..NewRecord::default() };
        builder.push(&record).expect("no shape is larger than a frame");
    }
    builder.finish().to_vec()
}

/// Builds a produce frame. Use [`set_correlation`] to set its correlation id.
pub fn produce(partition: PartitionId, durability: Durability, batch: &[u8]) -> Vec<u8> {
    let control = Produce::new(partition, durability);
    [&control.encode_head(0, batch.len())[..], batch].concat()
}

/// Writes the correlation id into a frame's header, and updates the checksum.
pub fn set_correlation(frame: &mut [u8], correlation: u64) {
    let (header, _) = frame.split_at_mut(FRAME_HEADER_BYTES);
    header[16..24].copy_from_slice(&correlation.to_le_bytes());
    let crc = crc32c(&header[..28]);
    header[28..].copy_from_slice(&crc.to_le_bytes());
}

/// Parses the frame at the start of `bytes`. Returns `None` if it is incomplete.
#[inline]
pub fn frame(bytes: &[u8]) -> Result<Option<Frame<'_>>, FrameError> {
    let header = match FrameHeader::decode(bytes, FRAME_BYTES_MAX) {
        Err(FrameError::Incomplete { .. }) => return Ok(None),
        header => header?,
    };
    if bytes.len() < header.frame_bytes() {
        return Ok(None);
    }
    Ok(Some(Frame {
        kind: header.kind,
        correlation: header.correlation,
        control: header.control(bytes)?,
        payload: header.payload(bytes)?,
        bytes: header.frame_bytes(),
    }))
}

/// Parses the acknowledgment at the start of `bytes`, and returns it together with its length. Returns `None` if the
/// acknowledgment is incomplete. Fails if the broker rejected the request.
pub fn reply(bytes: &[u8]) -> Result<Option<(Ack, usize)>> {
    let Some(frame) = frame(bytes)? else { return Ok(None) };
    let level = match frame.kind {
        FrameKind::ProduceAck => ProduceAck::decode(frame.control)?.level,
        FrameKind::Error => bail!(Refusal(ErrorReply::decode(frame.control)?)),
        kind => bail!("ack expected, got {kind}"),
    };
    Ok(Some((Ack { correlation: frame.correlation, level }, frame.bytes)))
}

/// An error that a broker has sent.
#[derive(Debug, thiserror::Error)]
#[error("the broker answered {:?}: {}", .0.code, .0.message)]
struct Refusal(ErrorReply);

/// Whether the broker rejected a request because the broker is still starting.
pub fn is_recovering(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|refusal: &Refusal| refusal.0.code == ErrorCode::Recovering)
}

/// The baseline server's reply to a hello.
pub fn hello_reply(out: &mut Vec<u8>) {
    let reply = HelloReply {
        version: 1,
        cluster: ClusterId(1),
        incarnation: Incarnation(1),
        shard: ShardId(0),
        shards: 1,
        frame_bytes_max: FRAME_BYTES_MAX,
        software: "floor".to_owned(),
        connection: 0,
        proof: Vec::new(),
        principal: String::new(),
        lifetime_ms: 0,
        has_watches: false,
    };
    reply.encode(0, out);
}

/// The baseline server's acknowledgment, which has the same size and checksums as the broker's.
#[inline]
pub fn ack(out: &mut Vec<u8>, correlation: u64, level: Durability, offset: u64) {
    let ack = ProduceAck {
        base_offset: Offset(offset),
        epoch: Epoch(1),
        append_time: 0,
        partition: PartitionId(1),
        record_count: 1,
        level,
        stages: None,
    };
    out.extend_from_slice(&ack.encode_frame(correlation));
}

#[cfg(test)]
mod tests {
    use corelog_protocol::batch::BatchView;

    use super::*;

    #[test]
    fn a_produce_frame_is_valid_by_the_protocol() {
        let batch = batch(64, 1024);
        let view = BatchView::parse(&batch).unwrap();
        assert_eq!(view.records().count(), 64);
        let mut sent = produce(PartitionId(7), Durability::LeaderDurable, &batch);
        set_correlation(&mut sent, 99);
        let frame = frame(&sent).unwrap().unwrap();
        assert_eq!((frame.kind, frame.correlation), (FrameKind::Produce, 99));
        assert_eq!(Produce::decode(frame.control).unwrap().partition, PartitionId(7));
        assert!(corelog_protocol::checksum::is_body_intact(frame.payload));
        assert_eq!(frame.bytes, sent.len());
    }

    #[test]
    fn an_incomplete_frame_is_no_error_and_a_flipped_bit_is() {
        let mut bytes = Vec::new();
        ack(&mut bytes, 5, Durability::LeaderDurable, 8);
        assert!(matches!(reply(&bytes), Ok(Some((Ack { correlation: 5, .. }, 104)))));
        assert!(reply(&bytes[..103]).unwrap().is_none());
        bytes[40] ^= 1;
        assert!(reply(&bytes).is_err());
    }
}
