//! The admin port under hostile requests.

use std::net::TcpStream;

use crate::cluster::{prepared, start};
use crate::{http, until};

#[test]
fn foreign_hosts_writes_and_garbage_are_refused() {
    let mut brokers = prepared::<1>();
    brokers[0].set("ADMIN_HOSTS", "console.example");
    start(&mut brokers);
    let [broker] = &mut brokers;
    // A busy machine can cause a 503 at any time.
    let send = |request: &str| {
        until(|| http::send(broker.admin, &format!("{request}\r\n\r\n")), |it| it.status != 503)
    };
    for path in ["/", "/metrics", "/api/records?topic=orders"] {
        let status = |host: &str| send(&format!("GET {path} HTTP/1.1\r\nhOsT: {host}")).status;
        assert_eq!(["localhost:1", "[::1]", "[::1]:1", "Console.example"].map(status), [200; 4]);
        assert_eq!(
            ["evil.example:1", "127.0.0.1.evil.example", "localhost.evil", ""].map(status),
            [403; 4]
        );
    }
    assert!(broker.get("/").head.contains("require-trusted-types-for 'script'"));
    assert_eq!(send("HEAD /healthz HTTP/1.0").to_string(), "200 ");
    assert_eq!(send("DELETE /api/topics HTTP/1.1").status, 405);
    assert_eq!(send("\0\u{1}garbage").status, 400);
    for (path, status) in [
        ("/../../etc/passwd", 404),
        ("/api/records?topic=%ff%00", 404),
        ("/api/records?topic=orders&partition=4294967295", 404),
        ("/api/records?topic=orders&offset=-1", 400),
        ("/api/records?topic=orders&offset=18446744073709551615", 200),
        ("/api/topics?skip=18446744073709551615", 200),
        ("/api/records?topic=__groups", 404),
        ("/api/group?name=x", 404),
        ("/api/groups", 200),
    ] {
        assert_eq!(until(|| broker.get(path), |it| it.status != 503).status, status, "{path}");
    }
    let _silent = [(); 40].map(|()| TcpStream::connect(broker.admin).unwrap());
    assert_eq!(broker.get("/livez").status, 200, "idle sockets do not lock out a probe");
    broker.await_health();
    let topics = until(|| broker.metric("topics"), |it| *it >= 0.0);
    assert_eq!(topics, 1.0, "no request has created the internal topic");

    broker.kill();
    broker.set("ADMIN_CONSOLE", false).start();
    until(|| broker.get("/metrics"), |it| it.status == 200);
    assert_eq!(broker.get("/api/records?topic=orders").status, 404);
}
