//! Login messages. They have no translation because they change connection state, so `connections/src/login/` handles
//! them.

use super::api;
use crate::KafkaError;
use crate::codec::structs;

api!(17, SaslHandshakeRequest -> SaslHandshakeResponse, versions 0..=1, flexible from None);

structs! {
    SaslHandshakeRequest {
        mechanism: String;
    }
    SaslHandshakeResponse {
        error_code: KafkaError;
        mechanisms: Vec<String>;
    }
}

api!(36, SaslAuthenticateRequest -> SaslAuthenticateResponse, versions 0..=2, flexible from Some(2));

structs! {
    SaslAuthenticateRequest {
        auth_bytes: Vec<u8>;
    }
    SaslAuthenticateResponse {
        error_code: KafkaError;
        error_message: Option<String>;
        auth_bytes: Vec<u8>;
        session_lifetime_ms: i64, in 1..;
    }
}
