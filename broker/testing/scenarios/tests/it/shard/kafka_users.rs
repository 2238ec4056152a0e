//! Kafka's requests about ACLs and SCRAM credentials.

use corelog_kafka::KafkaError;
use corelog_kafka::message::*;
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::message::{ACCESS_EDITS_MAX, AccessEdit};
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, SaltedPassword};

use super::world::{ADMIN, Client, World};

const ANY: i8 = 1;
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

fn begun() -> (World, Client) {
    let mut world = World::secured(2);
    let admin = world.kafka_user(1, ADMIN);
    (world, admin)
}

/// Allows the user `shop` to write to topics.
fn acl(pattern_type: i8, name: &str) -> CreateAclsRequestAclCreation {
    CreateAclsRequestAclCreation {
        resource_type: 2,
        resource_name: name.into(),
        resource_pattern_type: pattern_type,
        principal: "User:shop".into(),
        host: "*".into(),
        operation: 4,
        permission_type: 3,
    }
}

fn create(
    world: &mut World,
    client: Client,
    creations: Vec<CreateAclsRequestAclCreation>,
) -> Vec<KafkaError> {
    let response = world.kafka_call(client, 3, &CreateAclsRequest { creations });
    response.results.iter().map(|result| result.error_code).collect()
}

fn query(pattern_type_filter: i8, name: Option<&str>) -> DescribeAclsRequest {
    DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: name.map(Into::into),
        pattern_type_filter,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    }
}

fn filter(pattern_type_filter: i8, name: Option<&str>) -> AclFilter {
    AclFilter {
        resource_type_filter: ANY,
        resource_name_filter: name.map(Into::into),
        pattern_type_filter,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    }
}

fn found(world: &mut World, client: Client, query: &DescribeAclsRequest) -> Vec<String> {
    let response = world.kafka_call(client, 3, query);
    assert_eq!(response.error_code, KafkaError::NONE);
    response.resources.into_iter().map(|resource| resource.resource_name).collect()
}

fn rules(world: &World) -> Vec<Rule> {
    world.nodes[0].shard.view().access().rules().cloned().collect()
}

fn upsertion(name: &str, password: &str) -> AlterUserScramCredentialsRequestUpsertion {
    let salt = b"a salt of another length".to_vec();
    let salted =
        SaltedPassword::derive(Mechanism::Sha256, password.as_bytes(), &salt, ITERATIONS_MIN);
    AlterUserScramCredentialsRequestUpsertion {
        name: name.into(),
        mechanism: 1,
        iterations: 4096,
        salt,
        salted_password: salted.expose().to_vec(),
    }
}

fn deletion(name: &str, mechanism: i8) -> AlterUserScramCredentialsRequestDeletion {
    AlterUserScramCredentialsRequestDeletion { name: name.into(), mechanism }
}

fn alter(
    world: &mut World,
    client: Client,
    request: &AlterUserScramCredentialsRequest,
) -> Vec<KafkaError> {
    world.kafka_call(client, 0, request).results.iter().map(|result| result.error_code).collect()
}

#[test]
fn valid_acls_become_rules_and_each_invalid_one_gets_its_error() {
    let (mut world, admin) = begun();
    let good = CreateAclsRequestAclCreation { host: "10.0.0.7".into(), ..acl(PREFIXED, "orders") };
    let creations = vec![
        CreateAclsRequestAclCreation { principal: "Group:shop".into(), ..good.clone() },
        good.clone(),
        CreateAclsRequestAclCreation { host: "example.com".into(), ..good.clone() },
        CreateAclsRequestAclCreation { operation: ANY, ..good.clone() },
        CreateAclsRequestAclCreation { resource_type: 4, ..good },
        acl(MATCH, "orders"),
        acl(LITERAL, ""),
    ];
    let mut expected = [KafkaError::INVALID_REQUEST; 7];
    expected[1] = KafkaError::NONE;
    assert_eq!(create(&mut world, admin, creations), expected);
    let shop = Principal::user("shop").unwrap();
    let rule =
        Rule::allow(shop, Operation::Write, ResourceKind::Topic, Pattern::from_text("orders*"));
    assert_eq!(rules(&world), [Rule { host: Some([10, 0, 0, 7].into()), ..rule }]);
}

#[test]
fn acl_that_can_never_match_fails_alone() {
    let (mut world, admin) = begun();
    let principal = "User:CN=shop,OU=test,O=acme".into();
    let dead = CreateAclsRequestAclCreation { principal, ..acl(LITERAL, "b") };
    let errors = create(&mut world, admin, vec![acl(LITERAL, "a"), dead, acl(LITERAL, "c")]);
    assert_eq!(errors, [KafkaError::NONE, KafkaError::INVALID_CONFIG, KafkaError::NONE]);
    assert_eq!(rules(&world).len(), 2);
}

#[test]
fn filters_find_rules_as_in_kafka() {
    let (mut world, admin) = begun();
    let of_other =
        CreateAclsRequestAclCreation { principal: "User:a".into(), ..acl(LITERAL, "orders") };
    let creations = vec![
        acl(LITERAL, "orders"),
        acl(PREFIXED, "ord"),
        acl(LITERAL, "*"),
        acl(LITERAL, "x"),
        of_other,
    ];
    create(&mut world, admin, creations);
    let mut find = |query| found(&mut world, admin, &query);
    assert_eq!(find(query(ANY, None)), ["*", "orders", "x", "ord"]);
    assert_eq!(find(query(MATCH, Some("orders"))), ["*", "orders", "ord"]);
    assert_eq!(find(query(ANY, Some("orders"))), ["orders"]);
    assert_eq!(find(query(PREFIXED, None)), ["ord"]);
    assert_eq!(
        find(DescribeAclsRequest { principal_filter: Some("User:a".into()), ..query(ANY, None) }),
        ["orders"]
    );
    assert!(
        find(DescribeAclsRequest { host_filter: Some("10.0.0.7".into()), ..query(ANY, None) })
            .is_empty()
    );
    assert!(find(DescribeAclsRequest { operation: 3, ..query(ANY, None) }).is_empty());
    assert_eq!(world.kafka_call(admin, 3, &query(0, None)).error_code, KafkaError::INVALID_REQUEST);

    let filters = vec![filter(MATCH, Some("orders")), filter(0, None), filter(PREFIXED, None)];
    let results = world.kafka_call(admin, 3, &DeleteAclsRequest { filters }).filter_results;
    let counts: Vec<_> =
        results.iter().map(|result| (result.error_code, result.matching_acls.len())).collect();
    assert_eq!(
        counts,
        [(KafkaError::NONE, 4), (KafkaError::INVALID_REQUEST, 0), (KafkaError::NONE, 1)]
    );
    assert_eq!(found(&mut world, admin, &query(ANY, None)), ["x"]);
}

#[test]
fn request_with_more_acls_than_one_change_holds_is_made_completely() {
    let (mut world, admin) = begun();
    let count = ACCESS_EDITS_MAX + 3;
    let creations = (0..count).map(|at| acl(LITERAL, &format!("t{at}"))).collect();
    assert_eq!(create(&mut world, admin, creations), vec![KafkaError::NONE; count]);
    assert_eq!(rules(&world).len(), count);
    world.kafka_call(admin, 1, &DeleteAclsRequest { filters: vec![filter(ANY, None)] });
    assert_eq!(rules(&world), []);
}

#[test]
fn user_from_kafkas_tools_can_log_in_until_its_password_is_deleted() {
    let (mut world, admin) = begun();
    let log_in = |world: &mut World| {
        let client = world.connect_kafka_with(0, corelog_base::io::connection::Transport::Tls);
        world.kafka_log_in(client, Mechanism::Sha256, "shop", "secret").error_code
    };
    let request = AlterUserScramCredentialsRequest {
        upsertions: vec![upsertion("shop", "secret")],
        deletions: vec![],
    };
    assert_eq!(alter(&mut world, admin, &request), [KafkaError::NONE]);
    assert_eq!(log_in(&mut world), KafkaError::NONE);

    let all =
        world.kafka_call(admin, 0, &DescribeUserScramCredentialsRequest { users: None }).results;
    let listed: Vec<_> =
        all.iter().map(|result| (result.user.as_str(), result.credential_infos.len())).collect();
    assert_eq!(listed, [(ADMIN, 2), ("shop", 1)]);
    assert_eq!(
        (all[1].credential_infos[0].mechanism, all[1].credential_infos[0].iterations),
        (1, 4096)
    );

    let request = AlterUserScramCredentialsRequest {
        upsertions: vec![],
        deletions: vec![deletion("shop", 1)],
    };
    assert_eq!(alter(&mut world, admin, &request), [KafkaError::NONE]);
    let users = Some(vec![DescribeUserScramCredentialsRequestUser { name: "shop".into() }]);
    let results =
        world.kafka_call(admin, 0, &DescribeUserScramCredentialsRequest { users }).results;
    assert_eq!(results[0].error_code, KafkaError::RESOURCE_NOT_FOUND);
    assert!(world.nodes[0].shard.view().access().credentials("shop").is_none());
}

#[test]
fn each_user_with_an_unacceptable_alteration_gets_its_error() {
    let (mut world, admin) = begun();
    let good = upsertion("g", "secret");
    let named = |name: &str| AlterUserScramCredentialsRequestUpsertion {
        name: name.into(),
        ..good.clone()
    };
    let request = AlterUserScramCredentialsRequest {
        deletions: vec![
            deletion(ADMIN, 1),
            deletion(ADMIN, 2),
            deletion("b", 1),
            deletion("c", 1),
            deletion("d", 9),
        ],
        upsertions: vec![
            named("c"),
            AlterUserScramCredentialsRequestUpsertion { iterations: -1, ..named("e") },
            AlterUserScramCredentialsRequestUpsertion { mechanism: 2, ..named("f") },
            named("g"),
            named("h="),
        ],
    };
    let expected = [
        KafkaError::POLICY_VIOLATION,
        KafkaError::RESOURCE_NOT_FOUND,
        KafkaError::DUPLICATE_RESOURCE,
        KafkaError::UNSUPPORTED_SASL_MECHANISM,
        KafkaError::UNACCEPTABLE_CREDENTIAL,
        KafkaError::UNACCEPTABLE_CREDENTIAL,
        KafkaError::NONE,
        KafkaError::UNACCEPTABLE_CREDENTIAL,
    ];
    assert_eq!(alter(&mut world, admin, &request), expected);
}

#[test]
fn user_who_may_only_describe_the_cluster_lists_but_changes_nothing() {
    const DENIED: KafkaError = KafkaError::CLUSTER_AUTHORIZATION_FAILED;
    let mut world = World::secured(1);
    let viewer = Principal::user("viewer").unwrap();
    let rule = Rule::allow(viewer, Operation::Describe, ResourceKind::Cluster, Pattern::cluster());
    world.add_user("viewer", &[AccessEdit::AddRule(rule)]);
    world.add_user("nobody", &[]);
    let version = world.nodes[0].shard.view().security_version();
    for (name, listing) in [("viewer", KafkaError::NONE), ("nobody", DENIED)] {
        let client = world.kafka_user(0, name);
        assert_eq!(world.kafka_call(client, 3, &query(ANY, None)).error_code, listing);
        assert_eq!(
            world.kafka_call(client, 0, &DescribeUserScramCredentialsRequest::default()).error_code,
            listing
        );
        assert_eq!(
            world.kafka_call(client, 1, &DescribeClientQuotasRequest::default()).error_code,
            DENIED
        );
        assert_eq!(
            create(&mut world, client, vec![acl(LITERAL, "a"), acl(LITERAL, "")]),
            [DENIED; 2]
        );
        let request = DeleteAclsRequest { filters: vec![filter(ANY, None)] };
        let result = world.kafka_call(client, 3, &request).filter_results.remove(0);
        assert_eq!((result.error_code, result.matching_acls), (DENIED, vec![]));
        let request = AlterUserScramCredentialsRequest {
            upsertions: vec![],
            deletions: vec![deletion(name, 1)],
        };
        assert_eq!(alter(&mut world, client, &request), [DENIED]);
    }
    assert_eq!(world.nodes[0].shard.view().security_version(), version);
}

#[test]
fn broker_without_a_key_answers_that_security_is_disabled_and_announces_no_users() {
    let mut world = World::new(1);
    let client = world.connect_kafka(0);
    assert_eq!(
        world.kafka_call(client, 3, &query(ANY, None)).error_code,
        KafkaError::SECURITY_DISABLED
    );
    assert_eq!(
        create(&mut world, client, vec![acl(LITERAL, "a")]),
        [KafkaError::SECURITY_DISABLED]
    );
    let announces_users = |world: &mut World, client| {
        let keys = world.kafka_call(client, 0, &ApiVersionsRequest::default()).api_keys;
        keys.iter().any(|api| api.api_key == AlterUserScramCredentialsRequest::KEY)
    };
    assert!(!announces_users(&mut world, client));
    let (mut world, admin) = begun();
    assert!(announces_users(&mut world, admin));
}
