//! A bounded queue that carries log lines from the logging threads to stderr. The process that reads stderr may stop
//! reading at any time.
//!
//! A thread that logs never waits: if the queue is full, its line is dropped and counted. Only the thread `corelog-log`
//! writes to stderr. An exiting process waits a limited time for the queued lines.
//!
//! `tracing-appender` is not suitable. It limits the number of lines instead of bytes, and only the owner of its guard
//! can flush it. When the queue is full, that flush prints to stdout, and so blocks if both streams share a pipe.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use corelog_health::report::Fault;

/// The memory limit for queued lines, enough for about 20,000 lines or the audit log's largest burst.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long the process waits for pending output before it continues or exits.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the health checks keep reporting a loss of lines.
const LOSS_REPORT: Duration = Duration::from_secs(60);

/// The queue is global because a process has only one stderr, however many brokers it runs.
static STDERR: OnceLock<LogQueue> = OnceLock::new();

/// Starts the thread that writes to stderr, and routes panic messages through it. Returns the writer for the `tracing`
/// subscriber.
///
/// # Errors
/// If the thread cannot be started.
pub fn start() -> io::Result<&'static LogQueue> {
    let queue = LogQueue::start(io::stderr(), QUEUE_BYTES_MAX)?;
    let queue = STDERR.get_or_init(|| queue);

    // The default hook would print the panic message ahead of the queued lines. If stderr were blocked, that hook would
    // also keep the process from aborting.
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text = format!("{text}\nstack backtrace:\n{backtrace}");
        }
        write_last(text);
    }));
    Ok(queue)
}

/// Waits until all lines logged so far have been written, or until a timeout expires.
pub fn flush() {
    if let Some(queue) = STDERR.get() {
        queue.flush();
    }
}

/// Writes the exit reason, placing it after the queued lines. The line is accepted even if the queue is full. Waits as
/// [`flush`] does.
pub fn write_last(mut line: String) {
    line.push('\n');
    match STDERR.get() {
        Some(queue) => {
            queue.push(line.as_bytes(), usize::MAX);
            queue.flush();
        }
        None => with_timeout(move || _ = io::stderr().write_all(line.as_bytes())),
    }
}

/// Runs `output`, which may block forever, on its own thread. Waits until it finishes or times out.
pub fn with_timeout(output: impl FnOnce() + Send + 'static) {
    let (done, on_done) = mpsc::channel();
    _ = thread::Builder::new().spawn(move || {
        output();
        _ = done.send(());
    });
    _ = on_done.recv_timeout(OUTPUT_TIMEOUT);
}

/// The number of lines dropped since the process started, either because the queue was full or because stderr rejected
/// them.
pub fn dropped_lines() -> u64 {
    STDERR.get().map_or(0, |queue| queue.counts.dropped_lines.load(Ordering::Relaxed))
}

/// Keeps the writer thread off the shards' cores. This is a separate call because the thread starts before the cores
/// are known.
pub(crate) fn pin_to(cores: &[usize]) {
    if let Some(queue) = STDERR.get().filter(|_| !cores.is_empty()) {
        _ = queue.messages.send(Message::Pin(cores.to_vec()));
    }
}

/// Turns the count of dropped lines into a part of the health report.
#[derive(Debug, Default)]
pub(crate) struct LogLosses {
    lines: u64,
    grown_at: Option<Instant>,
}

impl LogLosses {
    pub fn fault(&mut self) -> Option<Fault> {
        let lines = dropped_lines();
        if std::mem::replace(&mut self.lines, lines) != lines {
            self.grown_at = Some(Instant::now());
        }
        (self.grown_at?.elapsed() < LOSS_REPORT).then_some(Fault::LogLinesDropped { lines })
    }
}

/// The sending side. Each `write` must contain one whole line, as the writes from the `tracing` subscriber do.
#[derive(Debug)]
pub struct LogQueue {
    /// The channel is unbounded, so a send never waits. The queue's size is limited through `counts` instead.
    messages: Sender<Message>,
    counts: Arc<Counts>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Counts {
    queued_bytes: AtomicUsize,
    dropped_lines: AtomicU64,
}

enum Message {
    Write(Box<[u8]>),
    /// A flush request, which is acknowledged once all earlier lines are written.
    Flush(Sender<()>),
    Pin(Vec<usize>),
}

impl LogQueue {
    fn start(output: impl Write + Send + 'static, bytes_max: usize) -> io::Result<Self> {
        let (messages, receiver) = mpsc::channel();
        let counts = Arc::new(Counts::default());
        let shared = Arc::clone(&counts);
        let work = move || write_lines(&receiver, output, &shared, bytes_max);
        thread::Builder::new().name("corelog-log".into()).spawn(work)?;
        Ok(Self { messages, counts, bytes_max })
    }

    fn push(&self, line: &[u8], bytes_max: usize) {
        let add = |queued: usize| Some(queued + memory_of(line)).filter(|sum| *sum <= bytes_max);
        match self.counts.queued_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => _ = self.messages.send(Message::Write(line.into())),
            Err(_) => _ = self.counts.dropped_lines.fetch_add(1, Ordering::Relaxed),
        }
    }

    fn flush(&self) {
        let (done, on_done) = mpsc::channel();
        _ = self.messages.send(Message::Flush(done));
        _ = on_done.recv_timeout(OUTPUT_TIMEOUT);
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line, self.bytes_max);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn memory_of(line: &[u8]) -> usize {
    size_of::<Message>() + line.len()
}

fn write_lines(
    messages: &Receiver<Message>,
    mut output: impl Write,
    counts: &Counts,
    bytes_max: usize,
) {
    let mut reported_lines = 0;
    for message in messages {
        let line = match message {
            Message::Write(line) => line,
            Message::Flush(done) => {
                _ = done.send(());
                continue;
            }
            Message::Pin(cores) => {
                _ = corelog_tuning::pin_thread(&cores);
                continue;
            }
        };

        let written = output.write_all(&line);
        let queued_bytes = counts.queued_bytes.fetch_sub(memory_of(&line), Ordering::Relaxed);
        if written.is_err() {
            counts.dropped_lines.fetch_add(1, Ordering::Relaxed);
            continue;
        }

        // The notice goes through the queue too, so it has to wait for space. It is logged as an error so that no log
        // level hides it.
        let lines = counts.dropped_lines.load(Ordering::Relaxed) - reported_lines;
        if lines > 0 && queued_bytes <= bytes_max / 2 {
            reported_lines += lines;
            tracing::error!(lines, "dropped log lines: stderr was blocked or a write failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn blocked_output_bounds_the_queue_and_every_line_is_written_or_counted() {
        const LINES: usize = 5_000;
        const BYTES_MAX: usize = 100_000;
        let (mut reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer, BYTES_MAX).unwrap();

        for number in 0..LINES {
            (&queue).write_all(format!("{number:0999}\n").as_bytes()).unwrap();
            assert!(queue.counts.queued_bytes.load(Ordering::Relaxed) <= BYTES_MAX);
        }
        queue.push(b"the reason for the end\n", usize::MAX);
        let dropped = queue.counts.dropped_lines.load(Ordering::Relaxed) as usize;
        drop(queue);

        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let numbers: Vec<usize> = text.lines().filter_map(|line| line.parse().ok()).collect();
        assert!(dropped > 0 && numbers.is_sorted());
        assert_eq!(numbers.len() + dropped, LINES);
        assert!(text.ends_with("\nthe reason for the end\n"));
    }

    /// The panic hook belongs to the whole process, so the test reruns itself in a child process.
    #[test]
    fn panic_follows_the_queued_lines_and_does_not_wait_for_a_blocked_stderr() {
        const CHILD: &str = "CORELOG_TEST_PANIC";
        if std::env::var_os(CHILD).is_some() {
            let mut queue = start().unwrap();
            // These lines fit into the queue, but not into a pipe.
            (0..1_000)
                .for_each(|line| queue.write_all(format!("{line:0999}\n").as_bytes()).unwrap());
            panic!("the reason for the end");
        }

        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", thread::current().name().unwrap(), "--nocapture"]);
        child.env(CHILD, "1").env("RUST_BACKTRACE", "0").stdout(Stdio::null());
        let log = String::from_utf8(child.stderr(Stdio::piped()).output().unwrap().stderr).unwrap();
        assert!(log.ends_with("\nthe reason for the end\n"));
        assert!(log.contains("0999\nthread '"));

        let (_unread, stderr) = io::pipe().unwrap();
        assert!(!child.stderr(stderr).status().unwrap().success());
    }
}
