//! Users, roles and ACL rules, on a broker with a key.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use corelog::Profile;
use corelog_broker::LocalCluster;
use corelog_broker::config::{Config, Listen};
use corelog_keys::testing::TestAuthority;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Ran, command, feed, small_broker};

/// A broker with the topics `orders` and `salaries`. Its folder has a profile for each user.
struct Secured {
    _cluster: LocalCluster,
    folder: TempDir,
}

impl Secured {
    fn start() -> Option<Self> {
        Self::start_with(|_, _| {})
    }

    fn start_with(adjust: impl FnOnce(&mut Config, &Path)) -> Option<Self> {
        let (folder, mut config) = small_broker()?;
        adjust(&mut config, folder.path());
        config.kafka.listen = Listen::At("127.0.0.1:0".parse().unwrap());
        let cluster =
            LocalCluster::start_secure(&folder.path().join("cluster"), 1, &config).unwrap();
        cluster.admin_profile().unwrap().save(&folder.path().join("admin")).unwrap();
        let secured = Self { _cluster: cluster, folder };
        secured.ok("admin", "topic create orders");
        secured.ok("admin", "topic create salaries");
        Some(secured)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn command(&self, profile: &str, words: &str) -> Command {
        let mut command = command(&words.split(' ').collect::<Vec<_>>());
        command
            .args(["--timeout", "60s"])
            .env("CORELOG_PROFILE", self.path(profile))
            .current_dir(&self.folder);
        command
    }

    fn run(&self, profile: &str, words: &str) -> Ran {
        feed(self.command(profile, words), b"one record\n")
    }

    #[track_caller]
    fn ok(&self, profile: &str, words: &str) -> String {
        let ran = self.run(profile, words);
        assert_eq!(ran.code, Some(0), "{words}: {}", ran.stderr);
        ran.stdout
    }

    #[track_caller]
    fn fails(&self, profile: &str, words: &str, code: i32) -> String {
        let ran = self.run(profile, words);
        assert_eq!(ran.code, Some(code), "{words}: {}", ran.stderr);
        ran.stderr
    }

    /// Runs a command as the admin, with its output redirected to a world-readable file.
    #[track_caller]
    fn save(&self, words: &str, file: &str) {
        let output = File::create(self.path(file)).unwrap();
        output.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
        let mut command = self.command("admin", words);
        command.stdout(output);
        let ran = feed(command, b"");
        assert_eq!(ran.code, Some(0), "{words}: {}", ran.stderr);
    }

    #[track_caller]
    fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.ok("admin", &format!("{words} --json"))).unwrap()
    }
}

#[test]
fn added_user_works_with_its_private_profile_until_rotation_or_deletion() {
    let Some(broker) = Secured::start() else { return };
    broker.save("user add shop --produce orders --consume ord* --group shop", "shop");
    assert_eq!(fs::metadata(broker.path("shop")).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(Profile::load(&broker.path("shop")).unwrap().tls.unwrap().certificate.is_none());
    broker.ok("shop", "produce orders");
    assert!(!broker.run("shop", "topic list").stderr.contains("0600"));
    fs::set_permissions(broker.path("shop"), fs::Permissions::from_mode(0o644)).unwrap();
    assert!(broker.run("shop", "topic list").stderr.contains("set its mode to 0600"));
    assert_eq!(broker.ok("shop", "consume orders"), "one record\n");
    let topics = broker.ok("shop", "topic list");
    assert!(topics.contains("orders") && !topics.contains("salaries"), "{topics}");
    assert!(broker.fails("admin", "user add shop", 5).contains("corelog user rotate shop"));

    broker.save("user rotate shop --keep 1h", "second");
    broker.ok("shop", "topic describe orders");
    broker.ok("second", "topic describe orders");
    assert!(broker.json("user list")[1]["old_password_until_ms"].is_i64());
    broker.save("user rotate shop", "third");
    assert!(broker.fails("second", "topic describe orders", 1).contains("cannot log in"));
    broker.ok("third", "topic describe orders");

    broker.ok("admin", "user delete shop");
    assert!(broker.fails("third", "topic describe orders", 1).contains("cannot log in"));
    assert_eq!(broker.json("acl list"), json!([]));
    broker.fails("admin", "user delete shop", 4);
    assert!(broker.fails("admin", "user delete admin", 1).contains("--role admin"));
}

#[test]
fn denied_command_succeeds_after_the_grants_that_it_prints() {
    let Some(broker) = Secured::start() else { return };
    let commands = [
        "produce orders",
        "consume orders",
        "consume orders --group shop --count 1",
        "topic create logs",
        "topic delete salaries --yes",
        "queue create orders",
        "cluster status",
        "user list",
    ];
    for (number, words) in commands.into_iter().enumerate() {
        let user = format!("user{number}");
        broker.save(&format!("user add {user}"), &user);
        let mut grants: Vec<String> = Vec::new();
        loop {
            let ran = broker.run(&user, words);
            // The cluster may be degraded on a busy machine.
            if matches!(ran.code, Some(0 | 9)) {
                break;
            }
            let grant = ran.stderr.split('`').find_map(|part| part.strip_prefix("corelog grant "));
            let grant =
                format!("grant {}", grant.unwrap_or_else(|| panic!("{words}: {}", ran.stderr)));
            assert!(!grants.contains(&grant), "{words}: `{grant}` has not helped");
            broker.ok("admin", &grant);
            grants.push(grant);
        }
        if let Some(verb) = words.strip_suffix(" orders").filter(|verb| !verb.contains(' ')) {
            assert_eq!(grants, [format!("grant {user} --{verb} orders")]);
        }
        assert!(!grants.is_empty(), "{words} needs no right");
    }
}

#[test]
fn worker_uses_an_existing_topic_without_the_right_to_create_it() {
    let Some(broker) = Secured::start() else { return };
    broker.save("user add mailer --work orders", "mailer");
    let profile = Profile::load(&broker.path("mailer")).unwrap();
    let admin = corelog::Client::builder().profile(&profile).connect().unwrap().admin();
    assert!(admin.create_topic_if_missing("orders", 1).is_ok());
    assert!(admin.create_topic_if_missing("salaries", 1).is_err());
    assert_eq!(broker.run("mailer", "topic list").stderr, "", "a lack of sizes is no fault");
    broker.ok("mailer", "queue create orders");
    broker.ok("admin", "queue send orders");
    assert!(broker.ok("mailer", "queue receive orders").contains("one record"));
}

#[test]
fn role_gives_its_rules_to_members_and_explain_names_the_deciding_one() {
    let Some(broker) = Secured::start() else { return };
    broker.save("user add ann", "ann");
    // Add a record, because an empty topic would only be described and never read.
    broker.ok("admin", "produce salaries");
    broker.ok("admin", "grant Role:readers --consume * --deny read:topic:salaries");
    broker.ok("admin", "role add readers ann CN=reports");
    broker.ok("ann", "consume orders");
    assert!(broker.fails("ann", "consume salaries", 1).contains("User:ann lacks Read"));
    let explain = |right: &str| broker.ok("admin", &format!("acl explain ann {right}"));
    assert_eq!(
        explain("read:topic:salaries"),
        "denied by the rule: deny Role:readers Read on Topic salaries\n"
    );
    assert_eq!(explain("write:topic:orders"), "denied: no rule allows it\n");
    assert_eq!(broker.json("acl list ann").as_array().unwrap().len(), 2);
    assert_eq!(broker.json("acl list bob"), json!([]));
    let readers = json!({ "name": "readers", "built_in": false, "rules": 2, "members": ["User:CN=reports", "User:ann"] });
    assert_eq!(broker.json("role list")[3], readers);

    // The permission comes from the role, so this removes nothing, and must not look like a revocation.
    assert!(broker.fails("admin", "revoke ann --consume orders", 4).contains("not found"));
    broker.ok("admin", "role remove readers ann");
    broker.fails("ann", "consume orders", 1);
    broker.ok("admin", "revoke Role:readers --consume * --deny read:topic:salaries");
    assert_eq!(broker.json("acl list"), json!([]));
    assert!(
        broker.run("admin", "grant anne --produce orders").stderr.contains("anne does not exist")
    );
    broker.fails("admin", "grant ann", 2);
    assert!(broker.run("admin", "grant ann --role monitr").stderr.contains("allows nothing"));
    assert_eq!(broker.run("admin", "grant ann --role monitor").stderr, "");
}

#[test]
fn files_for_kafka_clients_have_the_address_the_authority_and_the_password() {
    let Some(broker) = Secured::start() else { return };
    let admin = Profile::load(&broker.path("admin")).unwrap();
    let authorities = admin.tls.unwrap().authorities_pem;
    let property = |text: &str, name: &str| {
        let joined = text.replace("\\\n  ", "");
        let value = joined.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_else(|| panic!("no {name}")).replace("\\n", "\n")
    };

    let java = broker.ok("admin", "user add reports --format java");
    assert_eq!(property(&java, "ssl.truststore.certificates"), authorities.trim());
    assert!(property(&java, "sasl.jaas.config").contains("username=\"reports\" password=\""));
    assert!(property(&java, "bootstrap.servers").starts_with("127.0.0.1:"));

    let kcat = broker.ok("admin", "user add shop --format librdkafka --consume orders");
    assert_eq!(fs::read_to_string(property(&kcat, "ssl.ca.location")).unwrap(), authorities);
    let mut profile = Profile::load(&broker.path("admin")).unwrap();
    profile.login = Some(corelog::Login::password("shop", property(&kcat, "sasl.password")));
    profile.save(&broker.path("shop")).unwrap();
    broker.ok("shop", "consume orders");

    broker.fails("admin", "user add late --format librdkafka --ca-file missing/ca.pem", 1);
    assert!(!broker.ok("admin", "user list").contains("late"), "no user is left without its file");
}

#[test]
fn kafka_client_of_brokers_with_an_own_certificate_gets_its_authority_and_never_the_clusters() {
    let authority = TestAuthority::generate();
    let Some(broker) = Secured::start_with(|config, folder| {
        let own = authority.server(&["127.0.0.1"]);
        (config.tls.certificate, config.tls.key) = (folder.join("own.pem"), folder.join("own.key"));
        fs::write(&config.tls.certificate, own.certificate_pem).unwrap();
        fs::write(&config.tls.key, own.key_pem).unwrap();
    }) else {
        return;
    };
    fs::write(broker.path("company.pem"), authority.pem()).unwrap();
    for options in ["--format java", "--format librdkafka --cluster-key cluster/cluster.key"] {
        let stderr = broker.fails("admin", &format!("user add shop {options}"), 2);
        assert!(stderr.contains("--authority FILE"), "{stderr}");
    }
    assert!(
        broker
            .fails("admin", "user add shop --format java --authority own.key", 2)
            .contains("private key")
    );

    broker
        .ok("admin", "user add shop --format librdkafka --authority company.pem --ca-file ca.pem");
    assert_eq!(fs::read_to_string(broker.path("ca.pem")).unwrap(), authority.pem());
    let java = broker.ok("admin", "user rotate shop --format java --authority system");
    assert!(java.contains("SASL_SSL") && !java.contains("truststore"), "{java}");
    broker.save("user add native --consume orders", "native");
    broker.ok("native", "consume orders");
}

#[test]
fn audit_shows_an_admin_the_lines_of_a_principal_a_result_and_a_time() {
    let Some(secured) = Secured::start() else { return };
    secured.save("user add shop --produce orders", "shop");
    secured.ok("shop", "produce orders");
    let denied = secured.run("shop", "audit");
    assert!(denied.stderr.contains("corelog grant shop --role admin"), "{}", denied.stderr);

    let mut command = secured.command("admin", "audit --follow --json --result denied,failed");
    let mut follower = command.stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(follower.stdout.take().unwrap()).lines().next();
    follower.kill().unwrap();
    follower.wait().unwrap();
    let line: Value = serde_json::from_str(&first.unwrap().unwrap()).unwrap();
    assert_eq!([&line["principal"], &line["resource"]], ["User:shop", "Topic:__audit"]);

    let text = secured.ok("admin", "audit --principal shop --since -1h");
    assert!(text.contains("allowed  User:shop  Write Topic:orders"), "{text}");
    assert!(!text.contains("User:admin"), "{text}");
    assert!(
        secured.ok("admin", "audit --result done").contains("User:admin  create user User:shop")
    );
    assert_eq!(secured.ok("admin", "audit --until -1h"), "");
    assert_eq!(secured.ok("admin", "audit --since 2200-01-01T00:00:00Z"), "");
    assert!(
        secured
            .run("admin", "topic alter __audit --retention 1s --yes")
            .stderr
            .contains("--cluster-key")
    );
}

#[test]
fn quotas_are_set_listed_enforced_and_removed() {
    let Some(broker) = Secured::start() else { return };
    broker.save("user add shop --produce orders --allow create:topic:shop-*", "shop");
    assert_eq!(
        broker.ok("admin", "quota set * --bytes-in 1MiB"),
        "set: User:* bytes-in 1.0 MiB/s\n"
    );
    broker.ok("admin", "quota set shop --partitions 2");
    let in_force = json!([
        { "principal": "User:*", "quota": "bytes-in", "limit": 1 << 20 },
        { "principal": "User:shop", "quota": "partitions", "limit": 2 },
    ]);
    assert_eq!(broker.json("quota list shop"), in_force);
    assert!(broker.run("admin", "quota set shpo --requests 1").stderr.contains("does not exist"));
    broker.ok("shop", "produce orders");
    let refused = broker.run("shop", "topic create shop-a --partitions 3");
    assert!(refused.stderr.contains("quota of partitions"), "{}", refused.stderr);

    assert!(
        broker
            .run("admin", "quota set Role:a --requests 1")
            .stderr
            .contains("a role has no quotas")
    );
    assert!(broker.run("admin", "quota remove shop bytes-in").stderr.contains("no such quota"));
    assert_eq!(broker.ok("admin", "quota remove shop"), "removed: User:shop partitions 2\n");
    broker.ok("shop", "topic create shop-a --partitions 3");

    broker.ok("admin", "quota set --client loader --bytes-out 1MiB --requests 5");
    assert_eq!(
        broker.ok("admin", "quota remove --client loader requests"),
        "removed: Client:loader requests 5/s\n"
    );
    assert_eq!(broker.json("quota list shop --client loader")[1]["client"], "loader");
    assert!(broker.run("admin", "quota set shop --disk 1GiB").stderr.contains("only topics"));
    for account in ["loader-*", "loader@10.0.0.7"] {
        let refused = broker.run("admin", &format!("quota set --client {account} --requests 5"));
        assert!(refused.stderr.contains("applies to one client id"), "{}", refused.stderr);
    }
    broker.ok("admin", "quota set --topic shop-* --disk 2TiB");
    assert_eq!(broker.json("quota list --topic shop-a")[0]["limit"], 2_u64 << 40);
}

#[test]
fn clients_are_listed_with_their_user_and_a_name_that_cannot_control_the_terminal() {
    let Some(secured) = Secured::start() else { return };
    let profile = Profile::load(&secured.folder.path().join("admin")).unwrap();
    let client =
        corelog::Client::builder().profile(&profile).name("check\x1b[2Jout").connect().unwrap();
    client
        .producer()
        .send(&corelog::Record::to("orders").value(&[7; 5_000]))
        .unwrap()
        .wait()
        .unwrap();

    let listed: Value = serde_json::from_str(&secured.ok("admin", "clients check --json")).unwrap();
    let connections = listed.as_array().unwrap();
    assert!(
        connections.iter().all(|connection| connection["name"] == "check\x1b[2Jout"),
        "{listed}"
    );
    assert_eq!(
        (&listed[0]["principal"], &listed[0]["protocol"]),
        (&json!("User:admin"), &json!("native"))
    );
    assert!(listed[0]["bytes_in"].as_u64() > Some(5_000), "{listed}");
    assert!(secured.ok("admin", "clients").contains(r"check\u{1b}[2Jout"));
    assert!(secured.ok("admin", "clients nothing").contains("no connection matches"));
}
