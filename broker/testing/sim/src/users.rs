//! The users and passwords of a run with a cluster key. PBKDF2 runs once per password and process, rather than for each
//! seed.

use std::sync::LazyLock;

use corelog_base::io::verify::{Credential, Verdict};
use corelog_protocol::access::Principal;
use corelog_protocol::message::PasswordVerifier;
use corelog_protocol::scram::{ITERATIONS_MIN, Mechanism, SALT_BYTES, SaltedPassword, Verifier};
use corelog_protocol::secret::ExposeSecret;

use crate::scene::PASSWORD;

/// The user of the well-behaved workloads. It always has the permissions that they need.
pub const APPLICATION: &str = "application";
/// The user whose permissions and passwords keep changing.
pub const INTRUDER: &str = "intruder";

/// The only mechanism for which these users have verifiers.
pub const SCRAM: Mechanism = Mechanism::Sha256;

/// The salt of every password, and its attribute in a challenge.
const SALT: [u8; SALT_BYTES] = [5; SALT_BYTES];
pub const SALT_ATTRIBUTE: &str = "s=BQUFBQUFBQUFBQUFBQUFBQ==";

/// One of the few passwords of the simulator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Password {
    /// Also the password of the first admin, and of [`APPLICATION`].
    First,
    Second,
    Third,
}

struct Derived {
    salted: SaltedPassword,
    verifier: Verifier,
}

impl Password {
    pub const ALL: [Self; 3] = [Self::First, Self::Second, Self::Third];

    pub fn text(self) -> &'static str {
        match self {
            Self::First => PASSWORD,
            Self::Second => "battery staple",
            Self::Third => "open sesame",
        }
    }

    fn derived(self) -> &'static Derived {
        static DERIVED: LazyLock<[Derived; 3]> = LazyLock::new(|| {
            Password::ALL.map(|password| {
                let text = password.text().as_bytes();
                let salted = SaltedPassword::derive(SCRAM, text, &SALT, ITERATIONS_MIN);
                Derived { verifier: salted.verifier(), salted }
            })
        });
        &DERIVED[self as usize]
    }

    pub fn salted(self) -> SaltedPassword {
        self.derived().salted.clone()
    }

    pub fn matches(self, verifier: &Verifier) -> bool {
        self.derived().verifier == *verifier
    }

    /// The verifiers for creating or updating a user.
    pub fn verifiers(self) -> Vec<PasswordVerifier> {
        vec![PasswordVerifier { mechanism: SCRAM, verifier: self.derived().verifier.clone() }]
    }
}

pub fn principal(user: &str) -> Principal {
    Principal::user(user).expect("a valid name")
}

/// Does the driver's part of a PLAIN login.
pub fn verify(credential: &Credential) -> Verdict {
    let Credential::Password(check) = credential else {
        unreachable!("no simulated client sends a token")
    };
    let is_sent = |known: &Password| known.text().as_bytes() == check.password.expose_secret();
    let password = Password::ALL.into_iter().find(is_sent);
    let is_match = |verifier: &Verifier| password.is_some_and(|known| known.matches(verifier));
    match check.verifiers.iter().position(is_match) {
        Some(verifier) => Verdict::Password { verifier },
        None => Verdict::Refused { reason: "wrong password or unknown user".into() },
    }
}
