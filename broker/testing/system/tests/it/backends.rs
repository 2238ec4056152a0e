//! The order of write, flush and acknowledgment, in a trace of system calls. Needs strace.
//!
//! The broker runs on threads, since the operations of io_uring are invisible to such a trace.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::{Brokers, base_config};

use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder};

/// With a slow disk, records arrive while the write or the flush of earlier ones is in flight.
const STRACE: &str = "strace --daemonize --follow-forks --decode-fds=path --string-limit=8192 \
    --output=trace --trace=recvfrom,sendmsg,sendto,pwrite64,fdatasync \
    --inject=pwrite64,fdatasync:delay_enter=5ms";

struct Call<'a> {
    name: &'a str,
    file: &'a str,
    text: String,
    /// Numbers of the trace's lines at which the call began and returned.
    began: usize,
    ended: Option<usize>,
}

impl Call<'_> {
    fn precedes(&self, other: &Self) -> bool {
        self.ended.is_some_and(|ended| ended < other.began)
    }
}

#[test]
fn durable_record_is_written_then_flushed_then_acknowledged() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::new(corelogd(), folder, 1, &base_config(1))?;
        let line = format!(
            "env CORELOG_RUNTIME_IO=threads CORELOG_SHARDS=1 CORELOG_ADMIN_LISTEN=off {STRACE} \
             corelogd --data data --kafka-listen off --listen {}",
            brokers.addresses()[0]
        );
        brokers.set_command_line(0, &line);
        brokers.start_all()?;

        let shell = Shell::new(&brokers);
        let values: String = (0..200).map(|number| format!("record-{number:04}\n")).collect();
        shell.retry("corelog topic create orders --partitions 4 --if-missing")?;
        let early = ["early-a", "early-b", "early-c", "early-d", "early-e"];
        for value in early {
            shell.feed("corelog produce orders --durability leader_memory", value)?;
        }
        shell.feed("xargs -P 8 -I {} sh -c 'echo {} | corelog produce orders'", &values)?;
        brokers.stop(0)?;

        let trace = std::fs::read_to_string(folder.join("1/trace"))?;
        let calls = parse(&trace);
        let is_flushed = |value: &str| {
            is_flushed_before_reply(&calls, value).with_context(|| format!("{value} is not traced"))
        };
        let is_noticed = early.iter().any(|value| matches!(is_flushed(value), Ok(false)));
        ensure!(is_noticed, "an early acknowledgment goes unnoticed");
        for value in values.lines() {
            ensure!(is_flushed(value)?, "{value} was acknowledged before its flush");
        }
        Ok(())
    })
}

/// Reads lines such as `71 fdatasync(9</data/1.seg> <unfinished ...>` and `71 <... fdatasync resumed>) = 0`.
fn parse(trace: &str) -> Vec<Call<'_>> {
    let mut calls = Vec::new();
    let mut latest_of_thread = BTreeMap::new();
    for (number, line) in trace.lines().enumerate() {
        let Some((thread, text)) = line.split_once(' ') else { continue };
        let text = text.trim_start();
        if !text.starts_with("<... ") {
            let Some((name, arguments)) = text.split_once('(') else { continue };
            let Some(file) = arguments.split(['<', '>']).nth(1) else { continue };
            latest_of_thread.insert(thread, calls.len());
            calls.push(Call { name, file, text: String::new(), began: number, ended: None });
        }

        let call = &mut calls[latest_of_thread[thread]];
        call.text += text;
        if !text.ends_with("<unfinished ...>") {
            call.ended = Some(number);
        }
    }
    calls
}

fn is_flushed_before_reply(calls: &[Call<'_>], value: &str) -> Option<bool> {
    let carrying = |name| calls.iter().find(|call| call.name == name && call.text.contains(value));
    let request = carrying("recvfrom")?;
    let write = carrying("pwrite64")?;

    // Each record has a connection of its own, so the next reply on that connection is its acknowledgment.
    let mut sends = calls.iter().filter(|call| call.name.starts_with("send"));
    let reply = sends.find(|send| send.file == request.file && request.precedes(send))?;

    let flushes = calls.iter().filter(|call| call.name == "fdatasync" && call.file == write.file);
    let mut successful = flushes.filter(|flush| flush.text.contains("= 0"));
    Some(successful.any(|flush| write.precedes(flush) && flush.precedes(reply)))
}
