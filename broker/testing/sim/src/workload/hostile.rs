//! A client that violates the protocol. It sends garbage, modified frames and frames that never end, never reads its
//! replies, and opens many connections. None of this may harm the other clients.

use corelog_protocol::checksum::crc32c;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::Hello;
use corelog_protocol::preamble::Preamble;

use crate::world::Cx;
use crate::world::plan::Theme;

const RECORDED_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub struct Hostile {
    /// Number of connections opened so far.
    opened: u32,
    /// The first requests of well-behaved clients.
    recorded: Vec<u8>,
}

impl Hostile {
    /// Records the first requests of other clients, to replay them with modifications.
    pub fn record_honest(&mut self, kind: FrameKind, frame: &[u8]) {
        use FrameKind::{Fetch, Hello, Offsets, TopicDescribe};
        if matches!(kind, Hello | Fetch | TopicDescribe | Offsets) {
            let room = RECORDED_BYTES.saturating_sub(self.recorded.len());
            self.recorded.extend_from_slice(&frame[..frame.len().min(room)]);
        }
    }

    pub fn work(&mut self, cx: &mut Cx, client: usize) {
        if self.opened == cx.plan().hostile || cx.is_ending() {
            return;
        }
        self.opened += 1;
        let broker = cx.below(cx.plan().first() as u64) as usize;
        let stream = cx.open_hostile_stream(client, broker);
        cx.count("hostile connections");
        let is_crowd = cx.plan().theme == Theme::Flood;
        let pause = 1 + cx.below(if is_crowd { 8_000_000 } else { 40_000_000 });
        cx.plan_work(client, pause);
        // Outside of a flood, a third of the connections are left for the broker's own timeouts to close.
        if is_crowd || cx.chance(2, 3) {
            let (least, most) =
                if is_crowd { (200_000_000, 800_000_000) } else { (0, 200_000_000) };
            let stay = least + cx.below(most);
            cx.plan_close(stream, stay);
        }
    }

    pub fn on_connected(&mut self, cx: &mut Cx, stream: usize) {
        let wanted = ShardId(cx.below(4) as u16);
        let mut bytes = Preamble { shard: wanted }.encode().to_vec();
        let start = bytes.len();
        let drawn = if cx.plan().theme == Theme::Flood { 10 } else { cx.below(10) };
        match drawn {
            10 => self.endless_frame(cx, &mut bytes),
            6..=8 => self.unwelcome_frames(cx, &mut bytes),
            // An idle connection.
            9 => {}
            0 => bytes.extend((0..200).map(|_| cx.random().next_u64() as u8)),
            1 => bytes[..10].fill(0x16),
            // A partial frame.
            2 => {
                let most = self.recorded.len().min(400);
                bytes.extend_from_slice(&self.recorded[..most * 2 / 3]);
            }
            _ => {
                bytes.extend_from_slice(&self.recorded);
                for _ in 0..cx.below(4) {
                    let room = (bytes.len() - start).max(1) as u64;
                    let at = start + cx.below(room) as usize;
                    if let Some(byte) = bytes.get_mut(at) {
                        *byte ^= 1 << cx.below(8);
                    }
                }
            }
        }
        if cx.chance(1, 2) {
            cx.stop_reading(stream);
        }
        cx.send(stream, &bytes);
    }

    /// Writes a hello, followed by most of a maximum-size frame.
    fn endless_frame(&mut self, cx: &mut Cx, bytes: &mut Vec<u8>) {
        self.say_hello(cx, bytes);
        let control = [0; 16];
        let payload = cx.plan().frame_bytes - 1024;
        let header = FrameHeader::new(FrameKind::Produce, 100, &control, payload);
        bytes.extend_from_slice(&header.encode());
        bytes.extend_from_slice(&control);
        bytes.resize(bytes.len() + payload / 8 * 7, 0x5a);
    }

    /// With a cluster key, a recorded hello would only start a login, so the client usually relies on its certificate.
    fn say_hello(&self, cx: &mut Cx, bytes: &mut Vec<u8>) {
        if cx.plan().is_secured && cx.chance(7, 8) {
            Hello::new("hostile").encode(1, bytes);
        } else if let Ok(hello) = FrameHeader::decode(&self.recorded, u32::MAX) {
            let whole = hello.frame_bytes().min(self.recorded.len());
            bytes.extend_from_slice(&self.recorded[..whole]);
        }
    }

    /// Writes intact headers of frames that no broker accepts, before or after a hello. The frames have an unknown kind
    /// or version, or are too large.
    fn unwelcome_frames(&mut self, cx: &mut Cx, bytes: &mut Vec<u8>) {
        if cx.chance(1, 2) {
            self.say_hello(cx, bytes);
        }
        for number in 0..1 + cx.below(5) {
            let mut header = FrameHeader::new(FrameKind::Status, 100 + number, &[], 0).encode();
            match cx.below(4) {
                0 => header[5] = 200 + cx.below(50) as u8,
                1 => header[4] = 9,
                2 => header[12..16].copy_from_slice(&u32::MAX.to_le_bytes()),
                // The broker tries to skip the payload, which never arrives.
                _ => (header[5], header[12]) = (222, 40),
            }
            let crc = crc32c(&header[..28]);
            header[28..].copy_from_slice(&crc.to_le_bytes());
            bytes.extend_from_slice(&header);
        }
    }
}
