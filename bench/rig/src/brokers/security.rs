//! Secures the brokers of a measurement with a cluster key, and creates a user for the load.

use std::time::Duration;

use anyhow::Result;
use corelog::access::{
    AccessEdit, BuiltInRole, Membership, Operation, Pattern, Principal, ResourceKind, Rule,
};
use corelog::{Builder, Client, Login, Profile, Tls};
use corelog_broker::keys::{ClusterKey, random_bytes};

use super::Brokers;

const ADMIN: &str = "admin";
const USER: &str = "bench";

/// Timeout for one attempt to log in to a starting broker.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(5);

impl Brokers {
    /// Gives all brokers a new cluster key. Call it before the first start.
    pub fn secure(&mut self) -> Result<()> {
        let password = random_password();
        let key = ClusterKey::generate(ADMIN, &password.as_str().into())?;
        let path = self.folder.join("cluster.key");
        std::fs::create_dir_all(&self.folder)?;
        key.save(&path)?;
        self.nodes.iter_mut().for_each(|node| node.config.security.key.clone_from(&path));
        let (authorities_pem, server_name) = (key.authorities_pem(), key.server_name().to_owned());
        self.admin_profile = Some(
            Profile::default()
                .tls(Some(Tls::new(authorities_pem, server_name)))
                .login(Some(Login::password(ADMIN, password))),
        );
        Ok(())
    }

    /// Sets the admin profile for brokers that were secured by `corelogd init`. The rig keeps its own list of their
    /// addresses.
    pub fn set_admin_profile(&mut self, profile: Profile) {
        self.admin_profile = Some(profile.addresses(Vec::new()));
    }

    /// Returns the profile for the load. If the brokers have no key, the profile is empty. Otherwise this creates a
    /// user with ordinary ACL rules. An admin would skew the results, because its permission checks are cheaper.
    pub fn add_load_user(&self) -> Result<Profile> {
        let Some(admin) = &self.admin_profile else { return Ok(Profile::default()) };
        let (member, password) = (Principal::user(USER)?, random_password());
        let allow = |operation| {
            AccessEdit::AddRule(Rule::allow(
                member.clone(),
                operation,
                ResourceKind::Topic,
                Pattern::from_text("*"),
            ))
        };
        let mut edits = [Operation::Create, Operation::Write, Operation::Read].map(allow).to_vec();
        edits.push(AccessEdit::AddMember(Membership {
            role: BuiltInRole::Monitor.principal(),
            member,
        }));
        self.admin_client()?.admin().create_user(USER, &password, &edits)?;
        Ok(admin.clone().login(Some(Login::password(USER, password))))
    }

    /// A client with all permissions.
    pub fn admin_client(&self) -> Result<Client> {
        Ok(self.client_builder().connect()?)
    }

    /// The settings of [`Self::admin_client`], for a client that needs additional settings.
    pub fn client_builder(&self) -> Builder {
        let builder = Client::builder().profile(&self.admin_profile.clone().unwrap_or_default());
        self.addresses().into_iter().fold(builder, Builder::address)
    }

    /// Whether the broker completes a hello. If the broker has a key, the hello includes a login.
    pub(super) fn answers(&self, at: usize) -> bool {
        let address = self.network.address(at);
        let Some(profile) = &self.admin_profile else {
            return crate::load::admin::Admin::connect(address).is_ok();
        };
        let client = Client::builder().address(address).profile(profile).connect();
        client.is_ok_and(|client| client.admin().timeout(LOGIN_TIME_MAX).login().is_ok())
    }
}

fn random_password() -> String {
    format!("{:032x}", u128::from_le_bytes(random_bytes()))
}
