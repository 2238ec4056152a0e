//! `--profile` and `--cluster-key`, against a broker with a key.

use std::path::Path;

use corelog::{ExposeSecret, Login, Tls};
use corelog_broker::LocalCluster;
use corelog_keys::ClusterKey;

use crate::support::{Ran, command, feed, small_broker};

/// Runs a command with one line of input. Its timeout is so long that only a final error ends it.
fn run(folder: &Path, words: &str) -> Ran {
    let mut command = command(&words.split(' ').collect::<Vec<_>>());
    command.args(["--timeout", "1h"]).current_dir(folder);
    feed(command, b"one record\n")
}

/// The wrong ones have a different server name, a different CA, or wrong or missing credentials.
#[test]
fn right_profile_or_cluster_key_works_and_each_wrong_one_is_explained_without_retries() {
    let Some((folder, config)) = small_broker() else { return };
    let folder = folder.path();
    let cluster = LocalCluster::start_secure(&folder.join("cluster"), 1, &config).unwrap();
    let (admin, address) = (cluster.admin_profile().unwrap(), cluster.addresses()[0]);
    admin.save(&folder.join("admin")).unwrap();
    for words in [
        "--profile admin topic create orders".to_owned(),
        "--profile admin produce orders".to_owned(),
        format!("--cluster-key cluster/cluster.key --broker {address} produce orders"),
    ] {
        let ran = run(folder, &words);
        assert_eq!(ran.code, Some(0), "{words}: {}", ran.stderr);
    }

    let tls = admin.tls.clone().unwrap();
    let foreign = ClusterKey::generate("admin", &"unused".into()).unwrap();
    foreign.save(&folder.join("foreign.key")).unwrap();
    let with_tls = |tls| admin.clone().tls(tls);
    for (name, profile) in [
        ("name", with_tls(Some(Tls::new(tls.authorities_pem.clone(), "other.example".into())))),
        ("authority", with_tls(Some(Tls::new(foreign.authorities_pem(), tls.server_name.clone())))),
        ("password", admin.clone().login(Some(Login::password("admin", "guess")))),
        ("anonymous", admin.clone().login(None)),
    ] {
        profile.save(&folder.join(name)).unwrap();
    }
    let Some(Login::Password { password, .. }) = &admin.login else { panic!("a password") };
    std::fs::write(folder.join("empty"), "").unwrap();
    let (update, rotate, set) = ("--profiles-only", "`user rotate NAME`", "fix: set --profile");
    for (options, code, cause, fix) in [
        ("--profile name", 1, "`server_name`", update),
        ("--profile authority", 1, "another cluster", update),
        ("--profile admin --cluster-key foreign.key", 1, "another cluster", update),
        ("--profile password", 1, "cannot log in", rotate),
        ("--profile anonymous", 1, "cannot log in", set),
        (&format!("--broker {address}"), 1, "cannot log in", set),
        ("--profile missing", 2, "profile missing: cannot be read", set),
        ("--profile empty", 2, "profile empty: the file is empty", set),
    ] {
        let ran = run(folder, &format!("{options} produce orders"));
        assert_eq!(ran.code, Some(code), "{options}: {}", ran.stderr);
        assert!(ran.stderr.contains(cause), "{options}: {}", ran.stderr);
        assert!(ran.stderr.contains(fix), "{options}: {}", ran.stderr);
        assert!(!ran.stderr.contains(password.expose_secret()));
    }
    assert_eq!(run(folder, "--profile admin consume orders").stdout, "one record\n".repeat(2));
}
