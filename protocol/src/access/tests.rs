use super::*;

fn shop() -> Principal {
    Principal::user("shop").unwrap()
}

#[test]
fn principals_of_every_form_are_parsed_and_invalid_ones_refused() {
    for text in [
        "User:a.b_c@d-9",
        "User:CN=a b",
        "User:O=a,CN=b",
        "User:URI=x://y?z=1",
        "User:JWT=é",
        "User:*",
        "Role:r",
    ] {
        assert_eq!(Principal::parse(text).unwrap().as_str(), text);
    }
    let long = [format!("User:{}", "a".repeat(129)), format!("User:CN={}", "a".repeat(505))];
    let invalid = [
        "",
        "shop",
        "user:a",
        "User:",
        "User:a b",
        "User:CN=",
        "User:O U=a",
        "User:=a",
        "User:CN=a\n",
        "Role:*",
        "Role:CN=a",
    ];
    for text in invalid.into_iter().chain(long.iter().map(String::as_str)) {
        assert!(Principal::parse(text).is_err(), "{text}");
    }
}

#[test]
fn certificate_and_token_never_yield_the_principal_of_another_mechanism() {
    assert!(Principal::user("CN=admin").is_err() && Principal::user("*").is_err());
    assert!(Principal::certificate("admin").is_err() && Principal::certificate("JWT=a").is_err());
    assert_eq!(Principal::certificate("CN=admin").unwrap().user_name(), None);
    assert_eq!(Principal::token("CN=admin").unwrap().as_str(), "User:JWT=CN=admin");
    assert_eq!((shop().user_name(), Principal::everyone().user_name()), (Some("shop"), None));
}

#[test]
fn only_identities_can_be_members() {
    assert!(Membership::new("billing", shop()).is_ok());
    assert!(Membership::new("admin", Principal::everyone()).is_err());
    assert!(Membership::new("admin", BuiltInRole::Monitor.principal()).is_err());
    assert!(Membership { role: shop(), member: shop() }.check().is_err());
}

#[test]
fn short_form_of_a_pattern_round_trips_and_matches() {
    for (text, matched) in
        [("orders", [true, false, false]), ("orders*", [true, true, false]), ("*", [true; 3])]
    {
        let pattern = Pattern::from_text(text);
        assert_eq!(pattern.to_string(), text);
        assert_eq!(["orders", "orders.dead", "order"].map(|name| pattern.matches(name)), matched);
    }
}

#[test]
fn allowed_operation_implies_describe_and_denied_one_does_not() {
    use Operation::*;
    let pattern = || Pattern::from_text("a");
    let allowed =
        |operation| Rule::allow(shop(), operation, ResourceKind::Topic, pattern()).operations();
    assert_eq!(allowed(Write), Operations::of(&[Write, Describe]));
    assert_eq!(allowed(Create), Operations::of(&[Create]));
    assert_eq!(allowed(AlterConfigs), Operations::of(&[AlterConfigs, DescribeConfigs]));
    assert_eq!(allowed(All), Operations::of(&Operation::ALL[1..]));
    assert_eq!(
        Rule::deny(shop(), Write, ResourceKind::Topic, pattern()).operations(),
        Write.into()
    );
}

#[test]
fn rule_with_an_impossible_name_is_refused() {
    let check = |kind, text: &str| {
        Rule::allow(shop(), Operation::Read, kind, Pattern::from_text(text)).check()
    };
    assert!(check(ResourceKind::Cluster, CLUSTER_NAME).is_ok());
    assert!(check(ResourceKind::Cluster, "mine").is_err());
    for name in ["", "a\u{1b}", &"a".repeat(250)] {
        assert!(check(ResourceKind::Group, name).is_err(), "{name}");
    }
}
