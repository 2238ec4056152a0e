//! Broker addresses, credentials and timeouts, and creating clients from them.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use corelog::cluster::{BrokerStatus, ClusterStatusReply};
use corelog::{Admin, Builder, Client, ClientCertificate, Compression, Profile, Tls};
use corelog_admin::Session;
use corelog_keys::{ClusterKey, Identity, KeyHolder};

use crate::failure::{ADDRESS_FIX, Exit, Failure, PROFILE_FIX, Result, warn};
use crate::output::{Output, show_progress};

#[derive(Clone)]
pub struct Context {
    pub broker: String,
    /// TLS settings and credentials, or None if the cluster is not secured.
    pub profile: Option<Profile>,
    pub timeout: Duration,
    /// Timeout for storing a record. None means the client's default.
    pub delivery_timeout: Option<Duration>,
}

impl Context {
    /// Connects to the cluster. Fails immediately if no address accepts connections.
    pub fn connect(&self) -> Result<Client> {
        self.connect_with(|builder| builder)
    }

    /// Like `connect`, with additional client settings.
    pub fn connect_with(&self, set: impl FnOnce(Builder) -> Builder) -> Result<Client> {
        let builder = self.builder();
        // Override the client's connect timeout only if the user has set a timeout. The CLI's default is not applied
        // here, because it is longer than the client's connect timeout.
        let builder = self.delivery_timeout.into_iter().fold(builder, Builder::connect_timeout);
        set(builder).connect().map_err(|error| match error.kind() {
            ErrorKind::InvalidInput => Failure::new(Exit::Input, error)
                .fix("use HOST:PORT, as in 127.0.0.1:7420, and separate addresses with commas"),
            ErrorKind::InvalidData => Failure::new(Exit::Input, error).fix(PROFILE_FIX),
            _ => Failure::new(Exit::Unreachable, error).fix(ADDRESS_FIX),
        })
    }

    /// The settings of a client for this context's brokers.
    pub fn builder(&self) -> Builder {
        self.credentials().address(&self.broker)
    }

    /// Connects in order to run admin operations.
    pub fn session(&self) -> Result<Session> {
        // Redriving a job sends its dead letter again. The dead letter may have fit the batch size limit only because
        // it was compressed, so compress here too.
        let client = self.connect_with(|builder| builder.compression(Compression::Zstd))?;
        Ok(Session::new(client, self.credentials(), self.timeout))
    }

    /// Connects, runs `work`, and prints the warnings that the session has collected. `of_cluster` converts a cluster
    /// error into a `Failure`.
    pub fn in_session<T>(
        &self,
        output: &Output,
        of_cluster: impl Fn(corelog::Error) -> Failure,
        work: impl FnOnce(&Session) -> corelog_admin::Result<T>,
    ) -> Result<T> {
        let session = self.session()?;
        let session = if output.json { session } else { session.with_progress(show_progress) };
        let result = work(&session);
        for warning in session.take_warnings() {
            output.warn(warning);
        }
        result.map_err(|error| Failure::of_operation(error, of_cluster))
    }

    /// Timeout for a member's final commit, or a worker's final acknowledgments. The client's default is too short for
    /// a slow failover.
    pub fn close_timeout(&self) -> Duration {
        self.delivery_timeout.unwrap_or(Duration::from_secs(30))
    }

    fn credentials(&self) -> Builder {
        let builder = Client::builder().name("corelog-cli");
        self.profile.iter().fold(builder, Builder::profile)
    }

    /// The same credentials and timeouts, for another address.
    pub fn at(&self, broker: impl ToString) -> Self {
        Self { broker: broker.to_string(), ..self.clone() }
    }

    /// The context for requests to one broker of the cluster.
    pub fn of_member(&self, cluster: &ClusterStatusReply, member: &BrokerStatus) -> Self {
        // The only broker of a cluster may be behind a proxy and not know its public address, so keep the address that
        // the user gave.
        let is_alone = cluster.brokers.len() == 1;
        if is_alone { self.clone() } else { self.at(member.address) }
    }

    /// Connects for a command that sends only admin requests.
    pub fn connect_admin(&self) -> Result<Admin> {
        Ok(self.admin(&self.connect()?))
    }

    pub fn admin(&self, client: &Client) -> Admin {
        client.admin().timeout(self.timeout)
    }
}

/// Loads the profile given by `--profile`. With `--cluster-key`, only the profile's addresses are used.
pub fn load_profile(
    path: Option<&Path>,
    cluster_key: Option<&Path>,
    json: bool,
) -> Result<Option<Profile>> {
    let loaded = path.map(Profile::load).transpose();
    let profile = loaded.map_err(|error| Failure::new(Exit::Input, error).fix(PROFILE_FIX))?;
    if let Some(warning) =
        profile.as_ref().zip(path).and_then(|(profile, path)| profile.exposure(path))
    {
        warn(json, &warning);
    }
    let Some(cluster_key) = cluster_key else { return Ok(profile) };
    let issued = ClusterKey::load(cluster_key).and_then(|key| key.issue(KeyHolder::Superuser));
    let Identity { certificate_pem, key_pem, authorities_pem, server_name } =
        issued.map_err(|error| Failure::new(Exit::Input, error))?;
    let certificate = Some(ClientCertificate { certificate_pem, key_pem, is_of_cluster_key: true });
    let tls = Some(Tls::new(authorities_pem, server_name).certificate(certificate));
    Ok(Some(profile.unwrap_or_default().tls(tls).login(None)))
}

/// The addresses to use without `--broker`.
pub fn default_addresses(profile: Option<&Profile>) -> String {
    match profile {
        Some(profile) if !profile.addresses.is_empty() => profile.addresses.join(","),
        _ => "127.0.0.1:7420".into(),
    }
}
