//! The fuzz target for the admin port. Each input is one HTTP request from an unauthenticated client.
//! `broker/testing/fuzz` runs it.

use std::io::Read;
use std::net::Ipv4Addr;

use super::host;
use super::http::Request;
use super::login::{Form, check_origin, cookie_key, cookie_name};

/// Passes an input to each parser that runs before a login. Returns whether the input contains a cookie, a password or
/// a login form.
///
/// # Panics
/// If the input reveals a bug.
pub fn run(input: &[u8]) -> bool {
    let peer = Ipv4Addr::LOCALHOST.into();
    let (first, second) = input.split_at(input.len() / 2);
    let in_pieces = Request::read(&mut first.chain(second), peer, |_| {}).ok();
    let Ok(request) = Request::read(&mut &input[..], peer, |_| {}) else { return false };
    assert!(
        in_pieces.is_some_and(|other| other.path == request.path),
        "the pieces make no difference"
    );

    _ = host::check(request.host(), &["console.example".into()]);
    _ = check_origin(&request);
    _ = corelog_admin::http::from_query::<super::api::ListQuery>(&request.query);
    // The name goes into a response header.
    assert!(cookie_name(&request).bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'));
    let authorization = request.header("authorization").and_then(|value| value.split_once(' '));
    let basic = authorization.and_then(|(_, encoded)| Form::from_basic(encoded));
    let form = request.json::<Form>();
    cookie_key(&request).is_some() || basic.is_some() || form.is_ok()
}

/// The seed inputs: one request for each kind of login.
pub fn seeds() -> Vec<Vec<u8>> {
    let requests = [
        "GET /api/topics?skip=50&name=a%20b HTTP/1.1\r\nHost: [::1]:9420\r\nCookie: a=b; \
         corelog-session-9420=c\r\n\r\n",
        "HEAD /metrics HTTP/1.0\r\nAuthorization: Basic c2hvcDpndWVzcw==\r\n\r\n",
        "POST /login HTTP/1.1\r\nHost: console.example\r\nOrigin: \
         https://console.example\r\nContent-Type: application/json; \
         charset=utf-8\r\nContent-Length: 27\r\n\r\n{\"user\":\"a\",\"password\":\"b\"}",
    ];
    requests.map(Vec::from).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_reach_their_login_and_no_damaged_byte_causes_a_panic() {
        for seed in seeds() {
            assert!(run(&seed), "{}", seed.escape_ascii());
            for at in 0..seed.len() {
                assert!(!run(&seed[..at]), "an incomplete request is refused");
                for byte in *b"\0\n %9:;=\xff" {
                    run(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
                }
            }
        }
    }
}
