//! The console in a real browser. In most tests, the names and records that clients control contain hostile input.

mod actions;
mod graphs;
mod overview;
mod records;
mod scale;
mod views;

use corelog::access::{
    AccessEdit, BuiltInRole, Membership, Operation, Pattern, Principal, ResourceKind, Rule,
};
use corelog::{Client, Login, Profile, Tls};
use corelog_broker::keys::ClusterKey;

use crate::browser::{Browser, ENTER};
use crate::cluster::{Broker, prepared};
use crate::until;

/// Contains markup, shell quotes and substitution, URL separators, and a right-to-left override.
const ATTACK: &str = "-<img src=x onerror=window.attacked=1>'$(id)\"&#?\u{202e}";
/// The same text, as the console shows it.
const ATTACK_SHOWN: &str = "-<img src=x onerror=window.attacked=1>'$(id)\"&#?\\u202e";
const PASSWORD: &str = "secret";

/// A cluster with a key, and a browser. The user `reader` may read the topic `orders`, and describe all groups.
/// The user `monitor` has that role.
struct Scene<const N: usize> {
    browser: Browser,
    client: Client,
    profile: Profile,
    brokers: [Broker; N],
}

impl<const N: usize> Scene<N> {
    fn start() -> Self {
        let mut brokers = prepared::<N>();
        let key = ClusterKey::generate("admin", &PASSWORD.into()).unwrap();
        for broker in &mut brokers {
            let path = broker.folder.path().join("cluster.key");
            key.save(&path).unwrap();
            broker.set("SECURITY_KEY", path.display()).start();
        }
        brokers.iter().for_each(Broker::await_health);
        let tls = Tls::new(key.authorities_pem(), key.server_name().into());
        let profile =
            Profile::default().tls(Some(tls)).login(Some(Login::password("admin", PASSWORD)));
        let connect = || {
            Client::builder().address(brokers[0].address).profile(&profile).name(ATTACK).connect()
        };
        until(|| connect().is_ok(), |is_connected| *is_connected);
        let client = connect().unwrap();

        let allow = |operation, kind, name| {
            AccessEdit::AddRule(Rule::allow(
                Principal::user("reader").unwrap(),
                operation,
                kind,
                Pattern::from_text(name),
            ))
        };
        let rules = [
            allow(Operation::Read, ResourceKind::Topic, "orders"),
            allow(Operation::Describe, ResourceKind::Group, "*"),
            allow(Operation::Describe, ResourceKind::TransactionalId, ATTACK),
        ];
        client.admin().create_user("reader", PASSWORD, &rules).unwrap();
        let role = Membership {
            role: BuiltInRole::Monitor.principal(),
            member: Principal::user("monitor").unwrap(),
        };
        client.admin().create_user("monitor", PASSWORD, &[AccessEdit::AddMember(role)]).unwrap();
        Self { browser: Browser::start(), client, profile, brokers }
    }

    /// Logs out first if a user is logged in.
    fn log_in(&self, user: &str) {
        match self.browser.text("#source").is_empty() {
            true => self.browser.open(self.brokers[0].admin),
            false => self.browser.click("Log out"),
        }
        self.browser.type_into("user", user);
        self.browser.type_into("password", &format!("{PASSWORD}{ENTER}"));
        self.browser.sees("#source", &format!("User:{user}"));
    }
}

/// The address of a page, where `{}` stands for the hostile name.
fn hostile(address: &str) -> String {
    address.replace("{}", &form_urlencoded::byte_serialize(ATTACK.as_bytes()).collect::<String>())
}

#[test]
fn login_page_refuses_a_wrong_password_and_returns_when_the_user_is_deleted() {
    let scene = Scene::<1>::start();
    let browser = &scene.browser;
    browser.open(scene.brokers[0].admin);
    browser.type_into("user", "admin");
    browser.type_into("password", &format!("wrong{ENTER}"));
    browser.sees("#problem", "password or token is wrong");
    browser.check_page("login");
    scene.log_in("reader");
    assert_eq!(browser.text("header nav a:not([hidden])"), "Topics\nGroups\nQueues\nTransactions");
    scene.client.admin().delete_user("reader").unwrap();
    browser.sees("form", "Password");
}
