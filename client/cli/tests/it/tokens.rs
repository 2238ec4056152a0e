//! A profile with a token file, against a real broker.

use std::fs;
use std::time::{Duration, SystemTime};

use corelog::access::{AccessEdit, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog::{Client, Error, ErrorCode, Login, Offset, Record};
use corelog_broker::LocalCluster;
use corelog_keys::testing::TestIssuer;

use crate::support::small_broker;

/// Renewing a token loses no records, and an expired token stops the retries.
#[test]
fn producer_outlives_its_first_token_and_an_expired_one_is_refused() {
    let Some((folder, mut config)) = small_broker() else { return };
    let (issuer, keys) = (TestIssuer::generate("one"), folder.path().join("keys.json"));
    fs::write(&keys, issuer.key_set()).unwrap();
    config.oauth.issuer = TestIssuer::ISSUER.into();
    config.oauth.audience = TestIssuer::AUDIENCE.into();
    config.oauth.keys = keys.display().to_string();
    let cluster = LocalCluster::start_secure(&folder.path().join("cluster"), 1, &config).unwrap();
    let profile = cluster.admin_profile().unwrap();
    let admin = Client::builder().profile(&profile).connect().unwrap().admin();
    admin.create_topic("orders", 1).unwrap();
    let (shop, orders) = (Principal::token("shop").unwrap(), Pattern::from_text("orders"));
    let rule = Rule::allow(shop, Operation::Write, ResourceKind::Topic, orders);
    admin.change_access(&[AccessEdit::AddRule(rule)]).unwrap();

    let (file, next) = (folder.path().join("token"), folder.path().join("next"));
    let renew = |seconds| {
        let until = SystemTime::now() + Duration::from_secs(seconds);
        fs::write(&next, issuer.token("shop", until) + "\n").unwrap();
        fs::rename(&next, &file).unwrap();
        until
    };
    let profile = profile.login(Some(Login::TokenFile(file.clone())));
    let first_end = renew(3);
    let client = Client::builder().profile(&profile).connect().unwrap();
    let producer = client.producer();
    let send = || producer.send(&Record::to("orders").value("one"))?.wait();
    // On a slow machine, the first token may expire before this login. The next token is then used.
    _ = client.login();
    let mut offset = 0;
    while SystemTime::now() < first_end + Duration::from_secs(1) {
        // Long enough for a machine that stalls.
        renew(600);
        assert_eq!(send().unwrap().offset, Some(Offset(offset)));
        offset += 1;
    }
    assert_eq!(client.login().unwrap().principal, "User:JWT=shop");

    fs::write(&file, issuer.token("shop", SystemTime::now() - Duration::from_secs(3_600))).unwrap();
    let error = Client::builder().profile(&profile).connect().unwrap().login().unwrap_err();
    assert!(
        matches!(&error, Error::Refused(refusal) if refusal.code == ErrorCode::AuthFailed),
        "{error}"
    );
}
