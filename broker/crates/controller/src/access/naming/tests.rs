use super::*;

const SHORT: &str = "RULE:^CN=(.*?),OU=prod,.*$/$1/L";
/// The capture group matches all attributes between the first and the last.
const WITHOUT_ORGANIZATION: &str = "RULE:^CN=(.*),O=acme$/CN=$1/";

fn naming(text: &str) -> CertificateNaming {
    text.parse().expect(text)
}

fn user(name: &str) -> Principal {
    Principal::parse(&format!("User:{name}")).expect(name)
}

fn mapped(rules: &str, subject: &str) -> Option<Principal> {
    naming(rules).principal_of(&CertificateNames::for_test(subject)).ok()
}

#[test]
fn first_rule_that_matches_the_whole_subject_gives_the_name() {
    let rules =
        "RULE:^CN=(.*?),OU=prod.*$/$1/L, RULE:^CN=([^,]*),OU=(test|dev),O=.*$/$1@$2/U,\nDEFAULT";
    for (rules, subject, name) in [
        (rules, "CN=Shop,OU=prod,O=acme", "shop"),
        (rules, "CN=shop,OU=dev,O=acme", "SHOP@DEV"),
        (rules, "O=acme,CN=shop", "O=acme,CN=shop"),
        ("cn", "CN=shop,OU=prod", "CN=shop"),
        (WITHOUT_ORGANIZATION, "CN=shop,OU=test,O=acme", "CN=shop,OU=test"),
        ("RULE:CN=(.*?)/$1x/", "CN=shop", "xshop"),
        ("RULE:CN=shop/part/,DEFAULT", "CN=shop,O=acme", "CN=shop,O=acme"),
        (r"RULE:^CN=a\/(.*)$/$10_\./", "CN=a/b", "b0_."),
        ("RULE:CN=(.*?)/x$1/", "CN=shop", "xshop"),
    ] {
        assert_eq!(mapped(rules, subject), Some(user(name)), "{rules} {subject}");
    }
    assert_eq!(mapped(SHORT, "CN=shop,OU=test,O=acme"), None);
    assert_eq!(mapped("uri", "CN=shop"), None);
}

#[test]
fn mapped_name_is_never_that_of_everyone_or_of_a_token() {
    for subject in ["CN=*", "CN=JWT=admin", "CN=", "CN=Role:admin"] {
        assert_eq!(mapped("RULE:^CN=(.*)$/$1/", subject), None, "{subject}");
    }
}

#[test]
fn rules_that_cannot_be_obeyed_are_refused() {
    for text in [
        "",
        "CN",
        "DEFAULTS",
        "RULE:a/b",
        "RULE:a/b/X",
        "RULE:(/b/",
        "RULE:(a)/$2/",
        "RULE:(?=a)/b/",
    ] {
        assert!(text.parse::<CertificateNaming>().is_err(), "{text}");
    }
}

#[test]
fn names_that_no_certificate_can_get_are_recognized() {
    let short_or_whole = &format!("{SHORT},DEFAULT");
    for (rules, name, may_yield) in [
        ("cn", "CN=shop", true),
        ("cn", "CN=Acme, Inc.", true),
        ("cn", "CN=shop,OU=test,O=acme", false),
        ("cn", "CN=shop, emailAddress=a@b", false),
        ("cn", "O=acme,CN=shop", false),
        ("cn", "URI=spiffe://a", false),
        ("cn", "shop", false),
        ("uri", "CN=shop", false),
        ("DEFAULT", r"CN=a\,b+OU=c,1.2.840.113549.1.9.1=#1603614062", true),
        ("DEFAULT", "CN=shop, OU=test", false),
        ("DEFAULT", "CN=shop/OU=test", false),
        ("DEFAULT", "EMAILADDRESS=a@b,CN=shop", false),
        ("DEFAULT", "URI=spiffe://a", false),
        (short_or_whole, "shop", true),
        (short_or_whole, "Shop", false),
        (short_or_whole, "CN=shop,OU=test,O=acme", true),
        (short_or_whole, "CN=shop,OU=prod,O=acme", false),
        ("RULE:^CN=(.*?),.*$/$1/", "CN=shop,OU=test,O=acme", false),
        ("RULE:^CN=(.*?),.*$/CN=$1/", "CN=shop", true),
        ("RULE:^[^,]*,(.*)$/$1/", "OU=test,O=acme", true),
        ("RULE:^(.*)$/$1/L", "cn=shop,o=acme", true),
        (WITHOUT_ORGANIZATION, "CN=shop,OU=test", true),
        (WITHOUT_ORGANIZATION, r"CN=a\=b", true),
        ("RULE:^CN=(?:[^,]*),(.*)$/$1/", "OU=test", true),
        ("RULE:CN=(.*?)/$1x/", "xshop", true),
    ] {
        assert_eq!(naming(rules).may_yield(&user(name)), may_yield, "{rules} {name}");
    }
}

#[test]
fn name_is_kept_only_if_all_its_certificates_certainly_keep_it() {
    let short_or_whole = &format!("{SHORT},DEFAULT");
    for (old, new, name, is_kept) in [
        ("cn", "DEFAULT", "CN=shop", false),
        ("cn", "uri", "CN=shop", false),
        ("cn", "DEFAULT", "CN=shop,OU=test,O=acme", true),
        ("cn", "DEFAULT", "shop", true),
        ("DEFAULT", "cn", "CN=shop,OU=test,O=acme", false),
        ("DEFAULT", short_or_whole, "CN=shop,OU=test,O=acme", true),
        ("DEFAULT", short_or_whole, "CN=shop,OU=prod,O=acme", false),
        (SHORT, short_or_whole, "shop", true),
        ("RULE:^CN=([^,]*),.*$/$1/", "DEFAULT", "CN=shop,OU=test,O=acme", true),
        ("RULE:^CN=([^,]*),.*$/$1/", "DEFAULT", "shop", false),
        ("RULE:^[^,]*,(.*)$/$1/", "DEFAULT", "OU=test,O=acme", false),
        ("RULE:^CN=(.*?),|^CN=(.*)$/$2/", "DEFAULT", "OU=test,O=acme", false),
        (&format!("{WITHOUT_ORGANIZATION},DEFAULT"), "DEFAULT", "CN=shop,OU=test", false),
        ("RULE:CN=(.*?)/$1x/", "DEFAULT", "xshop", false),
        (WITHOUT_ORGANIZATION, "DEFAULT", "shop", true),
        (SHORT, &format!("DEFAULT,{SHORT}"), "shop", false),
    ] {
        assert_eq!(
            naming(old).is_kept_by(&naming(new), &user(name)),
            is_kept,
            "{old} {new} {name}"
        );
    }
}
