//! Limits log lines about conditions that last, and that every request of a client meets again.

use corelog_base::log_limit::OncePerMinute;

#[derive(Debug, Default)]
pub(crate) struct Warnings {
    pub connection_limit: OncePerMinute,
    pub denial: OncePerMinute,
    pub failed_login: OncePerMinute,
    pub full_disk: OncePerMinute,
    pub kafka_disconnect: OncePerMinute,
    pub quota: OncePerMinute,
}
