//! The admin port of a broker with a key.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog::access::{
    AccessEdit, BuiltInRole, Membership, Operation, Pattern, Principal, ResourceKind, Rule,
};
use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueStart};
use corelog::transaction::TransactionalConfig;
use corelog::{Admin, Client, Position, Record};
use corelog_broker::LocalCluster;
use corelog_broker::config::{Config, Listen};
use corelog_broker::keys::testing::TestIssuer;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use tempfile::TempDir;

use crate::support::{PATIENCE, connect, eventually, real_directory, small_config};

const PASSWORD: &str = "correct horse";

/// Each path that needs a login.
const CLOSED_PATHS: [&str; 25] = [
    "/metrics",
    "/main.js",
    "/api/session",
    "/api/health",
    "/api/brokers",
    "/api/topics",
    "/api/records?topic=orders",
    "/api/groups",
    "/api/group?name=shop",
    "/api/queues",
    "/api/graphs",
    "/api/moment?time=0",
    "/api/lanes",
    "/api/topic?topic=orders",
    "/api/partitions?topic=orders",
    "/api/queue?topic=orders&queue=shop",
    "/api/transactions",
    "/api/clients",
    "/api/users",
    "/api/rules",
    "/api/topic/list",
    "/api/topic/delete",
    "/api/openapi.json",
    "/api/unknown",
    "/login/../api/topics",
];

#[derive(Debug)]
struct Answer {
    status: u16,
    head: String,
    body: String,
}

/// A broker with the topics `orders` and `salaries`, and the user `shop`, who may read `orders` in the group `shop`.
struct Port {
    address: SocketAddr,
    admin: Admin,
    client: Client,
    cluster: LocalCluster,
    _folder: TempDir,
}

impl Port {
    fn start() -> Option<Self> {
        Self::start_with(|_, _| {})
    }

    fn start_with(adjust: impl FnOnce(&TempDir, &mut Config)) -> Option<Self> {
        let folder = real_directory()?;
        let mut config = small_config(folder.path());
        config.admin.listen = Listen::At("127.0.0.1:0".parse().unwrap());
        adjust(&folder, &mut config);
        let cluster = LocalCluster::start_secure(folder.path(), 1, &config).unwrap();
        let address = cluster.brokers()[0].as_ref().unwrap().admin_address().unwrap();
        let client =
            Client::builder().profile(&cluster.admin_profile().unwrap()).connect().unwrap();
        let admin = client.admin().timeout(PATIENCE);
        for topic in ["orders", "salaries"] {
            eventually(PATIENCE, || admin.create_topic_if_missing(topic, 1));
        }
        let rules = [read(ResourceKind::Topic, "orders"), read(ResourceKind::Group, "shop")];
        admin.create_user("shop", PASSWORD, &rules.map(AccessEdit::AddRule)).unwrap();
        Some(Self { address, admin, client, cluster, _folder: folder })
    }

    /// `headers` are complete lines, including line endings. Retries the request while the broker is too busy.
    fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n{body}", self.address);
        eventually(PATIENCE, || {
            let answer = exchange(connect(self.address), &request);
            if answer.status == 503 { Err(answer) } else { Ok(answer) }
        })
    }

    fn get(&self, path: &str, headers: &str) -> Answer {
        self.send("GET", path, headers, "")
    }

    /// Retries a request until its response contains `text`, because lists come from reports and caches, which lag.
    fn get_containing(&self, path: &str, headers: &str, text: &str) -> String {
        eventually(PATIENCE, || {
            let answer = self.get(path, headers);
            if answer.body.contains(text) { Ok(answer.body) } else { Err(answer) }
        })
    }

    /// The headers that the console's own page sends with a POST.
    fn own_page(&self) -> String {
        format!("Origin: http://{}\r\nContent-Type: application/json\r\n", self.address)
    }

    fn post(&self, path: &str, headers: &str, body: &str) -> Answer {
        self.send("POST", path, &format!("{headers}Content-Length: {}\r\n", body.len()), body)
    }

    /// Returns the header with the session's cookie.
    fn log_in(&self, user: &str, password: &str) -> String {
        let answer = self.post("/login", &self.own_page(), &form(user, password));
        let cookie = answer.head.lines().find_map(|line| line.strip_prefix("Set-Cookie: "));
        let (pair, attributes) =
            cookie.unwrap_or_else(|| panic!("{answer:?}")).split_once(';').unwrap();
        assert!(attributes.contains("HttpOnly; SameSite=Strict"));
        format!("Cookie: other=1; {pair}\r\n")
    }

    fn add_monitor(&self, name: &str) {
        let membership =
            Membership::new(BuiltInRole::Monitor.name(), Principal::user(name).unwrap()).unwrap();
        self.admin.create_user(name, PASSWORD, &[AccessEdit::AddMember(membership)]).unwrap();
    }
}

fn read(kind: ResourceKind, name: &str) -> Rule {
    Rule::allow(Principal::user("shop").unwrap(), Operation::Read, kind, Pattern::from_text(name))
}

fn form(user: &str, password: &str) -> String {
    serde_json::json!({ "user": user, "password": password }).to_string()
}

fn basic(user: &str, password: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Answer {
    stream.write_all(request.as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("an answer");
    Answer { status: head[9..12].parse().unwrap(), head: head.into(), body: body.into() }
}

#[test]
fn without_a_login_only_the_login_page_and_one_word_probes_answer() {
    let Some(port) = Port::start() else { return };
    let forged_cookie = format!("Cookie: corelog-session-{}=guess\r\n", port.address.port());
    for headers in
        ["", &forged_cookie, "Authorization: Basic\r\n", "Authorization: Bearer a.b.c\r\n"]
    {
        for path in CLOSED_PATHS {
            assert_eq!(port.get(path, headers).status, 401, "{path} {headers}");
            assert_eq!(port.send("HEAD", path, headers, "").status, 401, "{path} {headers}");
        }
    }
    assert!(port.get("/", "").head.contains("Location: login"));
    for path in ["/login", "/login.js", "/style.css", "/icon.svg"] {
        assert_eq!(port.get(path, "").status, 200, "{path}");
    }
    for (path, word) in [("/livez", "alive\n"), ("/readyz", "ready\n"), ("/healthz", "healthy\n")] {
        assert_eq!(port.get(path, "").body, word);
    }
}

/// The problems behind a failed probe would reveal broker and topic names.
#[test]
fn probes_of_a_cluster_without_a_quorum_answer_with_one_word() {
    let Some(folder) = real_directory() else { return };
    let mut config = small_config(folder.path());
    config.admin.listen = Listen::At("127.0.0.1:0".parse().unwrap());
    let mut cluster = LocalCluster::start_secure(folder.path(), 1, &config).unwrap();
    // The joining broker finds no cluster, so it never becomes ready.
    cluster.kill(0);
    let joining = cluster.join().unwrap();
    let address = cluster.brokers()[joining].as_ref().unwrap().admin_address().unwrap();
    for path in ["/readyz", "/healthz"] {
        let answer = exchange(connect(address), &format!("GET {path} HTTP/1.0\r\n\r\n"));
        assert_eq!((answer.status, answer.body.split_whitespace().count()), (503, 1), "{answer:?}");
    }
}

/// A user gets only what its ACL rules allow.
#[test]
fn weak_user_sees_only_its_own_topics_groups_and_queues() {
    let Some(port) = Port::start() else { return };
    port.add_monitor("ops");
    for topic in ["orders", "salaries"] {
        port.client.producer().send(&Record::to(topic).value("abc")).unwrap().wait().unwrap();
        for group in ["shop", "payroll"] {
            let plan = port
                .admin
                .plan_reset(group, topic, ResetTo::Position(Position::Beginning))
                .unwrap();
            port.admin.reset_group(group, &plan).unwrap();
            port.admin
                .create_queue(&QueueConfig::named(topic, group), QueueStart::Beginning)
                .unwrap();
        }
    }
    let (shop, ops) = (port.log_in("shop", PASSWORD), port.log_in("ops", PASSWORD));
    for path in ["/api/topics", "/api/groups", "/api/group?name=shop", "/api/queues"] {
        // The monitor's request has filled the cache with all names.
        port.get_containing(path, &ops, "salaries");
        let body = port.get_containing(path, &shop, "orders");
        assert!(!body.contains("salaries") && !body.contains("payroll"), "{path}: {body}");
        assert!(!body.contains("orders.dead"), "{path}: {body}");
    }
    port.get_containing("/api/records?topic=orders", &shop, &BASE64_STANDARD.encode("abc"));
    for path in [
        "/metrics",
        "/api/health",
        "/api/brokers",
        "/api/group?name=payroll",
        "/api/graphs?group=payroll",
        "/api/moment?time=0",
        "/api/lanes",
        "/api/clients",
        "/api/users",
        "/api/rules",
        "/api/topic?topic=salaries",
        "/api/partitions?topic=salaries",
        "/api/queue?topic=orders&queue=payroll",
        "/api/records?topic=__groups",
        "/api/topic/describe?topic=salaries",
        "/api/group/lag?group=payroll",
        "/api/cluster/status",
        "/api/clients/list",
        "/api/clients/accounts",
        "/api/user/list",
    ] {
        assert_eq!(port.get(path, &shop).status, 403, "{path}");
    }
    let [existing, missing] = ["salaries", "missing"].map(|topic| {
        let answer = port.get(&format!("/api/records?topic={topic}"), &shop);
        (answer.status, answer.body.replace(topic, "NAME"))
    });
    assert_eq!((existing.0, &existing), (403, &missing));
    assert_eq!(
        port.get("/api/records?topic=orders", &ops).status,
        403,
        "a monitor reads no records"
    );
    port.get_containing("/metrics", &basic("ops", PASSWORD), "payroll");
    assert_eq!(port.post("/api/topics", &(shop + &port.own_page()), "{}").status, 405);
}

#[test]
fn revoked_rule_and_ended_password_hold_for_the_next_request() {
    let Some(port) = Port::start() else { return };
    let logins = [port.log_in("shop", PASSWORD), basic("shop", PASSWORD)];
    let statuses =
        || logins.each_ref().map(|login| port.get("/api/records?topic=orders", login).status);
    assert_eq!(statuses(), [200; 2]);
    port.admin.rotate_user("shop", "second", Duration::from_secs(3600)).unwrap();
    assert_eq!(statuses(), [200; 2]);
    port.admin
        .change_access(&[AccessEdit::RemoveRule(read(ResourceKind::Topic, "orders"))])
        .unwrap();
    assert_eq!(statuses(), [403; 2]);
    port.admin.rotate_user("shop", "third", Duration::ZERO).unwrap();
    assert_eq!(statuses(), [401; 2]);

    let cookie = port.log_in("shop", "third");
    port.admin.delete_user("shop").unwrap();
    port.admin.create_user("shop", "third", &[]).unwrap();
    assert_eq!(port.get("/api/session", &cookie).status, 401, "the new user is another one");
}

/// Another site cannot log a browser in or out.
#[test]
fn post_needs_the_own_origin_json_and_the_token_of_the_session() {
    let Some(port) = Port::start() else { return };
    let cookie = port.log_in("shop", PASSWORD);
    let session: serde_json::Value =
        serde_json::from_str(&port.get("/api/session", &cookie).body).unwrap();
    let token = format!("X-Corelog-Token: {}\r\n", session["token"].as_str().unwrap());
    let own = port.own_page();
    let foreign_pages = [
        own.replace("127.0.0.1", "evil.example"),
        own.replace(&port.address.port().to_string(), "1"),
        own.replace("application/json", "text/plain"),
        own.replace("Origin", "Referer"),
    ];
    for page in &foreign_pages {
        assert_eq!(port.post("/login", page, &form("shop", PASSWORD)).status, 403, "{page}");
        assert_eq!(
            port.post("/logout", &format!("{page}{cookie}{token}"), "{}").status,
            403,
            "{page}"
        );
    }
    for page in &foreign_pages {
        assert_eq!(
            port.post("/api/produce", &format!("{page}{cookie}{token}"), "{}").status,
            403,
            "{page}"
        );
    }
    // A script needs no `Origin`, but a form must not be mistaken for a script.
    let script = basic("shop", PASSWORD) + "Content-Type: text/plain\r\n";
    assert_eq!(port.post("/api/produce", &script, "{}").status, 403);
    for wrong in ["", "X-Corelog-Token: guess\r\n"] {
        let action = port.post("/api/produce", &format!("{own}{cookie}{wrong}"), "{}");
        assert!(action.status == 403 && action.body.contains("X-Corelog-Token"), "{}", action.body);
        assert_eq!(port.post("/logout", &format!("{own}{cookie}{wrong}"), "{}").status, 403);
    }
    assert_eq!(port.get("/logout", &cookie).status, 404);
    assert_eq!(port.post("/logout", &format!("{own}{cookie}{token}"), "{}").status, 200);
    assert_eq!(port.get("/api/session", &cookie).status, 401);
}

#[test]
fn wrong_passwords_look_like_unknown_users_and_pause_no_open_session() {
    let Some(port) = Port::start() else { return };
    let logins = [port.log_in("shop", PASSWORD), basic("shop", PASSWORD)];
    assert_eq!(port.get("/api/session", &logins[1]).status, 200);
    let attempt = |user| {
        let answer = port.post("/login", &port.own_page(), &form(user, "guess"));
        (answer.status, answer.head, answer.body)
    };
    assert_eq!(attempt("shop").0, 401);
    assert_eq!(attempt("shop"), attempt("nobody"));
    eventually(PATIENCE, || {
        Some(attempt("shop").0).filter(|status| *status == 429).ok_or("no pause")
    });
    for login in &logins {
        assert_eq!(port.get("/api/session", login).status, 200);
    }
}

#[test]
fn endless_body_is_refused_before_and_after_a_login() {
    let Some(port) = Port::start() else { return };
    let largest = form("shop", PASSWORD);
    let largest = largest.clone() + &" ".repeat((64 << 10) - largest.len());
    assert_eq!(port.post("/login", &port.own_page(), &largest).status, 200);
    for cookie in [String::new(), port.log_in("shop", PASSWORD)] {
        for length in [
            "Content-Length: 65537",
            "Content-Length: 99999999999999999999",
            "Transfer-Encoding: chunked",
        ] {
            let headers = format!("{}{cookie}{length}\r\n", port.own_page());
            assert_eq!(port.send("POST", "/login", &headers, "").status, 413, "{length}");
        }
        for start in ["POST /logout", "GET /api/topics"] {
            let mut stream = connect(port.address);
            stream.set_write_timeout(Some(PATIENCE)).unwrap();
            write!(stream, "{start} HTTP/1.1\r\n{cookie}Content-Length: 10\r\n\r\n").unwrap();
            // Until the broker closes the connection, only the kernel's buffers accept bytes.
            assert!((0..1024).any(|_| stream.write_all(&[b' '; 64 << 10]).is_err()), "{start}");
        }
        assert_eq!(port.get("/livez", "").status, 200);
    }
}

#[test]
fn flood_from_one_address_does_not_close_the_probe_of_another() {
    let Some(port) = Port::start() else { return };
    eventually(PATIENCE, || {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into())?;
        socket.connect(&port.address.into())?;
        let mut probe = std::net::TcpStream::from(socket);
        let _flood: Vec<_> = (0..100).map(|_| connect(port.address)).collect();
        // Connections are accepted in order, so the broker has seen the whole flood after this response.
        let mut last = connect(port.address);
        last.write_all(b"GET /livez HTTP/1.0\r\n\r\n")?;
        _ = last.read_to_end(&mut Vec::new());
        probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        probe.read_to_string(&mut text)?;
        if text.ends_with("alive\n") { Ok(()) } else { Err(std::io::Error::other(text)) }
    });
}

#[test]
fn https_is_verified_by_the_profile_and_sets_a_secure_cookie() {
    let Some(port) = Port::start() else { return };
    let tls = port.cluster.admin_profile().unwrap().tls.unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(tls.authorities_pem.as_bytes()).flatten(),
    );
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_root_certificates(roots)
    .with_no_client_auth();
    let session =
        rustls::ClientConnection::new(Arc::new(config), ServerName::from(port.address.ip()))
            .unwrap();
    port.log_in("shop", PASSWORD);
    let (host, body) = (port.address, form("shop", PASSWORD));
    let request = format!(
        "POST /login HTTP/1.1\r\nHost: {host}\r\nOrigin: https://{host}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let answer = exchange(rustls::StreamOwned::new(session, connect(port.address)), &request);
    assert!(answer.status == 200 && answer.head.contains("; Secure"), "{answer:?}");
}

#[test]
fn bearer_token_has_the_rights_of_its_own_principal_only() {
    let issuer = TestIssuer::generate("first");
    let Some(port) = Port::start_with(|folder, config| {
        let keys = folder.path().join("keys.json");
        std::fs::write(&keys, issuer.key_set()).unwrap();
        config.oauth.keys = keys.display().to_string();
        config.oauth.issuer = TestIssuer::ISSUER.into();
        config.oauth.audience = TestIssuer::AUDIENCE.into();
    }) else {
        return;
    };
    let bearer = |until| format!("Authorization: Bearer {}\r\n", issuer.token("admin", until));
    let hour = Duration::from_secs(3600);
    let (valid, expired) = (bearer(SystemTime::now() + hour), bearer(SystemTime::now() - hour));
    assert_eq!(port.get("/metrics", &valid).status, 403);
    let membership = Membership::new("admin", Principal::token("admin").unwrap()).unwrap();
    port.admin.change_access(&[AccessEdit::AddMember(membership)]).unwrap();
    assert_eq!(port.get("/metrics", &valid).status, 200);
    assert_eq!(port.get("/api/records?topic=orders", &valid).status, 200);
    assert_eq!(port.get("/metrics", &expired).status, 401);
}

/// Follows a scan to its end, and returns the partitions and offsets of its records with their append times. Fails if
/// the scan abandons a partition, as it does after the machine stalls.
fn scan_to_end(port: &Port, login: &str, query: &str) -> Result<Vec<(u64, u64, i64)>, String> {
    let (mut found, mut next) = (Vec::new(), Some(String::new()));
    while let Some(scan) = next {
        let answer = port.get(&format!("/api/records?topic=mixed&{query}&scan={scan}"), login);
        let answer: serde_json::Value = serde_json::from_str(&answer.body).expect(&answer.body);
        if answer["problems"] != serde_json::json!([]) {
            return Err(answer.to_string());
        }
        for record in answer["records"].as_array().unwrap() {
            let [partition, offset, time] = ["partition", "offset", "append_time_ms"]
                .map(|name| record[name].as_u64().unwrap());
            found.push((partition, offset, time as i64));
        }
        next = answer["scan"].as_str().map(String::from);
    }
    Ok(found)
}

#[test]
fn search_finds_each_committed_match_once_and_in_the_order_of_time() {
    let Some(port) = Port::start() else { return };
    port.admin.create_topic("mixed", 4).unwrap();
    let mut producer = port.client.transactional(TransactionalConfig::new("writer")).unwrap();
    // Partition 3 stays empty. Runs of tiny and of large records make the windows too small and too large.
    for round in 0..12u32 {
        let mut transaction = producer.begin();
        let (count, filler) = if round == 6 { (150, 400_000) } else { (700, 0) };
        for number in 0..count {
            let word = if round == 3 || number % 97 == 0 { "needle" } else { "hay" };
            let value = ".".repeat(filler) + word;
            transaction
                .send(&Record::to("mixed").partition((number / 50 + round) % 3).value(&value))
                .unwrap();
            if filler > 0 {
                transaction.flush_blocking().unwrap();
            }
        }
        transaction.flush_blocking().unwrap();
        match round % 4 {
            1 => transaction.abort_blocking().unwrap(),
            _ => transaction.commit_blocking().unwrap(),
        }
    }
    eventually(PATIENCE, || match port.admin.list_transactions(true).unwrap() {
        unfinished if unfinished.is_empty() => Ok(()),
        unfinished => Err(unfinished),
    });
    let mut consumer = port.client.consumer();
    consumer.subscribe("mixed", Position::Beginning);
    let records = consumer.records().take(8 * 700 + 150).map(Result::unwrap);
    let matches = records.filter(|record| record.value().unwrap().ends_with(b"needle"));
    let mut expected: Vec<_> = matches
        .map(|record| (record.partition().into(), record.offset().0, record.append_time_ms()))
        .collect();
    expected.sort_unstable();
    assert_eq!(expected.len(), 700 + 7 * 8 + 2);

    port.admin.change_access(&[AccessEdit::AddRule(read(ResourceKind::Topic, "mixed"))]).unwrap();
    let login = port.log_in("shop", PASSWORD);
    for from in ["oldest", "newest"] {
        let query = format!("text=needle&from={from}");
        let mut found = eventually(PATIENCE, || scan_to_end(&port, &login, &query));
        if from == "newest" {
            found.reverse();
        }
        assert!(found.is_sorted_by_key(|(_, _, time)| *time), "{from}");
        found.sort_by_key(|(partition, ..)| *partition);
        assert_eq!(found, expected, "{from}");
    }
}

#[test]
fn scan_serves_only_its_user_and_each_step_only_once() {
    let Some(port) = Port::start() else { return };
    for _ in 0..3 {
        port.client.producer().send(&Record::to("orders").value("abc")).unwrap().wait().unwrap();
    }
    let other =
        Rule { principal: Principal::user("other").unwrap(), ..read(ResourceKind::Topic, "*") };
    port.admin.create_user("other", PASSWORD, &[AccessEdit::AddRule(other)]).unwrap();
    let (shop, other) = (port.log_in("shop", PASSWORD), port.log_in("other", PASSWORD));
    let first: serde_json::Value =
        serde_json::from_str(&port.get("/api/records?topic=orders&count=1", &other).body).unwrap();
    let step = |topic: &str, login: &str| {
        port.get(
            &format!("/api/records?topic={topic}&count=1&scan={}", first["scan"].as_str().unwrap()),
            login,
        )
        .status
    };
    let statuses = [
        step("orders", &shop),
        step("salaries", &other),
        step("orders", &other),
        step("orders", &other),
    ];
    assert_eq!(statuses, [410, 410, 200, 410]);
}
