//! The audit log of a running `corelogd`, and the secrets that must appear neither there nor anywhere else.

use std::cell::Cell;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine};
use corelog::access::{AccessEdit, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog::{
    Client, ClientCertificate, ConfigChange, ExposeSecret, Login, Position, Profile, Record,
    TopicChanges,
};
use corelog_broker::init;
use corelog_broker::keys::testing::TestIssuer;
use corelog_broker::keys::{ALPN_CLIENT, ClusterKey, KeyHolder};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, SaslAuthenticateRequest, SaslHandshakeRequest, decode_response, encode_request,
};
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::message::{AuthChallenge, AuthResponse, Hello, TopicDescribe};
use corelog_protocol::sasl::{Bearer, Plain};
use corelog_protocol::scram::{ClientExchange, Mechanism};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use super::running::Process;
use super::write_config;
use crate::support::{PATIENCE, eventually, preamble, real_directory, reserve_address};

const PASSWORD: &str = "MARKED-right-password";
const WRONG_PASSWORD: &str = "MARKED-wrong-password";

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Protocol {
    Native,
    Kafka,
}

/// A broker with the topic `orders`, and the user `shop`, who may write to it.
struct Secured {
    admin: Client,
    process: Process,
    profile: Profile,
    issuer: TestIssuer,
    kafka_address: SocketAddr,
    admin_address: SocketAddr,
    /// The last byte of the next connection's address. Failed logins slow down only their own address.
    next_host: Cell<u8>,
    folder: TempDir,
}

impl Secured {
    fn start(log_level: &str) -> Option<Self> {
        Self::start_with(log_level, |command| command)
    }

    fn start_with(
        log_level: &str,
        adjust: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Option<Self> {
        let folder = real_directory()?;
        let path = |name: &str| folder.path().join(name);
        init::new_cluster(&["localhost".into()], &[], &path("cluster"), &path("admin.profile"))
            .unwrap();
        let issuer = TestIssuer::generate("one");
        fs::write(path("keys.json"), issuer.key_set()).unwrap();
        let [kafka_address, admin_address] = [reserve_address(), reserve_address()];
        let lines = format!(
            "listen = '127.0.0.1:0'\nshards = 2\ncores = {:?}\nruntime.share_cores = true\n\
             log_level = '{log_level}'\nsecurity.key = {:?}\n\
             kafka.listen = '{kafka_address}'\nadmin.listen = '{admin_address}'\n\
             oauth = {{ keys = {:?}, issuer = '{}', audience = '{}' }}",
            corelog_testhost::cores(2),
            path("cluster/cluster.key"),
            path("keys.json"),
            TestIssuer::ISSUER,
            TestIssuer::AUDIENCE,
        );
        let process = Process::start(&write_config(folder.path(), &lines), adjust);
        let profile = Profile::load(&path("admin.profile")).unwrap();
        let profile = profile.addresses(vec![process.address.clone()]);
        let admin = Client::builder().profile(&profile).connect().unwrap();
        eventually(PATIENCE, || admin.admin().create_topic_if_missing("orders", 1));
        let (shop, orders) = (Principal::user("shop").unwrap(), Pattern::from_text("orders"));
        let rule = Rule::allow(shop, Operation::Write, ResourceKind::Topic, orders);
        admin.admin().create_user("shop", PASSWORD, &[AccessEdit::AddRule(rule)]).unwrap();
        let next_host = Cell::new(2);
        Some(Self {
            admin,
            process,
            profile,
            issuer,
            kafka_address,
            admin_address,
            next_host,
            folder,
        })
    }

    fn superuser(&self) -> Client {
        let key = ClusterKey::load(&self.folder.path().join("cluster/cluster.key")).unwrap();
        let identity = key.issue(KeyHolder::Superuser).unwrap();
        let mut profile = self.profile.clone().login(None);
        profile.tls.as_mut().unwrap().certificate = Some(ClientCertificate {
            certificate_pem: identity.certificate_pem,
            key_pem: identity.key_pem,
            is_of_cluster_key: true,
        });
        Client::builder().profile(&profile).connect().unwrap()
    }

    fn connect(&self, to: SocketAddr) -> TcpStream {
        let host = self.next_host.replace(self.next_host.get() % 250 + 1);
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).unwrap();
        socket.connect(&to.into()).unwrap();
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    }

    fn connect_tls(&self, protocol: Protocol) -> TlsStream {
        let tls = self.profile.tls.as_ref().unwrap();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(tls.authorities_pem.as_bytes()).flatten(),
        );
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let mut config = builder.unwrap().with_root_certificates(roots).with_no_client_auth();
        let (address, first_bytes) = match protocol {
            Protocol::Native => {
                config.alpn_protocols = vec![ALPN_CLIENT.to_vec()];
                (self.process.address.parse().unwrap(), preamble())
            }
            Protocol::Kafka => (self.kafka_address, Vec::new()),
        };
        let name = tls.server_name.clone().try_into().unwrap();
        let session = ClientConnection::new(config.into(), name).unwrap();
        let mut stream = StreamOwned::new(session, self.connect(address));
        stream.write_all(&first_bytes).unwrap();
        stream
    }

    /// Sends the first message of a login. Returns the response, unless it is a failure.
    fn begin_login(
        &self,
        protocol: Protocol,
        mechanism: &str,
        message: Vec<u8>,
    ) -> Option<(TlsStream, Vec<u8>)> {
        let mut stream = self.connect_tls(protocol);
        let answer = match protocol {
            Protocol::Native => {
                let mut frame = Vec::new();
                Hello { mechanism: mechanism.into(), credentials: message, ..Hello::new("test") }
                    .encode(1, &mut frame);
                call_native(&mut stream, &frame)?
            }
            Protocol::Kafka => {
                call_kafka(&mut stream, &SaslHandshakeRequest { mechanism: mechanism.into() })?;
                continue_login(&mut stream, protocol, message)?
            }
        };
        Some((stream, answer))
    }

    fn log_in_with_scram(
        &self,
        protocol: Protocol,
        mechanism: Mechanism,
        user: &str,
        password: &str,
    ) -> Option<TlsStream> {
        let (mut exchange, first) = ClientExchange::start(mechanism, user, &[7; 16]);
        let (mut stream, challenge) = self.begin_login(protocol, mechanism.name(), first)?;
        let proof = exchange.respond(&challenge, password.as_bytes(), &mut None).unwrap();
        continue_login(&mut stream, protocol, proof).map(|_| stream)
    }

    /// Returns the admin port's whole response. Retries the request while the broker is too busy.
    fn http(&self, start: &str, headers: &str, body: &str) -> String {
        let host = self.admin_address;
        let request = format!(
            "{start} HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{host}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n{headers}\r\n{body}",
            body.len()
        );
        eventually(PATIENCE, || {
            let (mut stream, mut response) = (self.connect(host), String::new());
            stream.write_all(request.as_bytes()).unwrap();
            stream.read_to_string(&mut response).unwrap();
            if response.starts_with("HTTP/1.1 503") { Err(response) } else { Ok(response) }
        })
    }

    fn admin_password(&self) -> &str {
        let Some(Login::Password { password, .. }) = &self.profile.login else {
            panic!("no password")
        };
        password.expose_secret()
    }

    fn metrics(&self) -> String {
        self.http("GET /metrics", &basic("admin", self.admin_password()), "")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("corelogd.log")).unwrap()
    }

    fn logged_lines(&self) -> Vec<Value> {
        let log = self.log();
        // The last line may be incomplete.
        log.lines()
            .filter_map(|line| serde_json::from_str(line.split_once(" audit: ")?.1).ok())
            .collect()
    }

    /// Reads the topic up to the first line that has this text.
    fn stored_lines_until(&self, text: &str) -> Vec<Value> {
        let (mut consumer, mut lines) = (self.admin.consumer(), Vec::new());
        consumer.assign("__audit", 0, Position::Beginning);
        loop {
            let record = consumer.next_record(PATIENCE).unwrap().expect("another line");
            let line = str::from_utf8(record.value().unwrap()).unwrap();
            lines.push(serde_json::from_str(line).unwrap());
            if line.contains(text) {
                return lines;
            }
        }
    }
}

/// Returns the bytes of a challenge, nothing for another reply, and `None` for an error.
fn call_native(stream: &mut TlsStream, frame: &[u8]) -> Option<Vec<u8>> {
    stream.write_all(frame).ok()?;
    read_native(stream)
}

fn read_native(stream: &mut TlsStream) -> Option<Vec<u8>> {
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut bytes).unwrap();
    let header = FrameHeader::decode(&bytes, 1 << 20).unwrap();
    bytes.resize(header.frame_bytes(), 0);
    stream.read_exact(&mut bytes[FRAME_HEADER_BYTES..]).unwrap();
    match header.kind {
        FrameKind::Error => None,
        FrameKind::AuthChallenge => {
            Some(AuthChallenge::decode(header.control(&bytes).unwrap()).unwrap().data)
        }
        _ => Some(Vec::new()),
    }
}

fn call_kafka<R: Api>(stream: &mut TlsStream, request: &R) -> Option<R::Response> {
    stream.write_all(&encode_request(request, 1, 1, "test")).ok()?;
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut bytes).ok()?;
    Some(decode_response::<R>(&bytes, 1).unwrap().1)
}

fn continue_login(stream: &mut TlsStream, protocol: Protocol, message: Vec<u8>) -> Option<Vec<u8>> {
    if protocol == Protocol::Kafka {
        let response = call_kafka(stream, &SaslAuthenticateRequest { auth_bytes: message })?;
        return (response.error_code == KafkaError::NONE).then_some(response.auth_bytes);
    }
    let mut frame = Vec::new();
    AuthResponse { data: message }.encode(2, &mut frame);
    call_native(stream, &frame)
}

fn basic(user: &str, password: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

/// The forms in which a secret could leak: plain, hexadecimal, as `Debug` prints bytes, and within a longer Base64 text.
fn encodings(secret: &str) -> Vec<String> {
    let bytes = secret.as_bytes();
    let hexadecimal = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let mut forms = vec![secret.into(), hexadecimal, format!("{bytes:?}").replace(['[', ']'], "")];
    for skipped in 0..3 {
        let rest = &bytes[skipped..];
        let whole_groups = &rest[..rest.len() / 3 * 3];
        forms.extend([BASE64_STANDARD.encode(whole_groups), BASE64_URL_SAFE.encode(whole_groups)]);
    }
    forms
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Logs in with valid and invalid credentials for each mechanism, and puts secrets into the wrong fields.
fn try_logins(broker: &Secured, protocol: Protocol, token: &str, bad_tokens: &[String]) {
    let attempts =
        [("shop", PASSWORD, true), ("shop", WRONG_PASSWORD, false), (PASSWORD, "shop", false)];
    for (user, password, is_right) in attempts {
        for mechanism in Mechanism::ALL {
            let session = broker.log_in_with_scram(protocol, mechanism, user, password);
            assert_eq!(session.is_some(), is_right, "{protocol:?} {mechanism:?} {user}");
        }
        let session =
            broker.begin_login(protocol, "PLAIN", Plain::encode(user, password.as_bytes()));
        assert_eq!(session.is_some(), is_right, "{protocol:?} PLAIN {user}");
    }
    assert!(broker.begin_login(protocol, "OAUTHBEARER", Bearer::encode(token)).is_some());
    for token in bad_tokens {
        assert!(broker.begin_login(protocol, "OAUTHBEARER", Bearer::encode(token)).is_none());
    }
    for mechanism in ["SCRAM-SHA-256", "PLAIN", "OAUTHBEARER", PASSWORD] {
        assert!(broker.begin_login(protocol, mechanism, PASSWORD.into()).is_none());
    }
}

/// Does the same on the admin port. Returns the secrets of a session: its cookie and its token.
fn try_console_logins(broker: &Secured, token: &str, bad_tokens: &[String]) -> [String; 2] {
    let status = |response: String| response[9..12].to_owned();
    let form = |user, password| json!({ "user": user, "password": password }).to_string();
    for (user, password) in [("shop", WRONG_PASSWORD), (PASSWORD, "shop")] {
        assert_eq!(status(broker.http("POST /login", "", &form(user, password))), "401");
        assert_eq!(status(broker.http("GET /metrics", &basic(user, password), "")), "401");
    }
    assert_eq!(status(broker.http("POST /login", "", &format!("{PASSWORD:?}"))), "400");
    assert_eq!(status(broker.http("GET /metrics", &basic("shop", PASSWORD), "")), "403");
    let with_bearer = |token: &str| {
        status(broker.http("GET /metrics", &format!("Authorization: Bearer {token}\r\n"), ""))
    };
    assert_eq!(with_bearer(token), "403");
    bad_tokens.iter().for_each(|token| assert_eq!(with_bearer(token), "401"));

    let response = broker.http("POST /login", "", &form("shop", PASSWORD));
    let cookie = response.split_once("Set-Cookie: ").unwrap().1.split_once(';').unwrap().0;
    let header = format!("Cookie: {cookie}\r\n");
    let session = broker.http("GET /api/session", &header, "");
    let session: Value = serde_json::from_str(session.split_once("\r\n\r\n").unwrap().1).unwrap();
    let page_token = session["token"].as_str().unwrap();
    assert_eq!(status(broker.http("POST /logout", &header, "{}")), "403");
    assert_eq!(
        status(broker.http(
            "POST /logout",
            &format!("{header}X-Corelog-Token: {page_token}\r\n"),
            "{}"
        )),
        "200"
    );
    [cookie.split_once('=').unwrap().1.into(), page_token.into()]
}

#[test]
fn marked_secrets_reach_no_log_metric_audit_line_data_file_or_command_line() {
    let Some(broker) = Secured::start("trace") else { return };
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3_600));
    let token = broker.issuer.token("shop", now + hour);
    let bad_tokens = [
        broker.issuer.token("shop", now - hour),
        TestIssuer::generate("one").token("shop", now + hour),
        "MARKED-not-a-token".into(),
    ];
    for protocol in [Protocol::Native, Protocol::Kafka] {
        try_logins(&broker, protocol, &token, &bad_tokens);
    }
    let of_session = try_console_logins(&broker, &token, &bad_tokens);
    broker.superuser().login().unwrap();
    broker.admin.admin().rotate_user("shop", "MARKED-next-password", Duration::ZERO).unwrap();

    let lines = broker.stored_lines_until("set password");
    let assert_line = |wanted: [&str; 4]| {
        let fields = ["port", "mechanism", "operation", "result"];
        let is_wanted =
            |line: &Value| fields.iter().zip(wanted).all(|(field, value)| line[field] == value);
        assert!(lines.iter().any(is_wanted), "{wanted:?}: {lines:#?}");
    };
    for result in ["allowed", "failed"] {
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"] {
            assert_line(["native", mechanism, "login", result]);
            assert_line(["kafka", mechanism, "login", result]);
        }
        assert_line(["admin", "password", "login", result]);
        assert_line(["admin", "bearer", "login", result]);
    }
    assert_line(["admin", "password", "GET /metrics", "denied"]);
    assert_line(["admin", "password", "POST /logout", "denied"]);
    assert_line(["admin", "password", "logout", "allowed"]);

    let key_file = fs::read_to_string(broker.folder.path().join("cluster/cluster.key")).unwrap();
    let private_key =
        key_file.lines().skip_while(|line| !line.contains("PRIVATE KEY")).nth(2).unwrap();
    let tokens = bad_tokens.iter().chain([&token]);
    let mut secrets: Vec<&str> = tokens.filter_map(|token| token.rsplit('.').next()).collect();
    secrets.extend([
        "MARKED-",
        broker.admin_password(),
        private_key,
        &of_session[0],
        &of_session[1],
    ]);
    let mut places = vec![("log".into(), broker.log()), ("metrics".into(), broker.metrics())];
    let of_process =
        ["cmdline", "environ"].map(|name| format!("/proc/{}/{name}", broker.process.id()).into());
    for path in files_below(&broker.folder.path().join("data")).into_iter().chain(of_process) {
        // A segment is mostly zeros, which would make the search slow.
        let Ok(bytes) = fs::read(&path) else { continue };
        let blocks = bytes.chunks(4_096).filter(|block| *block != [0; 4_096]);
        places.push((
            path.display().to_string(),
            String::from_utf8_lossy(&blocks.collect::<Vec<_>>().concat()).into_owned(),
        ));
    }
    let places_with = |text: &str| -> Vec<&String> {
        places.iter().filter(|(_, content)| content.contains(text)).map(|(name, _)| name).collect()
    };
    // Confirms that the search covers the log levels below `info`, the metrics, and the records in the data files.
    assert_eq!(places_with(" DEBUG "), ["log"]);
    assert_eq!(places_with("corelog_audit_dropped_events_total 0"), ["metrics"]);
    assert!(places_with("OAUTHBEARER").iter().any(|name| name.contains("/data/")));
    for form in secrets.into_iter().flat_map(encodings) {
        assert_eq!(places_with(&form), [""; 0], "{form}");
    }
}

/// The audit topic accepts no lines here. `corelog_driver::audit` tests a million denials.
#[test]
fn flood_of_denials_and_an_unwritable_topic_stop_no_producer_and_the_lines_add_up() {
    const ROUNDS: u64 = 30;
    const DENIALS_PER_ROUND: u64 = 100;
    let Some(broker) = Secured::start("info") else { return };
    let superuser = broker.superuser().admin().timeout(PATIENCE);
    superuser.describe_topic("__audit").unwrap();
    let alter = |change| {
        superuser.alter_topic_with_configs("__audit", TopicChanges::default(), &[change]).unwrap()
    };
    alter(ConfigChange::set("max.message.bytes", "100"));

    let mut stream =
        broker.log_in_with_scram(Protocol::Native, Mechanism::Sha256, "shop", PASSWORD).unwrap();
    for round in 0..ROUNDS {
        let mut frames = Vec::new();
        for number in 0..DENIALS_PER_ROUND {
            TopicDescribe { name: format!("secret-{round}-{}", number % 20) }
                .encode(number, &mut frames);
        }
        stream.write_all(&frames).unwrap();
        broker.admin.producer().send(&Record::to("orders").value("v")).unwrap().wait().unwrap();
        (0..DENIALS_PER_ROUND).for_each(|_| assert_eq!(read_native(&mut stream), None));
    }
    broker.process.logged("secret-0-0");
    alter(ConfigChange::delete("max.message.bytes"));
    broker.stored_lines_until("secret-0-0");

    // A shutdown writes out the counts of the open window.
    broker.process.signal(libc::SIGTERM);
    broker.process.logged("corelogd: stopped");
    let lines = broker.logged_lines();
    let denials: Vec<_> = lines.iter().filter(|line| line["result"] == "denied").collect();
    let count: u64 = denials.iter().map(|line| line["count"].as_u64().unwrap()).sum();
    assert_eq!(count, ROUNDS * DENIALS_PER_ROUND);
    assert!((denials.len() as u64) < count / 2, "{} lines", denials.len());
    let log = broker.log();
    assert!(
        log.lines().any(|line| line.contains(" admin: create user")
            && line.contains("principal=\"User:admin\""))
    );
}

#[test]
fn change_is_on_record_although_its_broker_is_killed_right_after_it() {
    let Some(broker) = Secured::start("warn") else { return };
    for _ in 0..2 {
        broker.admin.admin().create_topic("twice", 1).unwrap();
        broker.admin.admin().delete_topic("twice").unwrap();
    }
    drop((broker.process, broker.admin));

    let process = Process::start(&broker.folder.path().join("corelogd.toml"), |command| command);
    let profile = broker.profile.clone().addresses(vec![process.address.clone()]);
    let admin = Client::builder().profile(&profile).connect().unwrap();
    eventually(PATIENCE, || admin.admin().create_topic_if_missing("marker", 1));
    let lines = Secured { process, admin, ..broker }.stored_lines_until("marker");
    let is_request =
        |line: &&Value| line["operation"] == "delete topic" && line["result"] == "requested";
    let principals: Vec<_> =
        lines.iter().filter(is_request).map(|line| &line["principal"]).collect();
    assert_eq!(principals, ["User:admin"; 2]);
}

/// Every write to `/dev/full` fails with `ENOSPC`.
#[test]
fn denials_stop_no_producer_and_reach_the_topic_while_the_log_cannot_be_written() {
    const DENIALS: u64 = 200;
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let Some(broker) = Secured::start_with("info", |command| command.stderr(full)) else { return };
    let mut stream =
        broker.log_in_with_scram(Protocol::Native, Mechanism::Sha256, "shop", PASSWORD).unwrap();
    for number in 1..=DENIALS {
        let mut frame = Vec::new();
        TopicDescribe { name: format!("secret-{number}") }.encode(number, &mut frame);
        assert_eq!(call_native(&mut stream, &frame), None);
    }
    broker.admin.producer().send(&Record::to("orders").value("v")).unwrap().wait().unwrap();
    let lines = broker.stored_lines_until(&format!("secret-{DENIALS}"));
    assert_eq!(lines.iter().filter(|line| line["result"] == "denied").count() as u64, DENIALS);
}

#[test]
fn recovery_advises_a_review_of_users_and_is_audited_as_each_start_is() {
    let Some(broker) = Secured::start("info") else { return };
    let folder = broker.folder.path().to_owned();
    let key = ClusterKey::load(&folder.join("cluster/cluster.key")).unwrap();
    let of_host = |broker: &Secured, operation: &str| -> Vec<Value> {
        let is_wanted = |line: &Value| line["port"] == "host" && line["operation"] == operation;
        broker.logged_lines().into_iter().filter(is_wanted).collect()
    };

    broker.stored_lines_until("load cluster key");
    let loads = of_host(&broker, "load cluster key");
    assert_eq!(loads[0]["details"]["fingerprint"], key.fingerprint().to_string());
    assert_eq!(of_host(&broker, "recover cluster").len(), 0);

    drop((broker.admin, broker.process));
    let mut recover = Command::new(env!("CARGO_BIN_EXE_corelogd"));
    recover.arg("recover").arg(folder.join("data")).arg("--yes");
    // The kernel may release the killed broker's lock a moment after it has exited.
    let output = eventually(PATIENCE, || {
        let output = recover.output().unwrap();
        if output.status.success() { Ok(output) } else { Err(output) }
    });
    let advice = String::from_utf8_lossy(&output.stdout);
    assert!(advice.contains("review `corelog user list` and `corelog acl list`"), "{advice}");

    let process = Process::start(&folder.join("corelogd.toml"), |command| command);
    let profile = broker.profile.addresses(vec![process.address.clone()]);
    let admin = Client::builder().profile(&profile).connect().unwrap();
    let broker = Secured { admin, process, profile, ..broker };
    broker.stored_lines_until("recover cluster");
    assert_eq!(of_host(&broker, "recover cluster").len(), 1);
}

#[test]
fn lines_reach_the_topic_without_a_failed_handshake_after_a_rotation_of_the_key() {
    let Some(broker) = Secured::start("info") else { return };
    broker.stored_lines_until("create user");
    let profile = broker.folder.path().join("admin.profile");
    for step in 1..=3 {
        let key = broker.folder.path().join("cluster/cluster.key");
        init::rotate_key(&key, std::slice::from_ref(&profile)).unwrap();
        broker.process.signal(libc::SIGHUP);
        eventually(PATIENCE, || {
            (broker.process.logged("configuration reloaded") == step).then_some(()).ok_or(step)
        });
    }
    let profile = Profile::load(&profile).unwrap().addresses(vec![broker.process.address.clone()]);
    let broker =
        Secured { admin: Client::builder().profile(&profile).connect().unwrap(), ..broker };
    let failed_handshakes = || broker.log().matches("TLS has failed").count();
    let failed_before = failed_handshakes();
    broker.admin.admin().create_topic("marker", 1).unwrap();
    broker.stored_lines_until("marker");
    broker.stored_lines_until("rotate cluster key");
    assert_eq!(failed_handshakes(), failed_before);
}
