//! Converts a profile's login into the engine's credentials. The engine itself has no file access and no true
//! randomness.

use std::io::{self, ErrorKind};

use corelog_protocol::secret::Secret;
use corelog_protocol::text_file;

use crate::Login;
use crate::engine::{Credentials, TokenSource};

/// Fails if a token would be sent without TLS. SCRAM does not need TLS, because it does not reveal the password.
pub(super) fn of_login(login: Login, has_tls: bool) -> io::Result<Credentials> {
    let source = match login {
        Login::Password { user, password } => {
            let mut random = [0; 32];
            getrandom::fill(&mut random).map_err(|error| io::Error::other(error.to_string()))?;
            return Ok(Credentials::Password { user, password, nonce_key: Secret::new(random) });
        }
        Login::Token(_) | Login::TokenFile(_) if !has_tls => {
            let problem = "profile: a token needs TLS; add `authorities` and `server_name`";
            return Err(io::Error::new(ErrorKind::InvalidData, problem));
        }
        Login::Token(token) => TokenSource::new(move || Ok(token.clone())),
        Login::TokenFile(path) => TokenSource::new(move || match text_file::read(&path) {
            Ok(text) => Ok(text.trim().into()),
            Err(error) => Err(format!("cannot read the token file {}: {error}", path.display())),
        }),
    };
    Ok(Credentials::Token(source))
}
