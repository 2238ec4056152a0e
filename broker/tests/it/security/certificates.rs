//! The principal names of client certificates, and the rules for them.

use std::fs;
use std::path::Path;

use corelog::access::{
    AccessEdit, Membership, Operation, Pattern, Permission, Principal, Quota, QuotaKind,
    ResourceKind, Rule,
};
use corelog::{Client, ClientCertificate, Error, ErrorCode, Record};
use corelog_broker::keys::testing::TestAuthority;
use corelog_broker::{Broker, LocalCluster};

use crate::support::{PATIENCE, eventually, real_directory, small_config};

const PROD: &str = "CN=shop,OU=prod,O=acme";
const TEST: &str = "CN=shop,OU=test,O=acme";

struct Site {
    admin: Client,
    /// The brokers that were restarted with a different `tls.principal`.
    restarted: Vec<Broker>,
    cluster: LocalCluster,
    authority: TestAuthority,
}

impl Site {
    fn start(folder: &Path, brokers: usize, naming: &str) -> Self {
        let authority = TestAuthority::generate();
        let mut config = small_config(folder);
        config.tls.client_ca = folder.join("clients.pem");
        if !naming.is_empty() {
            config.tls.principal = naming.to_owned().try_into().unwrap();
        }
        fs::write(&config.tls.client_ca, authority.pem()).unwrap();

        let cluster = LocalCluster::start_secure(folder, brokers, &config).unwrap();
        let admin = Client::builder().profile(&cluster.admin_profile().unwrap()).connect().unwrap();
        for topic in ["deny-test", "allow-prod", "short-name"] {
            eventually(PATIENCE, || admin.admin().create_topic_if_missing(topic, 1));
        }
        Self { admin, restarted: Vec::new(), cluster, authority }
    }

    fn restart_with(&mut self, broker: usize, naming: &str) {
        let mut config = self.cluster.config(broker).clone();
        config.tls.principal = naming.to_owned().try_into().unwrap();
        self.cluster.stop_one(broker);
        self.restarted.push(Broker::start(config).unwrap());
    }

    fn client(&self, broker: usize, name: &str, unit: &str) -> Client {
        let issued = self.authority.client_in_unit(name, unit);
        let addresses = vec![self.cluster.addresses()[broker].to_string()];
        let mut profile = self.cluster.admin_profile().unwrap().addresses(addresses).login(None);
        profile.tls.as_mut().unwrap().certificate = Some(ClientCertificate {
            certificate_pem: issued.certificate_pem,
            key_pem: issued.key_pem.into(),
            is_of_cluster_key: false,
        });
        Client::builder().profile(&profile).connect().unwrap()
    }

    /// Waits until a broker maps the certificate of `shop` in this unit to the expected name, or rejects it.
    #[track_caller]
    fn await_name(&self, broker: usize, unit: &str, expected: Result<&str, ErrorCode>) {
        let expected = expected.map(|name| format!("User:{name}"));
        eventually(PATIENCE, || {
            let login = self.client(broker, "shop", unit).admin().login();
            let found = login.map(|login| login.principal).map_err(|error| error.code());
            if found == expected.clone().map_err(Some) { Ok(()) } else { Err(found) }
        });
    }

    fn may_write(&self, unit: &str, topic: &str) -> bool {
        let client = self.client(0, "shop", unit);
        match client.producer().send(&Record::to(topic).value("x")).and_then(|sent| sent.wait()) {
            Ok(_) => true,
            Err(error) if error.code() == Some(ErrorCode::AccessDenied) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn edit(&self, edit: AccessEdit) -> Result<(), Error> {
        self.admin.admin().timeout(PATIENCE).change_access(&[edit]).map(drop)
    }

    fn add(&self, permission: Permission, name: &str, topic: &str) -> Result<(), Error> {
        self.edit(AccessEdit::AddRule(rule(permission, name, topic)))
    }

    /// Waits until a health problem with this condition contains the text. With `None`, waits until there is no such
    /// problem.
    #[track_caller]
    fn await_finding(&self, condition: &str, text: Option<&str>) {
        eventually(PATIENCE, || {
            let findings = self.admin.admin().health().map_err(|error| error.to_string())?.findings;
            let found = findings.iter().find(|finding| finding.condition == condition);
            match (found, text) {
                (Some(finding), Some(text)) if finding.summary.contains(text) => Ok(()),
                (None, None) => Ok(()),
                _ => Err(format!("{findings:?}")),
            }
        });
    }
}

fn user(name: &str) -> Principal {
    Principal::parse(&format!("User:{name}")).unwrap()
}

fn rule(permission: Permission, name: &str, topic: &str) -> Rule {
    let allow =
        Rule::allow(user(name), Operation::Write, ResourceKind::Topic, Pattern::from_text(topic));
    Rule { permission, ..allow }
}

#[test]
fn rules_for_whole_subjects_work_as_in_kafka() {
    let Some(folder) = real_directory() else { return };
    let site = Site::start(folder.path(), 1, "DEFAULT");
    site.await_name(0, "prod", Ok(PROD));
    site.add(Permission::Allow, "*", "deny-test").unwrap();
    site.add(Permission::Deny, TEST, "deny-test").unwrap();
    site.add(Permission::Allow, PROD, "allow-prod").unwrap();
    site.add(Permission::Allow, "CN=shop", "short-name").unwrap();

    let writable =
        |unit| ["deny-test", "allow-prod", "short-name"].map(|topic| site.may_write(unit, topic));
    assert_eq!(writable("prod"), [true, true, false]);
    assert_eq!(writable("test"), [false, false, false]);

    let as_openssl_prints_it = site.add(Permission::Deny, "CN=shop, OU=test, O=acme", "deny-test");
    assert_eq!(as_openssl_prints_it.unwrap_err().code(), Some(ErrorCode::InvalidConfig));
}

#[test]
fn deny_of_a_common_name_is_refused_unless_the_operator_has_chosen_the_naming() {
    for (naming, expected) in [("", Some(ErrorCode::InvalidConfig)), ("DEFAULT", None)] {
        let Some(folder) = real_directory() else { return };
        let site = Site::start(folder.path(), 1, naming);
        site.await_name(0, "test", Ok(TEST));
        for name in ["CN=shop", "O=acme,OU=test,CN=shop"] {
            let outcome = site.add(Permission::Deny, name, "deny-test");
            assert_eq!(outcome.err().and_then(|error| error.code()), expected);
        }
        site.add(Permission::Deny, TEST, "deny-test").unwrap();
    }
}

#[test]
fn whole_subject_is_refused_while_certificates_are_named_by_their_common_name() {
    let Some(folder) = real_directory() else { return };
    let site = Site::start(folder.path(), 1, "cn");
    site.await_name(0, "test", Ok("CN=shop"));
    for edit in [
        AccessEdit::AddRule(rule(Permission::Deny, TEST, "deny-test")),
        AccessEdit::AddRule(rule(Permission::Allow, PROD, "allow-prod")),
        AccessEdit::AddMember(Membership::new("writers", user("O=acme,CN=shop")).unwrap()),
        AccessEdit::SetQuota(Quota {
            entity: user(PROD).into(),
            kind: QuotaKind::BytesIn,
            limit: 1 << 20,
        }),
    ] {
        let error = site.edit(edit).unwrap_err().to_string();
        assert!(error.contains("O=acme") && error.contains("`tls.principal`"), "{error}");
    }
    site.add(Permission::Allow, "CN=shop", "short-name").unwrap();
    assert!(site.may_write("prod", "short-name"));
}

#[test]
fn mapped_certificate_never_has_the_name_of_a_user_with_a_password() {
    let Some(folder) = real_directory() else { return };
    let site = Site::start(folder.path(), 1, "RULE:^CN=(.*?),OU=prod,.*$/$1/L");
    site.await_name(0, "prod", Ok("shop"));
    site.await_name(0, "test", Err(ErrorCode::AuthFailed));
    let as_admin = site.client(0, "Admin", "prod").admin().list_users();
    assert_eq!(as_admin.unwrap_err().code(), Some(ErrorCode::AuthFailed));

    site.edit(AccessEdit::AddMember(Membership::new("monitor", user("shop")).unwrap())).unwrap();
    let connected = site.client(0, "shop", "prod");
    connected.admin().list_users().unwrap();
    site.admin.admin().create_user("shop", "secret", &[]).unwrap();
    eventually(PATIENCE, || match connected.admin().list_users() {
        Err(error) if error.code() == Some(ErrorCode::AuthFailed) => Ok(()),
        other => Err(other),
    });
}

#[test]
fn new_cluster_tells_units_apart_unless_the_common_name_is_chosen() {
    for brokers in [1, 3] {
        let Some(folder) = real_directory() else { return };
        let mut site = Site::start(folder.path(), brokers, "");
        site.await_name(0, "prod", Ok(PROD));
        eventually(PATIENCE, || site.add(Permission::Allow, PROD, "allow-prod"));
        assert!(site.may_write("prod", "allow-prod"));
        assert!(!site.may_write("test", "allow-prod"));

        (0..brokers).for_each(|broker| site.restart_with(broker, "cn"));
        site.await_name(0, "test", Ok("CN=shop"));
    }
}

#[test]
fn new_naming_waits_for_all_brokers_and_for_the_deny_that_it_would_void() {
    let Some(folder) = real_directory() else { return };

    // A mapping rule admits no certificate until it is in the metadata, so the login proves that the rule is stored.
    let mut site = Site::start(folder.path(), 3, "RULE:^CN=shop,.*$/shop/");
    site.await_name(0, "test", Ok("shop"));

    site.add(Permission::Allow, "*", "deny-test").unwrap();
    site.add(Permission::Deny, "shop", "deny-test").unwrap();

    site.restart_with(0, "DEFAULT");
    site.await_finding("naming_not_in_force", Some("has a different value"));
    site.await_name(0, "test", Ok("shop"));

    site.restart_with(1, "DEFAULT");
    site.restart_with(2, "DEFAULT");
    site.await_finding("naming_not_in_force", Some("void a Deny for \"User:shop\""));
    assert!(!site.may_write("test", "deny-test"));

    eventually(PATIENCE, || site.add(Permission::Deny, TEST, "deny-test"));
    let old_deny = AccessEdit::RemoveRule(rule(Permission::Deny, "shop", "deny-test"));
    eventually(PATIENCE, || site.edit(old_deny.clone()));
    (0..3).for_each(|broker| site.await_name(broker, "test", Ok(TEST)));
    assert!(site.may_write("prod", "deny-test"));
    assert!(!site.may_write("test", "deny-test"));
    site.await_finding("naming_not_in_force", None);
}

#[test]
fn stored_rule_that_can_never_match_is_a_finding_until_it_is_removed() {
    let Some(folder) = real_directory() else { return };
    let mut site = Site::start(folder.path(), 1, "DEFAULT");
    site.await_name(0, "prod", Ok(PROD));
    site.add(Permission::Allow, PROD, "allow-prod").unwrap();

    site.restart_with(0, "cn");
    site.await_finding("rule_never_matches", Some(PROD));
    site.edit(AccessEdit::RemoveRule(rule(Permission::Allow, PROD, "allow-prod"))).unwrap();
    site.await_finding("rule_never_matches", None);
}

#[test]
fn deny_for_a_reversed_subject_is_a_finding_until_the_usual_order_is_denied_too() {
    let Some(folder) = real_directory() else { return };
    let site = Site::start(folder.path(), 1, "DEFAULT");
    site.await_name(0, "test", Ok(TEST));
    let reversed = TEST.rsplit(',').collect::<Vec<_>>().join(",");
    site.add(Permission::Deny, &reversed, "deny-test").unwrap();
    site.await_finding("rule_never_matches", Some(&reversed));

    // The problem is now reported for a topic that the Deny rule with the usual order does not cover.
    site.add(Permission::Deny, &reversed, "short-name").unwrap();
    site.add(Permission::Deny, TEST, "deny-test").unwrap();
    site.await_finding("rule_never_matches", Some("short-name"));

    site.add(Permission::Deny, TEST, "short-name").unwrap();
    site.await_finding("rule_never_matches", None);
}
