//! Tests the CAs and revocation lists that determine whether a client certificate is accepted.

use super::*;
use crate::ClientAuthority;
use crate::authority::DAY;
use crate::testing::TestAuthority;

fn in_days(days: u32) -> SystemTime {
    SystemTime::now() + DAY * days
}

fn root(name: &str) -> TestAuthority {
    TestAuthority::named(name, None, in_days(100))
}

/// A client that presents its own certificate, followed by its issuer's.
fn client(issuer: &TestAuthority) -> TestCertificate {
    let mut client = issuer.client("shop", &[], in_days(50));
    client.certificate_pem += &issuer.pem();
    client
}

struct Broker {
    key: ClusterKey,
    keyring: Keyring,
    _host: Host,
}

impl Broker {
    fn open(authorities: &[&TestAuthority], lists: &[String]) -> Self {
        let key = new_key();
        let mut host = Host::new(&key, 1);
        let pem: String = authorities.iter().map(|authority| authority.pem()).collect();
        host.settings.client_authority = Some(ClientAuthority {
            certificates: host.write("clients.pem", &pem),
            revocation_lists: (!lists.is_empty()).then(|| host.write("crl.pem", &lists.concat())),
        });
        Self { key, keyring: host.open(), _host: host }
    }

    fn accept(&self, client: Option<&TestCertificate>) -> Option<ServerConnection> {
        let connected = connect(as_client(&self.key, client), &self.keyring, Port::Native);
        connected.ok().map(|(_, server)| server)
    }

    fn accepts<const N: usize>(&self, clients: [&TestCertificate; N]) -> [bool; N] {
        clients.map(|client| self.accept(Some(client)).is_some())
    }

    #[track_caller]
    fn assert_problems(&self, parts: &[&str]) {
        let problems = self.keyring.problems();
        assert_eq!(problems.len(), parts.len(), "{problems:?}");
        for (problem, part) in problems.iter().zip(parts) {
            assert!(problem.contains(part), "{problem}");
        }
    }
}

#[test]
fn newest_list_of_an_issuer_counts_in_any_order() {
    let authority = root("Root");
    let [stolen, kept] = [client(&authority), client(&authority)];
    let mut lists = [authority.revocation_list(&[]), authority.revocation_list(&[&stolen])];
    for _ in 0..2 {
        assert_eq!(Broker::open(&[&authority], &lists).accepts([&stolen, &kept]), [false, true]);
        lists.reverse();
    }
}

#[test]
fn authorities_with_one_name_each_use_their_own_list() {
    let [old, new] = [root("Root"), root("Root")];
    let clients = [client(&old), client(&old), client(&new), client(&new)];
    let lists = [old.revocation_list(&[&clients[0]]), new.revocation_list(&[&clients[2]])];
    for authorities in [[&old, &new], [&new, &old]] {
        let accepted = |lists| Broker::open(&authorities, lists).accepts(clients.each_ref());
        assert_eq!(accepted(&lists[..]), [false, true, false, true]);
        assert_eq!(accepted(&lists[..1]), [false, true, false, false], "a list is required");
    }
}

#[test]
fn revoked_intermediate_in_the_file_and_authorities_below_it_are_not_trusted() {
    let top = root("Root");
    let middle = TestAuthority::named("Middle", Some(&top), in_days(100));
    let low = TestAuthority::named("Low", Some(&middle), in_days(100));
    let clients = [client(&top), client(&middle), client(&low)];
    let mut lists = [&top, &middle, &low].map(|authority| authority.revocation_list(&[]));
    assert_eq!(Broker::open(&[&low, &middle, &top], &lists).accepts(clients.each_ref()), [true; 3]);

    lists[0] = top.list_until(&[middle.serial()], in_days(1));
    let broker = Broker::open(&[&low, &middle, &top], &lists);
    assert_eq!(broker.accepts(clients.each_ref()), [true, false, false]);
    broker.assert_problems(&["CN=Low", "CN=Middle"]);

    let without_root = Broker::open(&[&low, &middle], &lists);
    assert_eq!(without_root.accepts(clients.each_ref()), [false; 3]);
    assert!(without_root.accept(None).is_some(), "passwords still work");
}

#[test]
fn expired_authority_is_named_and_not_trusted_and_ends_no_valid_one() {
    let expired = TestAuthority::named("Expired", None, SystemTime::now() - DAY / 2);
    let (ending, valid) = (TestAuthority::named("Ending", None, in_days(2)), root("Valid"));
    let clients = [client(&expired), client(&ending), client(&valid)];
    let broker = Broker::open(&[&expired, &ending, &valid], &[]);
    let end = || broker.keyring.expiries().pop().unwrap().not_after;
    assert_eq!(broker.accepts(clients.each_ref()), [false, true, true]);
    broker.assert_problems(&["CN=Expired"]);
    assert!(end() > in_days(1));

    let open = broker.accept(Some(&clients[1])).unwrap();
    broker.keyring.reload(in_days(3));
    broker.assert_problems(&["CN=Expired", "CN=Ending"]);
    assert_eq!(broker.keyring.trust_versions().client_ca, 1);
    assert!(!broker.keyring.still_trusts(&open));
    assert!(end() > in_days(99));

    broker.keyring.reload(in_days(101));
    assert!(end() < in_days(101), "without a valid authority, the expiry is reported");
}

#[test]
fn list_past_its_next_update_is_used_and_reported_until_a_newer_one_is_added() {
    let authority = root("Root");
    let [stolen, kept] = [client(&authority), client(&authority)];
    let stale = authority.list_until(std::slice::from_ref(&stolen.serial), SystemTime::now() - DAY);
    let lists = [stale, authority.revocation_list(&[&stolen, &kept])];
    let broker = Broker::open(&[&authority], &lists[..1]);
    assert_eq!(broker.accepts([&stolen, &kept]), [false, true]);
    broker.assert_problems(&["\"CN=Root\" in `tls.client_crl` has been out of date"]);
    Broker::open(&[&authority], &lists).assert_problems(&[]);
}
