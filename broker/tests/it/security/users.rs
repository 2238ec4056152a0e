//! The client's requests for users and ACL rules, in a three-broker cluster.

use std::time::Duration;

use corelog::access::{AccessEdit, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog::{Client, Error, ErrorCode, Login};
use corelog_broker::LocalCluster;

use crate::support::{PATIENCE, eventually, real_directory, small_config};

/// Logs in as `shop` at one broker. Returns the error code if the login is rejected.
fn log_in(cluster: &LocalCluster, broker: usize, password: &str) -> Result<(), ErrorCode> {
    let profile = cluster
        .admin_profile()
        .unwrap()
        .addresses(vec![cluster.addresses()[broker].to_string()])
        .login(Some(Login::password("shop", password)));
    let client = Client::builder().profile(&profile).connect().unwrap();
    match client.admin().timeout(PATIENCE).login() {
        Ok(_) => Ok(()),
        Err(Error::Refused(refusal)) => Err(refusal.code),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn user_is_created_rotated_and_deleted_with_more_rules_than_one_page_holds() {
    let Some(folder) = real_directory() else { return };
    let mut config = small_config(folder.path());
    config.network.frame_bytes_max = 64 << 10;
    let cluster = LocalCluster::start_secure(folder.path(), 3, &config).unwrap();
    let client = Client::builder().profile(&cluster.admin_profile().unwrap()).connect().unwrap();
    let admin = client.admin().timeout(PATIENCE);
    eventually(PATIENCE, || admin.list_users());

    let shop = Principal::user("shop").unwrap();
    let rule = |at| {
        let pattern = Pattern::from_text(&format!("topic-{at:03}"));
        Rule::allow(shop.clone(), Operation::Read, ResourceKind::Topic, pattern)
    };
    let rules: Vec<Rule> = (0..100).map(rule).collect();
    let edits: Vec<_> = rules.iter().cloned().map(AccessEdit::AddRule).collect();
    admin.create_user("shop", "first", &edits).unwrap();
    assert_eq!(admin.list_rules().unwrap(), rules);

    // On a loaded machine, a broker may lag. The reply must then name it.
    let reply = admin.rotate_user("shop", "second", Duration::from_secs(3600)).unwrap();
    let up_to_date =
        |broker: &usize| reply.brokers_behind.iter().all(|id| id.0 as usize != broker + 1);
    for broker in (0..3).filter(up_to_date) {
        assert_eq!(log_in(&cluster, broker, "first"), Ok(()));
        assert_eq!(log_in(&cluster, broker, "second"), Ok(()));
    }

    let reply = admin.delete_user("shop").unwrap();
    let up_to_date =
        |broker: &usize| reply.brokers_behind.iter().all(|id| id.0 as usize != broker + 1);
    for broker in (0..3).filter(up_to_date) {
        assert_eq!(log_in(&cluster, broker, "second"), Err(ErrorCode::AuthFailed));
    }
    assert_eq!(admin.list_rules().unwrap(), []);
}
