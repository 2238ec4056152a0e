//! DescribeUserScramCredentials and AlterUserScramCredentials, which `kafka-configs.sh --entity-type users` sends.

use std::collections::BTreeMap;

use corelog_api::AdminRequest;
use corelog_controller::Credentials;
use corelog_protocol::access::{Operation, check_user_name};
use corelog_protocol::message::{AccessChange, AccessEdit, PasswordVerifier};
use corelog_protocol::scram::{Mechanism, Verifier};

use super::acls::require_on_cluster;
use super::changes::{Failure, confirmed_view, error_of, make_changes, repeated};
use crate::message::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsRequestUpsertion,
    AlterUserScramCredentialsResponse, AlterUserScramCredentialsResponseResult, Api,
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResponseCredentialInfo, DescribeUserScramCredentialsResponseResult,
};
use crate::{Broker, KafkaError};

/// The password APIs. Only a broker with a cluster key advertises them.
pub(super) const KEYS: [i16; 2] =
    [DescribeUserScramCredentialsRequest::KEY, AlterUserScramCredentialsRequest::KEY];

/// Estimated memory for one user in a response.
const RESULT_BYTES: usize = 512;

pub(super) async fn describe_user_scram_credentials(
    broker: &Broker,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let names = request.users.into_iter().flatten().map(|user| user.name).collect();
    match describe_users(broker, names).await {
        Ok(results) => DescribeUserScramCredentialsResponse { results, ..Default::default() },
        Err(Failure { code, message }) => DescribeUserScramCredentialsResponse {
            error_code: code,
            error_message: Some(message),
            ..Default::default()
        },
    }
}

/// Describes each named user once, or all users if the request names none.
async fn describe_users(
    broker: &Broker,
    mut names: Vec<String>,
) -> Result<Vec<DescribeUserScramCredentialsResponseResult>, Failure> {
    require_on_cluster(broker, Operation::Describe)?;
    let view = confirmed_view(broker).await?;
    if names.is_empty() {
        names.extend(view.access().users().map(|(name, _)| name.to_owned()));
    }
    broker.reserve(names.len().saturating_mul(RESULT_BYTES)).await;

    let duplicates = repeated(names.iter().cloned());
    names.sort_unstable();
    names.dedup();
    let infos_of = |credentials: &Credentials| {
        let passwords = credentials.describe(broker.now().wall).into_iter();
        passwords.map(|password| DescribeUserScramCredentialsResponseCredentialInfo {
            mechanism: password.mechanism.to_wire().cast_signed(),
            iterations: password.iterations.cast_signed(),
        })
    };

    let mut results = Vec::new();
    for user in names {
        let found = match view.access().credentials(&user) {
            _ if duplicates.contains(&user) => Err(duplicate()),
            Some(credentials) => Ok(credentials),
            None => Err(Failure::new(KafkaError::RESOURCE_NOT_FOUND, "no user has this name")),
        };
        let credential_infos = found.iter().copied().flat_map(infos_of).collect();
        let (error_code, error_message) = error_of(found);
        results.push(DescribeUserScramCredentialsResponseResult {
            user,
            error_code,
            error_message,
            credential_infos,
        });
    }
    Ok(results)
}

/// Handles each user separately, with its own change and its own result.
pub(super) async fn alter_user_scram_credentials(
    broker: &Broker,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let allowed = require_on_cluster(broker, Operation::Alter);
    let count = request.deletions.len() + request.upsertions.len();
    broker.reserve(count.saturating_mul(RESULT_BYTES)).await;

    let mut users: BTreeMap<&str, Vec<Alteration<'_>>> = BTreeMap::new();
    for deletion in &request.deletions {
        let alteration = Alteration { mechanism: deletion.mechanism, upsertion: None };
        users.entry(&deletion.name).or_default().push(alteration);
    }
    for upsertion in &request.upsertions {
        let alteration = Alteration { mechanism: upsertion.mechanism, upsertion: Some(upsertion) };
        users.entry(&upsertion.name).or_default().push(alteration);
    }

    let changes = users
        .iter()
        .map(|(name, alterations)| allowed.clone().and_then(|()| change_of(name, alterations)));
    let mut response = AlterUserScramCredentialsResponse::default();
    for (&user, result) in users.keys().zip(make_changes(broker, changes).await) {
        let (error_code, error_message) = error_of(result);
        response.results.push(AlterUserScramCredentialsResponseResult {
            user: user.into(),
            error_code,
            error_message,
        });
    }
    response
}

/// A change to one user's password for one mechanism.
struct Alteration<'a> {
    mechanism: i8,
    /// The new password's credentials, or `None` if the password is being deleted.
    upsertion: Option<&'a AlterUserScramCredentialsRequestUpsertion>,
}

fn change_of(name: &str, alterations: &[Alteration<'_>]) -> Result<AdminRequest, Failure> {
    check_user_name(name).map_err(|error| unacceptable(error.rule))?;
    if !repeated(alterations.iter().map(|alteration| alteration.mechanism)).is_empty() {
        return Err(duplicate());
    }
    let mut edits = Vec::new();
    for alteration in alterations {
        let Some(mechanism) = Mechanism::from_wire(alteration.mechanism.cast_unsigned()) else {
            let message = "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512";
            return Err(Failure::new(KafkaError::UNSUPPORTED_SASL_MECHANISM, message));
        };
        let name = name.to_owned();
        edits.push(match alteration.upsertion {
            Some(upsertion) => {
                AccessEdit::SetVerifier { name, verifier: verifier_of(mechanism, upsertion)? }
            }
            None => AccessEdit::RemoveVerifier { name, mechanism },
        });
    }
    Ok(AdminRequest::call(AccessChange { edits }))
}

/// Derives the verifier from a salted password. The client has already run PBKDF2, so this takes only three hashes. The
/// salted password itself is not stored.
fn verifier_of(
    mechanism: Mechanism,
    upsertion: &AlterUserScramCredentialsRequestUpsertion,
) -> Result<PasswordVerifier, Failure> {
    let AlterUserScramCredentialsRequestUpsertion { salted_password, salt, iterations, .. } =
        upsertion;
    if salted_password.len() != mechanism.key_bytes() {
        return Err(unacceptable(
            "the salted password does not have the length of the mechanism's hash",
        ));
    }
    let verifier = Verifier::from_salted_password(
        mechanism,
        salted_password,
        salt,
        iterations.cast_unsigned(),
    );
    verifier.check(mechanism).map_err(|error| unacceptable(&error.to_string()))?;
    Ok(PasswordVerifier { mechanism, verifier })
}

fn unacceptable(message: &str) -> Failure {
    Failure::new(KafkaError::UNACCEPTABLE_CREDENTIAL, message)
}

fn duplicate() -> Failure {
    Failure::new(KafkaError::DUPLICATE_RESOURCE, "the request names this user's password twice")
}
