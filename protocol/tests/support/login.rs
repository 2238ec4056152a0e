//! Sample messages for logins.

use corelog_protocol::message::*;

use super::{hello, hello_reply};

pub fn hello_on_behalf() -> Hello {
    Hello { on_behalf_of: Some([192, 0, 2, 7].into()), ..hello() }
}

pub fn hello_reply_login() -> HelloReply {
    HelloReply {
        proof: b"v=cHJvb2Y=".to_vec(),
        principal: "User:shop".into(),
        lifetime_ms: 3_600_000,
        ..hello_reply()
    }
}

pub fn auth_challenge() -> AuthChallenge {
    AuthChallenge { data: b"r=abcdef,s=c2FsdA==,i=4096".to_vec() }
}

pub fn auth_response() -> AuthResponse {
    AuthResponse { data: b"c=biws,r=abcdef,p=cHJvb2Y=".to_vec() }
}

pub fn reauthenticate() -> Reauthenticate {
    Reauthenticate { mechanism: "SCRAM-SHA-256".into(), credentials: b"n,,n=shop,r=abc".to_vec() }
}
