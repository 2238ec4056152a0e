//! Replaces `tls.rs` in builds without the `tls` feature. Its types are uninhabited.

use std::io::{self, ErrorKind, IoSlice};

use crate::Tls;

#[derive(Debug)]
pub(crate) enum Connector {}

#[derive(Debug)]
pub(crate) enum Cipher {}

impl Connector {
    pub(crate) fn new(_: &Tls) -> io::Result<Self> {
        let problem = "the profile needs TLS: build the crate `corelog` with its feature `tls`";
        Err(io::Error::new(ErrorKind::Unsupported, problem))
    }

    pub(crate) fn begin(&self) -> io::Result<Cipher> {
        match *self {}
    }
}

impl Cipher {
    pub(crate) fn is_established(&self) -> bool {
        match *self {}
    }

    pub(crate) fn encrypt(&self, _: &[IoSlice<'_>], _: &mut Vec<u8>) -> io::Result<usize> {
        match *self {}
    }

    #[allow(clippy::ptr_arg, reason = "the signature is that of `tls.rs`")]
    pub(crate) fn decrypt(&self, _: &[u8], _: &mut Vec<u8>) -> Result<(), String> {
        match *self {}
    }
}
