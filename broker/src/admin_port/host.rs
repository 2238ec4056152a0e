//! Guards against DNS rebinding. A hostile page can point its own name at this port, and the browser then lets the page
//! read the responses. Such a request carries the hostile name in its `Host` header.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::http::HttpError;

/// Accepts IP addresses, `localhost` and the allowed names, with any port.
pub fn check(host: &str, allowed: &[String]) -> Result<(), HttpError> {
    let with_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let name = with_port.map_or(host, |(name, _)| name);
    let bracketed = name.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let is_known = name.parse::<Ipv4Addr>().is_ok()
        || bracketed.is_some_and(|it| it.parse::<Ipv6Addr>().is_ok())
        || name.eq_ignore_ascii_case("localhost")
        || allowed.iter().any(|it| it.eq_ignore_ascii_case(name));
    if is_known { Ok(()) } else { Err(HttpError::UnknownHost) }
}
