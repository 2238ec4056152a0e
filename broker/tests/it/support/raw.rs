//! A connection that sends and receives raw batch bytes without checking them, which the client crate would never do.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use corelog_protocol::Durability;
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::{Offset, PartitionId, ShardId};
use corelog_protocol::message::{ErrorReply, Fetch, FetchPartition, Hello};
use corelog_protocol::preamble::Preamble;
use corelog_protocol::produce::{Produce, ProduceAck};

use super::PATIENCE;

pub struct RawClient(TcpStream);

impl RawClient {
    pub fn connect(address: impl ToSocketAddrs) -> Self {
        let mut client = Self(TcpStream::connect(address).expect("it listens"));
        client.0.set_read_timeout(Some(PATIENCE)).expect("a socket");
        let mut request = Preamble { shard: ShardId::ANY }.encode().to_vec();
        Hello::new("stranger").encode(1, &mut request);
        client.call(&request, FrameKind::HelloReply);
        client
    }

    /// Sends a batch, and waits until it is durable.
    pub fn produce(&mut self, partition: PartitionId, batch: &[u8]) -> ProduceAck {
        self.send_batch(partition, batch);
        self.receive_ack()
    }

    /// Sends a batch without waiting for its acknowledgment.
    pub fn send_batch(&mut self, partition: PartitionId, batch: &[u8]) {
        // The deadline is measured from arrival, so it must cover all earlier batches too, on a core that other tests
        // share.
        let produce =
            Produce { timeout_ms: 300_000, ..Produce::new(partition, Durability::QuorumDurable) };
        let request = [&produce.encode_head(2, batch.len()), batch].concat();
        self.0.write_all(&request).expect("sent");
    }

    pub fn receive_ack(&mut self) -> ProduceAck {
        ProduceAck::decode(&self.receive(FrameKind::ProduceAck).0).expect("valid")
    }

    /// Returns entries from `offset` on, as the broker sends them.
    pub fn fetch(&mut self, partition: PartitionId, offset: Offset) -> Vec<u8> {
        let bytes_max = 1 << 19;
        let partitions = vec![FetchPartition { partition, offset, bytes_max }];
        let mut request = Vec::new();
        Fetch {
            wait_max_ms: 30_000,
            bytes_min: 1,
            bytes_max,
            partitions,
            any_replica: false,
            read_committed: false,
        }
        .encode(3, &mut request);
        self.call(&request, FrameKind::FetchReply).1
    }

    pub fn call(&mut self, request: &[u8], kind: FrameKind) -> (Vec<u8>, Vec<u8>) {
        self.0.write_all(request).expect("sent");
        self.receive(kind)
    }

    /// Returns the control part and payload of the next response, which must be of this kind.
    fn receive(&mut self, kind: FrameKind) -> (Vec<u8>, Vec<u8>) {
        let mut frame = vec![0; FRAME_HEADER_BYTES];
        self.0.read_exact(&mut frame).expect("an answer");
        let header = FrameHeader::decode(&frame, 1 << 20).expect("a valid frame");
        frame.resize(header.frame_bytes(), 0);
        self.0.read_exact(&mut frame[FRAME_HEADER_BYTES..]).expect("whole");
        let control = header.control(&frame).expect("intact");
        assert_eq!(header.kind, kind, "{:?}", ErrorReply::decode(control));
        (control.to_vec(), header.payload(&frame).expect("whole").to_vec())
    }
}
