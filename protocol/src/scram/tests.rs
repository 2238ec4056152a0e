use std::sync::LazyLock;

use super::*;

/// The example of RFC 7677, section 3.
const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
const FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
const CHALLENGE: &str =
    "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
const RESPONSE: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
const PROOF: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

static PENCIL: LazyLock<SaltedPassword> = LazyLock::new(|| {
    let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
    SaltedPassword::derive(Mechanism::Sha256, b"pencil", &salt, 4096)
});

fn client() -> ClientExchange {
    let (client, first) =
        ClientExchange::with_nonce(Mechanism::Sha256, "user", CLIENT_NONCE.into());
    assert_eq!(first, FIRST.as_bytes());
    client
}

fn server(nonce: &str) -> ServerExchange {
    let first = ClientFirst::parse(FIRST.as_bytes()).unwrap();
    ServerExchange::with_nonce(Mechanism::Sha256, first, &PENCIL.salt, 4096, nonce)
}

/// Sends a final message with a proof that is valid for its bytes.
fn finish_signed(without_proof: &str) -> Result<Vec<u8>, ScramError> {
    let (mechanism, verifier) = (Mechanism::Sha256, PENCIL.verifier());
    let transcript = format!("{},{CHALLENGE},{without_proof}", &FIRST[3..]);
    let signature = mechanism.hmac(&verifier.stored_key, transcript.as_bytes());
    let proof = BASE64.encode(xor(&client_key(mechanism, PENCIL.expose()), &signature));
    server(SERVER_NONCE).finish(format!("{without_proof},p={proof}").as_bytes(), &verifier)
}

#[test]
fn both_sides_produce_the_example_of_rfc_7677() {
    let (mut client, server) = (client(), server(SERVER_NONCE));
    assert_eq!(server.challenge(), CHALLENGE.as_bytes());
    assert_eq!(
        client.respond(server.challenge(), b"pencil", &mut None).unwrap(),
        RESPONSE.as_bytes()
    );
    assert_eq!(server.finish(RESPONSE.as_bytes(), &PENCIL.verifier()).unwrap(), PROOF.as_bytes());
    assert_eq!(client.finish(PROOF.as_bytes()), Ok(()));
}

#[test]
fn sha_512_accepts_only_the_right_password_and_replaces_a_stale_cache() {
    let mechanism = Mechanism::Sha512;
    let verifier = Verifier::from_password(mechanism, b"pencil", b"salt", 4096);
    assert_eq!(verifier.check(mechanism), Ok(()));
    assert_eq!(verifier.check(Mechanism::Sha256), Err(ScramError::KeyLength));
    for (password, expected) in [("pencil", Ok(())), ("pen", Err(ScramError::ClientProof))] {
        let (mut client, first) = ClientExchange::start(mechanism, "a=b,c", &[1; 16]);
        let first = ClientFirst::parse(&first).unwrap();
        assert_eq!(first.user(), "a=b,c");
        let server = ServerExchange::start(mechanism, first, b"salt", 4096, &[2; 16]);
        let cached = &mut Some(PENCIL.clone());
        let response = client.respond(server.challenge(), password.as_bytes(), cached).unwrap();
        let proof = server.finish(&response, &verifier);
        assert_eq!(proof.and_then(|proof| client.finish(&proof)), expected);
        assert_eq!(verifier.matches_password(mechanism, password.as_bytes()), expected.is_ok());
    }
}

/// A replay, and valid proofs over a wrong nonce or a wrong channel binding.
#[test]
fn response_of_another_exchange_is_refused() {
    let replayed = server("fresh").finish(RESPONSE.as_bytes(), &PENCIL.verifier());
    assert_eq!(replayed, Err(ScramError::Nonce));
    assert_eq!(finish_signed(&format!("c=biws,r={CLIENT_NONCE}other")), Err(ScramError::Nonce));
    let wrong_binding = format!("c=eSws,r={CLIENT_NONCE}{SERVER_NONCE}");
    assert_eq!(finish_signed(&wrong_binding), Err(ScramError::ChannelBinding));
}

/// kcat 1.7.1 repeats its nonce.
#[test]
fn only_the_clients_own_nonce_may_precede_the_nonce() {
    let with =
        |prefix: &str| finish_signed(&format!("c=biws,r={prefix}{CLIENT_NONCE}{SERVER_NONCE}"));
    assert!(with("").is_ok());
    assert!(with(CLIENT_NONCE).is_ok());
    for prefix in ["x", &CLIENT_NONCE[1..], &CLIENT_NONCE.repeat(2)] {
        assert_eq!(with(prefix), Err(ScramError::Nonce), "{prefix}");
    }
}

#[test]
fn first_message_outside_the_grammar_is_refused() {
    assert!(ClientFirst::parse(b"y,a=u,n=u,r=x,tokenauth=false").is_ok());
    assert_eq!(ClientFirst::parse(b"n,a=admin,n=u,r=x").err(), Some(ScramError::AuthorizationId));
    let long = format!("n,,n=u,r={}", "x".repeat(MESSAGE_BYTES_MAX));
    for bad in [
        "",
        "n,,",
        "n,,n=,r=x",
        "n,,n=u,r=",
        "n,,m=x,n=u,r=x",
        "p=x,,n=u,r=x",
        "n,,n=u=,r=x",
        &long,
    ] {
        assert_eq!(ClientFirst::parse(bad.as_bytes()).err(), Some(ScramError::Malformed), "{bad}");
    }
}

/// A server asks for too few or too many iterations, or skips its proof.
#[test]
fn client_refuses_bad_challenges_and_a_missing_proof() {
    let respond =
        |challenge: String| client().respond(challenge.as_bytes(), b"pencil", &mut None).err();
    for iterations in ["1", "2147483648", "99999999999"] {
        assert_eq!(respond(CHALLENGE.replace("4096", iterations)), Some(ScramError::Iterations));
    }
    assert_eq!(respond(CHALLENGE.replace(SERVER_NONCE, "")), Some(ScramError::Nonce));
    assert_eq!(respond(CHALLENGE.replace(CLIENT_NONCE, "other")), Some(ScramError::Nonce));

    let mut client = client();
    assert_eq!(client.finish(PROOF.as_bytes()), Err(ScramError::ServerProof));
    client.respond(CHALLENGE.as_bytes(), b"pencil", &mut Some(PENCIL.clone())).unwrap();
    for proof in ["", "v=", "e=other-error", &PROOF.replace('6', "7")] {
        assert_eq!(client.finish(proof.as_bytes()), Err(ScramError::ServerProof), "{proof}");
    }
}
