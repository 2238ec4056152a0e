//! [`Broker`]: the driver, the admin port and the audit log writer, started and stopped together.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;

use corelog_data_directory::StartError;
use corelog_driver::audit::{AuditEvent, ChangeDescription};
use corelog_driver::config::Config;
use corelog_driver::empty_start::{self, EmptyStart};
use corelog_driver::monitor::Monitor;
use corelog_driver::{Driver, HousekeepingPin, Shutdown};

use crate::admin_port::AdminPort;
use crate::audit::AuditWriter;

/// A broker in this process. Dropping it aborts the broker. Its address and counters come from its [`Driver`].
#[derive(Debug)]
pub struct Broker {
    // This field is dropped first, so that no console request reaches a shard that is shutting down.
    admin_port: Option<AdminPort>,
    driver: Driver,
    // This field is dropped last, because the shards report events until they exit.
    audit_writer: Option<AuditWriter>,
}

impl Broker {
    /// Starts a broker and returns when all its shards have recovered and accept connections. If the broker's own host
    /// name does not resolve, waits until it does. An empty broker with `bucket.url` also waits until it can join
    /// a cluster, form one or restore one.
    ///
    /// # Errors
    /// If the host, the configuration or a data directory prevents startup. Nothing is left running in that case.
    pub fn start(mut config: Config) -> Result<Self, StartError> {
        corelog_driver::await_own_number(&mut config)?;
        if empty_start::before_start(&config)? == EmptyStart::Proceed {
            let broker = Self::launch(config.clone())?;
            if empty_start::after_start(&config, &broker)? == EmptyStart::Proceed {
                return Ok(broker);
            }
            broker.abort();
        }
        empty_start::restore_from_settings(&config)?;
        Self::launch(config)
    }

    fn launch(mut config: Config) -> Result<Self, StartError> {
        let prepared = corelog_driver::prepare(&config)?;
        if config.admin.cluster_name.is_empty() {
            config.admin.cluster_name = format!("cluster {:08x}", prepared.cluster().0 >> 96);
        }

        let monitor = Monitor::new(&config);
        let housekeeping_cores = prepared.housekeeping_cores(&config);

        // The port opens first, so that probes get responses during recovery.
        let pin = HousekeepingPin::enter(&housekeeping_cores)?;
        let admin_port =
            AdminPort::open(&config, prepared.address(), Arc::clone(&monitor), prepared.keyring())?;
        // Unpin this thread, because the driver must see all cores of the process.
        drop(pin);

        let audit = Arc::clone(monitor.audit());
        if let Some(version) = prepared.recovered_version().filter(|_| config.has_key()) {
            let recovery =
                ChangeDescription::of_cluster("recover cluster").with("metadata_version", version);
            audit.record(AuditEvent::on_host(recovery));
        }
        let driver = Driver::start(&config, prepared, monitor)?;

        let _pin = HousekeepingPin::enter(&housekeeping_cores)?;
        let audit_writer = driver.keyring().map(|keyring| {
            AuditWriter::start(config.cluster.broker_id(), driver.address(), keyring, audit)
        });
        let audit_writer = audit_writer.transpose().map_err(StartError::thread)?;
        let broker = Self { admin_port, driver, audit_writer };
        if let Some(url) = broker.console_url() {
            tracing::info!("admin port at {url}");
        }
        Ok(broker)
    }

    /// The URL of the web console, as in `http://127.0.0.1:9420/`. `None` if the admin port is disabled.
    pub fn console_url(&self) -> Option<String> {
        let address = self.admin_address()?;
        let is_https = self.driver.keyring().is_some() && !address.ip().is_loopback();
        Some(format!("{}://{address}/", if is_https { "https" } else { "http" }))
    }

    /// Address of the probes, the metrics and the console. `None` if the admin port is disabled.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_port.as_ref().map(|port| port.address)
    }

    /// Stops gracefully, like [`Driver::stop`].
    pub fn stop(self) -> Shutdown {
        drop(self.admin_port);
        if let Some(writer) = &self.audit_writer {
            writer.finish();
        }
        self.driver.stop()
    }

    /// Stops immediately, like [`Driver::abort`].
    pub fn abort(self) {
        drop(self.admin_port);
        self.driver.abort();
    }
}

impl Deref for Broker {
    type Target = Driver;

    fn deref(&self) -> &Driver {
        &self.driver
    }
}
