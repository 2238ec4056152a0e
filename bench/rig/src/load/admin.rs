//! Topic and counter requests, sent one at a time over a plain connection.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::ShardId;
use corelog_protocol::message::{
    Encoder, Message, Status, StatusReply, TopicCreate, TopicDelete, TopicDescribe,
    TopicDescribeReply, TopicInfo, TopicSettings,
};

use super::wire;

pub struct Admin {
    socket: TcpStream,
    correlation: u64,
}

impl Admin {
    pub fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect_timeout(&address, wire::ANSWER_TIME_MAX)?;
        Ok(Self { socket: wire::greet(socket, ShardId::ANY)?, correlation: 0 })
    }

    /// Creates a topic with unlimited retention.
    pub fn create_topic(&mut self, name: &str, partitions: u32) -> Result<()> {
        let settings = TopicSettings::unlimited(partitions);
        let request = TopicCreate {
            name: name.to_owned(),
            settings,
            configs: Vec::new(),
            timeout_ms: 10_000,
        };
        self.ask(&request, FrameKind::TopicCreateReply).map(drop)
    }

    pub fn delete_topic(&mut self, name: &str) -> Result<()> {
        let request = TopicDelete { name: name.to_owned(), timeout_ms: 10_000, purge: true };
        self.ask(&request, FrameKind::TopicDeleteReply).map(drop)
    }

    /// Returns a topic's partitions, their leaders, and the list of brokers.
    pub fn describe_topic(&mut self, name: &str) -> Result<TopicInfo> {
        let request = TopicDescribe { name: name.to_owned() };
        let control = self.ask(&request, FrameKind::TopicDescribeReply)?;
        Ok(TopicDescribeReply::decode(&control)?.topic)
    }

    /// A counter, summed over all shards.
    pub fn counter(&mut self, name: &str) -> Result<u64> {
        self.status(name)?.total(name).with_context(|| format!("no counter {name}"))
    }

    /// The counters whose names begin with `prefix`, by shard.
    pub fn status(&mut self, prefix: &str) -> Result<StatusReply> {
        let control = self.ask(&Status { prefix: prefix.to_owned() }, FrameKind::StatusReply)?;
        Ok(StatusReply::decode(&control)?)
    }

    fn ask(&mut self, request: &impl Message, expected: FrameKind) -> Result<Vec<u8>> {
        // A broker rejects requests until it has caught up with the metadata, so retry for up to 20 s.
        for _ in 0..400 {
            match self.ask_once(request, expected) {
                Err(error) if wire::is_recovering(&error) => {
                    std::thread::sleep(std::time::Duration::from_millis(50))
                }
                result => return result,
            }
        }
        self.ask_once(request, expected)
    }

    fn ask_once(&mut self, request: &impl Message, expected: FrameKind) -> Result<Vec<u8>> {
        self.correlation += 1;
        let mut encoder = Encoder::new();
        self.socket.write_all(encoder.encode(request, self.correlation))?;
        wire::read_control(&mut self.socket, expected)
    }
}
