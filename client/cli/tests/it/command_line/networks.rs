//! Forwarded ports, silently dropped connections, wrong advertised addresses and a lost quorum.

use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use corelog_broker::LocalCluster;
use corelog_broker::config::Config;

use super::*;

/// Forwards a port. When the returned counter is incremented, open connections silently drop their bytes, as they would
/// behind a NAT gateway.
fn forward(target: String) -> (String, Arc<AtomicU32>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, era) = (listener.local_addr().unwrap().to_string(), Arc::new(AtomicU32::new(0)));
    let shared = Arc::clone(&era);
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&target) else { return };
            for (mut from, mut to) in
                [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)]
            {
                let (era, born) = (Arc::clone(&shared), shared.load(Ordering::SeqCst));
                thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        if era.load(Ordering::SeqCst) == born {
                            _ = to.write_all(&bytes[..count]);
                        }
                    }
                    _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    (address, era)
}

#[test]
fn producer_and_consumer_behind_a_gateway_that_forgets_them_lose_and_repeat_nothing() {
    let Some(mut host) = Host::start() else { return };
    let (address, era) = forward(host.address.clone());
    host.address = address;
    host.ok(&["topic", "create", "t"], "");
    let mut consumer = host.command(&["consume", "t", "--follow", "--count", "3"]).spawn().unwrap();
    let mut producer = host.command(&["produce", "t", "--timeout", "20s"]).spawn().unwrap();
    producer.stdin.as_mut().unwrap().write_all(b"1\n").unwrap();
    assert_eq!(lines(&mut consumer, 1), ["1"]);
    era.fetch_add(1, Ordering::SeqCst);
    producer.stdin.take().unwrap().write_all(b"2\n3\n").unwrap();
    assert!(producer.wait().unwrap().success());
    assert_eq!(consumer.wait_with_output().unwrap().stdout, b"2\n3\n");
    assert_eq!(host.ok(&["consume", "t"], ""), "1\n2\n3\n");
}

#[test]
fn wrong_advertised_address_and_lost_quorum_are_named() {
    let Some((directory, mut settings)) = small_broker() else { return };
    settings.cluster.replicas = 1;
    let misadvertise = |at, config: &mut Config| {
        if at == 1 {
            config.cluster.advertise = "127.0.0.1:1".into();
        }
    };
    let mut cluster =
        LocalCluster::start_each(directory.path(), 3, &settings, misadvertise).unwrap();
    let addresses: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let at = |brokers: &str, line: &str| {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.args(["--broker", brokers]);
        command
    };
    let (first, all) = (&addresses[0], addresses.join(","));
    let keyed: String = (0..100).map(|key| format!("{key}:v\n")).collect();
    for line in ["topic create t --partitions 6 --timeout 60s", "produce t --key-separator :"] {
        let ran = feed(at(&all, line), keyed.as_bytes());
        assert_eq!(ran.code, Some(0), "the given addresses stand in: {}", ran.stderr);
    }
    let ran = feed(at(first, "produce t --key-separator : --timeout 3s"), keyed.as_bytes());
    let error = ran.stderr.lines().find(|line| line.contains("not stored")).unwrap_or_default();
    assert!(
        error.contains("broker 2 at 127.0.0.1:1") && error.contains("`cluster.advertise`"),
        "{}",
        ran.stderr
    );

    cluster.kill(1);
    cluster.kill(2);
    let mut waiting = at(first, "produce t --key-separator : --timeout 60s").spawn().unwrap();
    waiting.stdin.take().unwrap().write_all(keyed.as_bytes()).unwrap();
    let line = BufReader::new(waiting.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert!(line.starts_with("corelog: warning: no quorum"), "{line}");
}
