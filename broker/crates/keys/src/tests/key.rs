//! Tests the key file and key rotation.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use corelog_protocol::scram::Mechanism;

use super::*;
use crate::{KeyHolder, RotationStep};

#[test]
fn saved_key_is_private_and_loads_as_the_same_key() {
    let key = new_key();
    let host = Host::new(&key, 1);
    assert_eq!(fs::metadata(&host.settings.key).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(&host.settings.key).unwrap().contains("password"));
    let loaded = ClusterKey::load(&host.settings.key).unwrap();
    assert_eq!(loaded.first_admin(), key.first_admin());
    assert!(loaded.first_admin().sha512.matches_password(Mechanism::Sha512, b"password"));
    assert_eq!(loaded.cluster_secret().derive(&[]), key.cluster_secret().derive(&[]));
    assert_ne!(new_key().cluster_secret().derive(&[]), key.cluster_secret().derive(&[]));
}

#[test]
fn damaged_key_is_refused_without_quoting_it() {
    let (host, other) = (Host::new(&new_key(), 1), Host::new(&new_key(), 1));
    let text = fs::read_to_string(&host.settings.key).unwrap();
    let private_key = |text: &str| text.split("PRIVATE KEY").nth(1).unwrap().to_owned();
    let foreign = private_key(&fs::read_to_string(&other.settings.key).unwrap());
    for (damaged, reason) in [
        (String::new(), "it has no `format`"),
        (text.replace("secret = \"", "secret = "), "it is not valid TOML"),
        (text.replace("secret = \"", "secret = \"AAAA"), "`secret` is damaged"),
        (text.replace("format = 1", "format = 2"), "another version of corelogd has written it"),
        (text.replace("iterations = 4096", "iterations = 1"), "`first_admin` is damaged"),
        (text.replace(".corelog.", ".. "), "`server_name` is not a host name"),
        (text.replace(&private_key(&text), &foreign), "an authority is damaged"),
    ] {
        let path = host.write("damaged.key", &damaged);
        let expected = format!(
            "{} is not a cluster key ({reason}): copy the file that `corelogd init` wrote.",
            path.display()
        );
        assert_eq!(ClusterKey::load(&path).unwrap_err().to_string(), expected);
    }
}

#[test]
fn brokers_one_step_apart_trust_each_other_through_a_rotation() {
    let mut key = new_key();
    let secret = key.cluster_secret().derive(&[]);
    let hosts = [Host::new(&key, 1), Host::new(&key, 2)];
    let [one, two] = hosts.each_ref().map(Host::open);
    let old_superuser = key.issue(KeyHolder::Superuser).unwrap();
    let (old_dialed, old_accepted) =
        connect(one.link_config(BrokerId(2)), &two, Port::Native).unwrap();

    for step in [RotationStep::TrustNew, RotationStep::SignWithNew, RotationStep::DropOld] {
        assert!(one.still_trusts_link(&old_dialed) && two.still_trusts(&old_accepted));
        assert_eq!(two.trust_versions().cluster_key, 0);
        assert_eq!(key.rotate().unwrap(), step);
        for (host, keyring) in hosts.iter().zip([&one, &two]) {
            key.save(&host.settings.key).unwrap();
            keyring.reload(SystemTime::now());
            connect(one.link_config(BrokerId(2)), &two, Port::Native).unwrap();
            connect(two.link_config(BrokerId(1)), &one, Port::Native).unwrap();
        }
    }
    assert_eq!((two.trust_versions().cluster_key, two.key_version()), (1, 3));
    assert!(!one.still_trusts_link(&old_dialed) && !two.still_trusts(&old_accepted));
    let old_superuser = Identity { authorities_pem: key.authorities_pem(), ..old_superuser };
    assert_eq!(transport(as_holder(&old_superuser), &one, Port::Native), None);
    assert_eq!(one.key().cluster_secret().derive(&[]), secret);
}

#[test]
fn missing_empty_or_foreign_key_keeps_the_former_one() {
    let key = new_key();
    let host = Host::new(&key, 1);
    let keyring = host.open();
    let check = |problem: &str| {
        keyring.reload(SystemTime::now());
        assert!(keyring.problems().concat().contains(problem), "{:?}", keyring.problems());
        assert_eq!(transport(as_client(&key, None), &keyring, Port::Native), Some(Transport::Tls));
    };
    fs::remove_file(&host.settings.key).unwrap();
    check("Cannot read");
    host.write("cluster.key", "");
    check("is not a cluster key");
    new_key().save(&host.settings.key).unwrap();
    check("is the key of another cluster");
    key.save(&host.settings.key).unwrap();
    keyring.reload(SystemTime::now());
    assert_eq!((keyring.problems(), keyring.key_version()), (vec![], 0));
}

#[test]
fn indented_key_reads_like_the_original() {
    let folder = tempfile::tempdir().unwrap();
    let (path, key) = (folder.path().join("cluster.key"), new_key());
    key.save(&path).unwrap();
    let indented = fs::read_to_string(&path).unwrap().replace('\n', "\n    ");

    let parsed = ClusterKey::parse(&path, indented.as_bytes()).unwrap();
    assert_eq!(parsed.authorities_pem(), key.authorities_pem());
}
