//! Runs every action twice: through its dialog, and with the command line that the dialog shows. Both must have the
//! same effect.

use std::process::Command;
use std::time::Duration;

use corelog::group::{GroupConfig, ResetTo};
use corelog::queue::{QueueConfig, QueueStart, QueueStatus};
use corelog::transaction::{TransactionState, TransactionalConfig};
use corelog::{CleanupPolicy, Offset, Position, Record};
use serde_json::json;

use super::{ATTACK, ATTACK_SHOWN, Scene, hostile};
use crate::browser::{Browser, ENTER, ESCAPE, TAB};
use crate::cluster::{prepared, program, start};
use crate::{PATIENCE, http, run, until};

/// Each action with a valid form. `{}` stands for the hostile name.
pub const FORMS: [(&str, &str); 11] = [
    ("produce", r#"{"topic":"orders","value":"x"}"#),
    ("topic/create", r#"{"topic":"new"}"#),
    ("topic/alter", r#"{"topic":"orders","retention":"1h"}"#),
    ("topic/delete", r#"{"topic":"orders"}"#),
    ("group/reset", r#"{"group":{},"topic":"orders","to":"end"}"#),
    ("group/remove-member", r#"{"group":{},"member":{}}"#),
    ("group/delete", r#"{"group":{}}"#),
    ("transaction/abort", r#"{"id":{}}"#),
    ("queue/purge", r#"{"topic":"orders","queue":"default"}"#),
    ("queue/release", r#"{"topic":"orders","queue":"default","all":true}"#),
    ("queue/redrive", r#"{"topic":"orders","queue":"default"}"#),
];

/// Posts each action directly from the page, as a user could do without its button. Returns the HTTP statuses.
pub fn post_all(browser: &Browser) -> Vec<u64> {
    let post = |(name, form): &(&str, &str)| {
        let body = json!(form.replace("{}", &json!(ATTACK).to_string()));
        let script = format!(
            "fetch('api/session').then(answer => answer.json()).then(({{ token }}) => \
             fetch('api/{name}?confirm=true', {{ method: 'POST', headers: {{ 'Content-Type': \
             'application/json', 'X-Corelog-Token': token ?? '' }}, body: {body} }})) \
             .then(answer => answer.status)"
        );
        browser.evaluate(&script).as_u64().unwrap()
    };
    FORMS.iter().map(post).collect()
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Way {
    Dialog,
    CommandLine,
}

struct Actor<'a> {
    scene: &'a Scene<1>,
    way: Way,
}

impl Actor<'_> {
    /// Opens the dialog of a button, and fills in its fields.
    fn open(&self, address: &str, button: &str, fields: &[(&str, &str)]) {
        let browser = &self.scene.browser;
        browser.visit(&hostile(address));
        browser.click(button);
        for (name, value) in fields {
            browser.fill(&format!("dialog [name={name}]"), value);
        }
    }

    /// Waits for a text in the preview, and executes the action.
    fn finish(&self, name: &str, preview: &str, result: &str) {
        let (browser, broker) = (&self.scene.browser, &self.scene.brokers[0]);
        browser.sees("dialog button.primary:enabled, .preview", preview);
        until(|| browser.text("dialog button.primary:enabled"), |text| !text.is_empty());
        if self.way == Way::Dialog {
            browser.check_page(name);
            browser.click_on("dialog button.primary:enabled");
            return browser.sees("#result", result);
        }
        let profile = broker.folder.path().join("admin.profile");
        _ = std::fs::remove_file(&profile);
        self.scene.profile.save(&profile).unwrap();
        let path = format!(
            "{}:{}",
            program("corelog").parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let command = until(|| browser.text(".command pre"), |command| !command.is_empty());
        run(Command::new("bash")
            .args(["-c", &command])
            .env("PATH", path)
            .env("CORELOG_PROFILE", profile));
        browser.press(&ESCAPE.to_string());
    }

    fn send(&self, topic: &str, count: usize) {
        for _ in 0..count {
            self.scene
                .client
                .producer()
                .send(&Record::to(topic).partition(0).value("x"))
                .unwrap()
                .wait()
                .unwrap();
        }
    }

    fn create_alter_and_produce(&self, topic: &str, address: &str) {
        let (client, admin) = (&self.scene.client, self.scene.client.admin());
        let fields = [
            ("topic", topic),
            ("partitions", "2"),
            ("retention", "7d"),
            ("configs", "max.message.bytes=5000"),
        ];
        self.open("topics", "Create topic", &fields);
        self.finish("create", "--retention 7d", "Created topic");
        let info = admin.describe_topic(topic).unwrap();
        assert_eq!(
            (info.settings.partitions, info.settings.retention_ms),
            (2, Some(7 * 86_400_000))
        );
        assert!(info.configs.iter().any(|config| config.value == "5000"));

        let value = format!("{ATTACK}\nsecond line");
        self.open(
            address,
            "Produce",
            &[("key", ATTACK), ("partition", "1"), ("value", &value), ("headers", "a=b=c\nd=")],
        );
        self.finish("produce", "corelog produce", "Stored the record in partition 1 at offset 0.");
        let mut consumer = client.consumer();
        consumer.assign(topic, 1, Position::Beginning);
        let record = consumer.next_record(PATIENCE).unwrap().unwrap();
        assert_eq!(
            (record.key(), record.value()),
            (Some(ATTACK.as_bytes()), Some(value.as_bytes()))
        );
        assert_eq!((record.header("a"), record.header("d")), (Some("b=c"), Some("")));

        let fields = [("partitions", "3"), ("retention", "1h"), ("configs", "max.message.bytes")];
        self.open(address, "Change settings", &fields);
        self.finish("alter", "Deletes all records older than 1h: 0 records now.", "Changed topic");
        let info = admin.describe_topic(topic).unwrap();
        let settings = info.settings;
        assert_eq!(
            (settings.partitions, settings.retention_ms, settings.cleanup.policy),
            (3, Some(3_600_000), CleanupPolicy::Delete)
        );
        assert!(info.configs.iter().all(|config| config.value != "5000"));
    }

    fn change_group(&self, topic: &str) {
        let admin = self.scene.client.admin();
        self.send(topic, 5);
        let plan = admin.plan_reset(ATTACK, topic, ResetTo::Position(Position::End)).unwrap();
        admin.reset_group(ATTACK, &plan).unwrap();
        self.open("group?name={}", "Reset offsets", &[("to", "shift"), ("shift", "-2")]);
        self.finish(
            "reset",
            "skips 0 records, and reads 3 records again",
            &format!("Set 3 offsets of group {ATTACK_SHOWN}"),
        );
        let offsets = admin
            .group_offsets(ATTACK)
            .unwrap()
            .into_iter()
            .map(|partition| partition.committed.unwrap().offset.0);
        assert_eq!(offsets.collect::<Vec<_>>(), [3, 0, 0]);

        // A static member stays in its group after its client has gone.
        let other = corelog::Client::builder()
            .address(self.scene.brokers[0].address)
            .profile(&self.scene.profile)
            .connect()
            .unwrap();
        let session_timeout = Some(Duration::from_secs(300));
        let mut config =
            GroupConfig::new(ATTACK, [topic]).assume_done_on_next_recv().instance(ATTACK);
        config.session_timeout = session_timeout;
        let mut member = other.join(config).unwrap();
        let _ = member.recv_blocking(PATIENCE).unwrap().unwrap();
        drop((member, other));
        self.open("group?name={}", "Reset offsets", &[]);
        self.scene.browser.sees(".preview", "Stop its consumers first");
        assert_eq!(self.scene.browser.text("dialog button:disabled"), "Reset offsets");
        self.scene.browser.click("Cancel");
        self.open("group?name={}", "Remove", &[]);
        self.finish("remove-member", "loses its partitions", "Removed member");
        assert_eq!(admin.describe_group(ATTACK).unwrap().members, []);

        self.open("group?name={}", "Delete group", &[("confirmation", ATTACK_SHOWN)]);
        self.finish("delete-group", "3 committed offsets", "Deleted group");
        assert_eq!(admin.list_groups().unwrap(), []);
    }

    fn change_queue(&self, topic: &str) {
        let (client, admin) = (&self.scene.client, self.scene.client.admin());
        let mut config = QueueConfig::new(topic);
        config.settings.lease_ms = 600_000;
        admin.create_queue(&config, QueueStart::End).unwrap();
        let status =
            || -> QueueStatus { admin.describe_queue(topic, "default", 0).unwrap().remove(0) };
        let address = format!("queue?topic={topic}&queue=default");
        self.send(topic, 3);
        let mut worker = client.queue(config).unwrap();
        for reason in [ATTACK, "another reason"] {
            worker.recv_blocking(PATIENCE).unwrap().unwrap().reject(reason).wait().unwrap();
        }
        let _receipt = worker.recv_blocking(PATIENCE).unwrap().unwrap().detach();
        worker.close().wait().unwrap();
        until(|| status().rejected, |rejected| *rejected == 2);

        assert_eq!(status().leased, 1);
        self.open(&address, "Release", &[]);
        self.finish("release", "1 leased job and 0 retrying jobs", "Released 1 job.");
        assert_eq!(status().leased, 0);

        self.open(&address, "Redrive", &[("reason", ATTACK)]);
        self.finish("redrive", "--reason", "Sent back 1 dead letter.");
        assert_eq!(admin.offsets(topic, 0, Position::End).unwrap().found, Offset(5 + 3 + 1));

        self.open(&address, "Purge", &[("confirmation", topic)]);
        self.finish("purge", "Cancels 2 unfinished jobs", "Canceled 2 jobs.");
        assert_eq!(status().canceled, 2);
    }

    fn abort_and_delete(&self, topic: &str, address: &str) {
        let (client, admin) = (&self.scene.client, self.scene.client.admin());
        let mut producer = client
            .transactional(TransactionalConfig::new(ATTACK).timeout(Duration::from_secs(900)))
            .unwrap();
        let mut transaction = producer.begin();
        transaction
            .send(&Record::to(topic).partition(2).value("x"))
            .unwrap()
            .flush_blocking()
            .unwrap();
        self.open("transactions", "Abort", &[]);
        self.finish("abort", "Discards the records", "Aborted the transaction");
        until(
            || admin.describe_transaction(ATTACK).unwrap().state == TransactionState::Aborted,
            |is_aborted| *is_aborted,
        );

        self.open(address, "Delete topic", &[("confirmation", "another")]);
        self.scene.browser.sees(".preview", "with 12 records in 3 partitions");
        assert_eq!(self.scene.browser.text("dialog button:disabled"), "Delete topic");
        self.scene.browser.fill("dialog [name=confirmation]", topic);
        self.finish("delete", "its queues with their jobs, such as default", "Deleted topic");
        assert!(admin.list_topics().unwrap().iter().all(|listed| listed.name != topic));
    }
}

fn take_every_action(way: Way) {
    let scene = Scene::<1>::start();
    scene.log_in("admin");
    let (actor, topic) = (Actor { scene: &scene, way }, "-orders");
    let address = format!("topic?topic={topic}");
    actor.create_alter_and_produce(topic, &address);
    actor.change_group(topic);
    actor.change_queue(topic);
    actor.abort_and_delete(topic, &address);
    scene.browser.assert_no_script_errors();
}

#[test]
fn every_action_does_what_its_preview_says() {
    take_every_action(Way::Dialog);
}

#[test]
fn command_line_of_every_action_does_the_same() {
    take_every_action(Way::CommandLine);
}

#[test]
fn keyboard_alone_finds_a_topic_and_produces_to_it() {
    let (browser, mut brokers) = (Browser::start(), prepared::<1>());
    start(&mut brokers).admin().create_topic("samples", 1).unwrap();
    browser.open(brokers[0].admin);
    browser.sees("main", "Brokers up");
    browser.tab_to("Topics");
    browser.press(&ENTER.to_string());
    browser.sees("h1:focus", "Topics");
    browser.press("/samp");
    until(|| browser.text("tbody a"), |names| names == "samples");
    browser.tab_to("samples");
    browser.press(&ENTER.to_string());
    browser.sees("#content", "No records");
    browser.tab_to("Produce");
    browser.press(&format!("{ENTER}key{TAB}{TAB}typed"));
    browser.sees(".preview", "typed");
    browser.tab_to("Produce");
    browser.press(&ENTER.to_string());
    browser.sees("summary", "keytyped");
    browser.tab_to("keytyped");
    browser.press(&ENTER.to_string());
    browser.sees("details[open]", "Continue from here");
}

#[test]
fn console_without_a_key_obeys_no_other_site_and_can_be_read_only() {
    let (browser, mut brokers) = (Browser::start(), prepared::<1>());
    let admin = start(&mut brokers).admin();
    let [broker] = &mut brokers;
    for (origin, media_type) in
        [("evil.example".into(), "application/json"), (broker.admin.to_string(), "text/plain")]
    {
        let body = r#"{"topic":"orders"}"#;
        let head = format!(
            "POST /api/topic/delete?confirm=true HTTP/1.1\r\nHost: {}\r\nOrigin: http://{origin}",
            broker.admin
        );
        let request = format!(
            "{head}\r\nContent-Type: {media_type}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        assert_eq!(http::send(broker.admin, &request).status, 403);
    }
    assert_eq!(broker.get("/api/topic/delete?topic=orders&confirm=true").status, 405);

    broker.kill();
    broker.set("ADMIN_READ_ONLY", true).start();
    broker.await_health();
    browser.open(broker.admin);
    browser.visit("topic?topic=orders");
    browser.sees("#content", "Partitions3");
    assert_eq!(browser.text("[data-action]"), "");
    assert_eq!(post_all(&browser), [403; FORMS.len()]);
    admin.describe_topic("orders").unwrap();
}
