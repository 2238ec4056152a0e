//! A consumer group of Redis Streams as a work queue, through the crate `redis`. A worker sends its acceptances and its
//! next read in one pipeline, so they share a flush.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use redis::streams::StreamReadReply;
use redis::{Client, Cmd, Connection, cmd, pipe};

use super::VALUE_BYTES;
use super::rate::{Backlog, Load, Worker, queue_name};
use crate::harness::drivers::redis::setting;

const GROUP: &str = "rate";
/// Jobs that one pipeline adds.
const FILL_JOBS: u64 = 1_000;

/// A stream of jobs. It is deleted when dropped.
pub struct Stream {
    client: Client,
    connection: Connection,
    key: String,
    jobs: u64,
}

struct Member {
    connection: Connection,
    key: String,
    name: usize,
    /// Ids of the jobs whose acceptance is not sent yet.
    accepted: Vec<String>,
}

impl Stream {
    /// # Errors
    /// The server cannot be reached, or replies before it has flushed.
    pub fn fill(address: SocketAddr, jobs: u64) -> Result<Self> {
        let client = Client::open(format!("redis://{address}"))?;
        let mut connection = client.get_connection()?;
        for (name, needed) in [("appendonly", "yes"), ("appendfsync", "always")] {
            let value = setting(&mut connection, name)?;
            ensure!(value == needed, "Redis at {address} needs `{name} {needed}` to be durable");
        }
        let key = queue_name();
        let mut stream = Self { client, connection, key, jobs };
        for first in (0..jobs).step_by(FILL_JOBS as usize) {
            let mut adds = pipe();
            for _ in first..jobs.min(first + FILL_JOBS) {
                adds.cmd("XADD").arg(&stream.key).arg("*").arg("v").arg(&[7_u8; VALUE_BYTES][..]);
            }
            adds.exec(&mut stream.connection)?;
        }
        Ok(stream)
    }
}

impl Backlog for Stream {
    fn name(&self) -> &'static str {
        "Redis"
    }

    fn measure(&mut self, load: Load) -> Result<f64> {
        let key = self.key.as_str();
        cmd("XGROUP").arg(&["CREATE", key, GROUP, "0"]).exec(&mut self.connection)?;
        let members = (0..load.workers).map(|name| {
            let connection = self.client.get_connection()?;
            Ok(Member { connection, key: key.into(), name, accepted: Vec::new() })
        });
        let (_, rate) = load.run(members.collect::<Result<_>>()?, self.jobs)?;
        let (pending, ..): (u64, redis::Value, redis::Value, redis::Value) =
            cmd("XPENDING").arg(&[key, GROUP]).query(&mut self.connection)?;
        ensure!(pending == 0, "Redis has not stored {pending} acceptances");
        cmd("XGROUP").arg(&["DESTROY", key, GROUP]).exec(&mut self.connection)?;
        Ok(rate)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        _ = cmd("DEL").arg(&self.key).exec(&mut self.connection);
    }
}

impl Member {
    fn acceptance(&self) -> Option<Cmd> {
        let mut command = cmd("XACK");
        command.arg(&self.key).arg(GROUP).arg(&self.accepted);
        (!self.accepted.is_empty()).then_some(command)
    }
}

impl Worker for Member {
    fn take_jobs(&mut self, batch: usize) -> Result<usize> {
        let mut commands = pipe();
        if let Some(acceptance) = self.acceptance() {
            commands.add_command(acceptance).ignore();
        }
        commands.cmd("XREADGROUP").arg(&["GROUP", GROUP]).arg(self.name).arg("COUNT").arg(batch);
        commands.arg("STREAMS").arg(&self.key).arg(">");
        let (reply,): (Option<StreamReadReply>,) = commands.query(&mut self.connection)?;
        let jobs = reply.into_iter().flat_map(|reply| reply.keys).flat_map(|stream| stream.ids);
        self.accepted = jobs.map(|job| job.id).collect();
        Ok(self.accepted.len())
    }

    fn finish(&mut self) -> Result<()> {
        Ok(self.acceptance().map_or(Ok(()), |it| it.exec(&mut self.connection))?)
    }
}
