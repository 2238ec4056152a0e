//! The steps of each login mechanism. The steps have access to the users and the broker's settings, but know nothing
//! about connections or protocols.
//!
//! A login as an unknown user goes through the same steps as a login with a wrong password, because the unknown user
//! gets a decoy verifier that no password matches.

use corelog_api::Refusal;
use corelog_base::io::connection::{KeyHolder, Transport};
use corelog_base::io::time::Wall;
use corelog_base::io::verify::{Credential, Verdict};
use corelog_controller::access::{
    AccessTable, Candidate, CertificateNaming, CredentialId, candidates, password_check,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{NameError, Principal};
use corelog_protocol::sasl::{Bearer, Mechanism, Plain};
use corelog_protocol::scram::{self, ClientFirst, ScramError, ServerExchange};
use corelog_step::Cx;
use corelog_step::config::{SecurityConfig, ShardConfig};

/// Random bytes in the server's part of a nonce.
const NONCE_BYTES: usize = 18;

/// The result of a login.
#[derive(Debug)]
pub(super) struct Identity {
    /// The authenticated principal. `None` for the superuser, who has no name in the metadata.
    pub principal: Option<Principal>,
    pub proof: Proof,
}

/// The credential behind an identity. The session ends when the credential becomes invalid.
#[derive(Debug)]
pub(super) enum Proof {
    Password(CredentialId),
    Token {
        expires_at: Wall,
    },
    /// The certificate is in the connection's transport, and these naming rules derived the principal from the
    /// certificate.
    Certificate(CertificateNaming),
    ClusterKey,
}

impl Identity {
    pub fn name(&self) -> &str {
        self.principal.as_ref().map_or("superuser", Principal::as_str)
    }
}

/// The state of an attempt between two steps.
#[derive(Debug)]
pub(super) enum Stage {
    /// The client has named the mechanism. Its first message is next.
    Chosen(Mechanism),
    /// The client has received the SCRAM challenge. Its proof is next.
    Challenged(ServerExchange),
    /// The driver is checking a password against the verifiers of these credentials. The list is empty for an unknown
    /// user.
    VerifyingPassword { user: String, credentials: Vec<CredentialId> },
    /// The driver is checking a token.
    VerifyingToken { authorization_id: Option<String> },
}

impl Stage {
    pub fn awaits_message(&self) -> bool {
        matches!(self, Self::Chosen(_) | Self::Challenged(_))
    }

    /// Whether the client could use its next message to guess a secret.
    pub fn checks_secret(&self) -> bool {
        !matches!(self, Self::Chosen(Mechanism::Scram(_)))
    }
}

/// The input that triggers a login step.
pub(super) enum Input<'a> {
    Message(&'a [u8]),
    Verdict(Verdict),
}

/// The result of a successful step.
pub(super) enum Progress {
    /// Send these bytes to the client.
    Challenge(Stage, Vec<u8>),
    /// The driver must check this credential.
    Verify(Stage, Credential),
    /// The login has succeeded. The bytes are the server's final message. Only SCRAM sends such a message.
    Proved(Identity, Vec<u8>),
}

/// Why a login has failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The client has offered neither a mechanism nor a certificate.
    NoLogin,
    /// The client has named a mechanism that this connection may not use without TLS.
    TlsRequired,
    /// The client has named a mechanism that this broker does not offer.
    UnknownMechanism,
    /// The credentials are wrong. The reason is only logged, so that a client cannot tell which users exist. `user` is
    /// present only if that user exists.
    Wrong { reason: String, user: Option<Principal> },
    /// This broker does not know the current users yet.
    Recovering,
    /// The mapping rules in `tls.principal` have never been in effect, so a certificate cannot be mapped to a name.
    NamingNotInForce,
    /// This broker's metadata is corrupt or has failed, so the broker may have missed a revocation.
    MetadataLost,
    /// The driver could not check the credential now, or the user's password was set during the attempt.
    Busy,
    /// So many logins from the client's address have failed that the delay before the next attempt would be too long.
    TooManyFailures,
    /// The credentials are correct, but the principal's connection quota is used up.
    TooManyConnections,
}

impl Failure {
    pub fn wrong(reason: impl ToString) -> Self {
        Self::Wrong { reason: reason.to_string(), user: None }
    }

    /// The failure for a mechanism that is not among the [`offered`] ones.
    pub fn not_offered(transport: &Transport) -> Self {
        if *transport == Transport::Plain { Self::TlsRequired } else { Self::UnknownMechanism }
    }

    /// Whether the same login may succeed later.
    pub fn is_temporary(&self) -> bool {
        self.refusal().code.may_retry()
    }

    /// The explanation for the broker's log.
    pub fn reason(&self) -> &str {
        match self {
            Self::Wrong { reason, .. } => reason,
            failure => failure.refusal().message,
        }
    }

    /// The reply for the client.
    pub fn refusal(&self) -> Refusal {
        match self {
            Self::NoLogin => Refusal::new(
                ErrorCode::AuthRequired,
                "this broker requires a login: use the profile that `corelog user add` writes",
            ),
            Self::TlsRequired => Refusal::new(
                ErrorCode::AuthRequired,
                "this login requires TLS: use the profile that `corelog user add` writes",
            ),
            Self::UnknownMechanism => Refusal::new(
                ErrorCode::AuthFailed,
                "this broker does not offer the SASL mechanism; OAUTHBEARER needs its `[oauth]` settings",
            ),
            Self::Wrong { .. } => Refusal::new(
                ErrorCode::AuthFailed,
                "login failed: the user, password, token or certificate is wrong, or no longer valid",
            ),
            Self::Recovering => Refusal::retry_soon(
                ErrorCode::Recovering,
                "the broker does not know the current users yet: try again",
            ),
            Self::NamingNotInForce => Refusal::retry_soon(
                ErrorCode::Recovering,
                "the broker's `tls.principal` is not in effect yet: `corelog cluster status` says why",
            ),
            Self::MetadataLost => Refusal::retry_soon(
                ErrorCode::Recovering,
                "the broker's metadata is damaged: use another broker, or `corelog --cluster-key`",
            ),
            Self::Busy => Refusal::retry_soon(
                ErrorCode::Overloaded,
                "the broker cannot check the login now: try again",
            ),
            Self::TooManyConnections => Refusal {
                retry_after_ms: 1_000,
                ..Refusal::new(
                    ErrorCode::QuotaExceeded,
                    "the user has used up its connection quota on this broker",
                )
            },
            Self::TooManyFailures => Refusal::retry_soon(
                ErrorCode::Overloaded,
                "too many logins from this address have failed: try again",
            ),
        }
    }
}

/// The mechanisms that a connection may use. Without TLS only SCRAM is possible, because the other mechanisms transmit
/// the secret.
pub(super) fn offered(config: &ShardConfig, transport: &Transport) -> Vec<Mechanism> {
    let Some(security) = &config.security else { return Vec::new() };
    let has_tls = *transport != Transport::Plain;
    let is_offered = |mechanism: &Mechanism| match mechanism {
        Mechanism::Scram(_) => has_tls || security.plaintext_clients,
        Mechanism::Plain => has_tls,
        Mechanism::OauthBearer => has_tls && security.accepts_tokens,
    };
    Mechanism::ALL.into_iter().filter(is_offered).collect()
}

/// Returns the identity that the TLS handshake has proved.
pub(super) fn identify_certificate(
    cx: &Cx<'_>,
    transport: &Transport,
) -> Result<Identity, Failure> {
    match transport {
        // The superuser needs no metadata, so that an operator can log in even if the cluster has no quorum.
        Transport::ClusterKey(KeyHolder::Superuser) => {
            Ok(Identity { principal: None, proof: Proof::ClusterKey })
        }
        Transport::ClientCertificate { names, .. } => {
            check_users_are_known(cx)?;
            let naming = certificate_naming(cx).ok_or(Failure::NamingNotInForce)?;
            let principal = naming.principal_of(names).map_err(Failure::wrong)?;
            if has_password(cx, &principal) {
                return Err(Failure::wrong(format!(
                    "`tls.principal` maps the certificate {:?} to {principal}, which is a user with a password",
                    names.subject
                )));
            }
            Ok(Identity { principal: Some(principal), proof: Proof::Certificate(naming.clone()) })
        }
        Transport::Plain
        | Transport::Tls
        | Transport::ClusterKey(KeyHolder::Broker(_) | KeyHolder::AdminPort) => {
            Err(Failure::NoLogin)
        }
    }
}

pub(super) fn certificate_naming<'a>(cx: &'a Cx<'_>) -> Option<&'a CertificateNaming> {
    let state = cx.view.state();
    state.certificate_naming(state.naming_of(&cx.config.options))
}

/// Whether the principal is a user with a password. A certificate is never mapped to such a user, because otherwise the
/// certificate's CA could issue a certificate for `admin`.
pub(super) fn has_password(cx: &Cx<'_>, principal: &Principal) -> bool {
    principal.user_name().is_some_and(|name| cx.view.access().credentials(name).is_some())
}

/// Fails if the view is incomplete or dates from before this broker's startup. Such a view may contain a deleted user,
/// or may be missing an existing user.
fn check_users_are_known(cx: &Cx<'_>) -> Result<(), Failure> {
    if cx.view.is_incomplete() {
        Err(Failure::MetadataLost)
    } else if cx.is_view_caught_up() && cx.view.access().is_initialized() {
        Ok(())
    } else {
        Err(Failure::Recovering)
    }
}

fn identity(principal: Result<Principal, NameError>, proof: Proof) -> Result<Identity, Failure> {
    let principal =
        principal.map_err(|_| Failure::wrong("the credential's name cannot be a principal"))?;
    Ok(Identity { principal: Some(principal), proof })
}

/// Runs the steps of the SASL mechanisms. Each step looks the user up again, because the user may have been deleted
/// since the previous step.
pub(super) struct Authenticator<'a> {
    config: &'a ShardConfig,
    security: &'a SecurityConfig,
    access: &'a AccessTable,
    now: Wall,
}

impl<'a> Authenticator<'a> {
    pub fn new(cx: &'a Cx<'_>) -> Result<Self, Failure> {
        check_users_are_known(cx)?;
        let security = cx.config.security.as_ref().ok_or(Failure::UnknownMechanism)?;
        Ok(Self { config: cx.config, security, access: cx.view.access(), now: cx.now.wall })
    }

    /// `nonces` counts the nonces that this shard has issued.
    pub fn advance(
        &self,
        stage: Stage,
        input: Input<'_>,
        nonces: &mut u64,
    ) -> Result<Progress, Failure> {
        match (stage, input) {
            (Stage::Chosen(Mechanism::Scram(mechanism)), Input::Message(message)) => {
                *nonces += 1;
                self.challenge(mechanism, message, *nonces)
            }
            (Stage::Chosen(Mechanism::Plain), Input::Message(message)) => self.begin_plain(message),
            (Stage::Chosen(Mechanism::OauthBearer), Input::Message(message)) => {
                let Bearer { authorization_id, token } =
                    Bearer::parse(message).map_err(Failure::wrong)?;
                Ok(Progress::Verify(
                    Stage::VerifyingToken { authorization_id },
                    Credential::Token(token.into()),
                ))
            }
            (Stage::Challenged(exchange), Input::Message(message)) => {
                self.check_proof(&exchange, message)
            }
            (
                Stage::VerifyingPassword { user, credentials },
                Input::Verdict(Verdict::Password { verifier }),
            ) => {
                let id = credentials.get(verifier).ok_or_else(|| self.wrong_password(&user))?;
                // The credential was replaced during the check. The new one may have the same password.
                let current = self.access.credentials(&user);
                if current.and_then(|current| current.valid_until(*id)).is_none() {
                    return Err(Failure::Busy);
                }
                let identity = identity(Principal::user(&user), Proof::Password(*id))?;
                Ok(Progress::Proved(identity, Vec::new()))
            }
            (
                Stage::VerifyingToken { authorization_id },
                Input::Verdict(Verdict::Token { subject, expires_at }),
            ) => {
                if authorization_id.is_some_and(|id| id != subject) {
                    return Err(Failure::wrong(
                        "the authorization id differs from the token's subject",
                    ));
                }
                let identity = identity(Principal::token(&subject), Proof::Token { expires_at })?;
                Ok(Progress::Proved(identity, Vec::new()))
            }
            (Stage::VerifyingPassword { user, .. }, Input::Verdict(Verdict::Refused { .. })) => {
                Err(self.wrong_password(&user))
            }
            (_, Input::Verdict(Verdict::Refused { reason })) => Err(Failure::wrong(reason)),
            (_, Input::Verdict(Verdict::Busy)) => Err(Failure::Busy),
            _ => Err(Failure::wrong("a message out of order")),
        }
    }

    fn challenge(
        &self,
        mechanism: scram::Mechanism,
        message: &[u8],
        nonce: u64,
    ) -> Result<Progress, Failure> {
        let first = ClientFirst::parse(message).map_err(Failure::wrong)?;
        let (broker, shard) =
            (self.config.broker.0.to_le_bytes(), self.config.shard.0.to_le_bytes());
        let random = self.config.secret.derive(&[b"nonce", &broker, &shard, &nonce.to_le_bytes()]);
        // The current and the previous password share their salt.
        let candidates = self.candidates(mechanism, first.user());
        let verifier =
            &candidates.first().ok_or_else(|| self.wrong_password(first.user()))?.verifier;
        let exchange = ServerExchange::start(
            mechanism,
            first,
            &verifier.salt,
            verifier.iterations,
            &random[..NONCE_BYTES],
        );
        let challenge = exchange.challenge().to_vec();
        Ok(Progress::Challenge(Stage::Challenged(exchange), challenge))
    }

    fn check_proof(&self, exchange: &ServerExchange, message: &[u8]) -> Result<Progress, Failure> {
        let candidates = self.candidates(exchange.mechanism(), exchange.user());
        // The salt has changed since the challenge, so even the right password would give a wrong proof.
        if !candidates.iter().any(|candidate| exchange.has_salt_of(&candidate.verifier)) {
            return Err(Failure::Busy);
        }
        for Candidate { id, verifier } in candidates {
            match (exchange.finish(message, &verifier), id) {
                (Ok(proof), Some(id)) => {
                    let identity = identity(Principal::user(exchange.user()), Proof::Password(id))?;
                    return Ok(Progress::Proved(identity, proof));
                }
                (Ok(_), None) | (Err(ScramError::ClientProof), _) => {}
                (Err(error), _) => return Err(Failure::wrong(error)),
            }
        }
        Err(self.wrong_password(exchange.user()))
    }

    fn begin_plain(&self, message: &[u8]) -> Result<Progress, Failure> {
        let Plain { user, password } = Plain::parse(message).map_err(Failure::wrong)?;
        let secret = &self.security.cluster_secret;
        let (check, credentials) = password_check(secret, self.access, self.now, user, password);
        Ok(Progress::Verify(
            Stage::VerifyingPassword { user: user.into(), credentials },
            Credential::Password(check),
        ))
    }

    fn candidates(&self, mechanism: scram::Mechanism, user: &str) -> Vec<Candidate> {
        candidates(&self.security.cluster_secret, self.access, self.now, mechanism, user)
    }

    /// Builds the failure for a wrong password. Includes the user name only if the user exists, because an unknown name
    /// may be a password typed into the wrong field.
    fn wrong_password(&self, user: &str) -> Failure {
        match self.access.credentials(user) {
            Some(_) => Failure::Wrong {
                reason: format!("wrong password of user {user}"),
                user: Principal::user(user).ok(),
            },
            None => Failure::wrong("unknown user"),
        }
    }
}
