//! Runs the client's example programs, each as a separate process of this test binary.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::{Pid, Signal, kill_process};

use super::{Host, PATIENCE, until};

#[path = "../../../../client/examples/ack_latency.rs"]
mod ack_latency;
#[path = "../../../../client/examples/async_member.rs"]
mod async_member;
#[path = "../../../../client/examples/fan_out.rs"]
mod fan_out;
#[path = "../../../../client/examples/job_runner.rs"]
mod job_runner;
#[path = "../../../../client/examples/polled_busy_loop.rs"]
mod polled_busy_loop;
#[path = "../../../../client/examples/polled_glommio.rs"]
mod polled_glommio;
#[path = "../../../../client/examples/polled_tokio.rs"]
mod polled_tokio;
#[path = "../../../../client/examples/request_reply.rs"]
mod request_reply;
#[path = "../../../../client/examples/web_service.rs"]
mod web_service;
#[path = "../../../../client/examples/work_queue.rs"]
mod work_queue;
#[path = "../../../../client/examples/worker_pool.rs"]
mod worker_pool;

struct Example {
    child: Child,
    lines: Receiver<String>,
}

impl Example {
    fn start(host: &Host, name: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["examples::orders_flow", "--nocapture", "--quiet"]).env("EXAMPLE", name);
        command.env("CORELOG_BROKER", host.config.listen.to_string());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let (sender, lines) = channel();
        std::thread::spawn(move || output.try_for_each(|line| sender.send(line)));
        Self { child, lines }
    }

    /// The next line that contains `part`.
    fn line(&self, part: &str) -> String {
        let mut lines = std::iter::from_fn(|| self.lines.recv_timeout(PATIENCE).ok());
        lines.find(|line| line.contains(part)).expect(part)
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

#[test]
fn orders_flow_from_the_web_service_to_every_reader() {
    match std::env::var("EXAMPLE").as_deref() {
        Ok("ack_latency") => return ack_latency::main().unwrap(),
        Ok("async_member") => return async_member::main().unwrap(),
        Ok("book") => return super::book::service::main().unwrap(),
        Ok("fan_out") => return fan_out::main().unwrap(),
        Ok("job_runner") => return job_runner::main().unwrap(),
        Ok("polled_busy_loop") => return polled_busy_loop::main().unwrap(),
        Ok("polled_glommio") => return polled_glommio::main().unwrap(),
        Ok("polled_tokio") => return polled_tokio::main().unwrap(),
        Ok("request_reply") => return request_reply::main().unwrap(),
        Ok("work_queue") => return work_queue::main().unwrap(),
        Ok("web_service") => return web_service::main().unwrap(),
        Ok("worker_pool") => return worker_pool::main().unwrap(),
        _ => {}
    }
    let Some(host) = Host::start(1) else { return };
    let [service, worker, readers, pings] =
        ["web_service", "worker_pool", "fan_out", "ack_latency"]
            .map(|it| Example::start(&host, it));
    let address = service.line("listening on ").replace("listening on ", "");
    let post = |order: &str| {
        let (mut socket, mut answer) =
            (std::net::TcpStream::connect(&address).unwrap(), String::new());
        write!(socket, "POST /orders/{order} HTTP/1.0\r\n\r\n").unwrap();
        socket.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.0 201"), "{answer}");
    };
    post("apples");
    assert_eq!(worker.line("packed"), "packed apples");
    let mut seen = [(); 3].map(|()| readers.line("apples"));
    seen.sort();
    assert_eq!(seen, ["billing: apples", "dashboard: apples", "shipping: apples"]);

    until(|| host.admin().group_lag("packers").unwrap().iter().all(|it| it.lag == Some(0)));
    drop(worker);
    post("pears");
    assert_eq!(Example::start(&host, "worker_pool").line("packed"), "packed pears");
    pings.line("1000 acknowledged: p50");
}

#[test]
fn queue_examples_report_dead_letters_and_replies() {
    let Some(host) = Host::start(1) else { return };
    let [mails, calls] = ["work_queue", "request_reply"].map(|it| Example::start(&host, it));
    assert_eq!(
        [(); 2].map(|()| mails.line("sent to")),
        ["sent to ada@example.org", "sent to eve@example.org"]
    );
    mails.line("dead letter mails/default/0/1: the address has no domain");
    mails.line("dead letter mails/default/0/2: delivery limit reached");
    assert_eq!([(); 2].map(|()| calls.line("->")), ["hello -> HELLO", "goodbye -> GOODBYE"]);
}

#[test]
fn job_runner_example_runs_jobs_side_by_side_and_finishes_them_after_ctrl_c() {
    let Some(host) = Host::start(1) else { return };
    host.admin().create_topic("reports", 1).unwrap();
    host.send("reports", 0, 3);
    let mut runner = Example::start(&host, "job_runner");
    (0..3).for_each(|_| drop(runner.line("began")));
    kill_process(Pid::from_child(&runner.child), Signal::INT).unwrap();
    assert!(runner.child.wait().unwrap().success());
    assert_eq!(host.admin().describe_queue("reports", "default", 0).unwrap()[0].accepted, 3);
}

#[test]
fn async_member_example_commits_its_position_after_ctrl_c() {
    let Some(host) = Host::start(1) else { return };
    host.admin().create_topic("orders", 1).unwrap();
    host.send("orders", 0, 3);
    let mut member = Example::start(&host, "async_member");
    (0..3).for_each(|_| drop(member.line("mailed")));
    kill_process(Pid::from_child(&member.child), Signal::INT).unwrap();
    assert!(member.child.wait().unwrap().success());
    assert_eq!(host.admin().group_lag("mailers").unwrap()[0].lag, Some(0));
}

#[test]
fn read_to_end_returns_the_present_records_and_no_later_one() {
    let Some(host) = Host::start(3) else { return };
    host.send("t", 0, 3);
    host.send("t", 2, 2);
    let records = host.client.read_to_end("t").unwrap();
    (0..3).for_each(|partition| host.send("t", partition, 1));
    let places = records.map(Result::unwrap).map(|record| (record.partition(), record.offset().0));
    let mut places: Vec<_> = places.collect();
    places.sort_unstable();
    assert_eq!(places, [(0, 0), (0, 1), (0, 2), (2, 0), (2, 1)]);
}

#[test]
fn service_of_the_book_sets_a_bad_order_aside_and_ends_at_sigterm() {
    let Some(host) = Host::start(1) else { return };
    let mut service = Example::start(&host, "book");
    service.line("placed");
    host.send("orders", 0, 1);
    until(|| host.client.read_to_end("bad-orders").unwrap().count() == 1);
    kill_process(Pid::from_child(&service.child), Signal::TERM).unwrap();
    assert!(service.child.wait().unwrap().code().is_some(), "the signal has killed it");
}

#[test]
fn polled_producer_stores_its_ticks_in_each_kind_of_loop() {
    let Some(host) = Host::start(1) else { return };
    host.admin().create_topic("ticks", 1).unwrap();
    for name in ["polled_busy_loop", "polled_tokio"] {
        Example::start(&host, name).line("tick 99 is stored");
    }
    if std::panic::catch_unwind(glommio::LocalExecutor::default).is_err() {
        return corelog_testhost::skip("glommio needs io_uring");
    }
    Example::start(&host, "polled_glommio").line("tick 99 is stored");
}
