//! ApiVersions: the APIs and versions that a client may use.

use std::ops::RangeInclusive;

use super::placement::NO_NODE;
use crate::codec::Encoded;
use crate::message::{
    Api, ApiVersionsRequest, ApiVersionsResponse, ApiVersionsResponseApiVersion,
    ApiVersionsResponseFinalizedFeatureKey, ApiVersionsResponseSupportedFeatureKey, ProduceRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest, encode_response,
};
use crate::{Broker, ClientFamily, KafkaError, ids};

/// These feature levels advertise KIP-848 groups, share groups and KIP-890 transactions.
///
/// Tools treat `metadata.version` as the broker's release, and disable features if they do not recognize the level. So
/// we report the level of Kafka 4.2, the first release with all three features, rather than the newest level.
const FEATURES: [(&str, i16); 4] = [
    ("group.version", 1),
    ("metadata.version", 29),
    ("share.version", 1),
    ("transaction.version", 2),
];

pub(super) async fn api_versions(
    broker: &Broker,
    request: ApiVersionsRequest,
) -> ApiVersionsResponse {
    if let Err(error_code) = check_destination(broker, &request) {
        return ApiVersionsResponse { error_code, ..Default::default() };
    }

    let family = ClientFamily::of(&request.client_software_name, &request.client_software_version);
    broker.set_client_family(family);

    // Like Kafka, advertise Produce from version 0. Otherwise older librdkafka would not compress its batches.
    let mut api_keys = vec![announce(ProduceRequest::KEY, &(0..=*ProduceRequest::VERSIONS.end()))];
    api_keys.extend(super::TRANSLATIONS.iter().map(|api| announce(api.key, &api.versions)));
    if broker.identity().has_logins {
        api_keys.push(announce(SaslHandshakeRequest::KEY, &SaslHandshakeRequest::VERSIONS));
        api_keys.push(announce(SaslAuthenticateRequest::KEY, &SaslAuthenticateRequest::VERSIONS));
    } else {
        api_keys.retain(|api| !super::users::KEYS.contains(&api.api_key));
    }
    api_keys.sort_by_key(|api| api.api_key);

    let supported = |(name, level): (&str, i16)| ApiVersionsResponseSupportedFeatureKey {
        name: name.into(),
        min_version: level,
        max_version: level,
    };
    let finalized = |(name, level): (&str, i16)| ApiVersionsResponseFinalizedFeatureKey {
        name: name.into(),
        min_version_level: level,
        max_version_level: level,
    };
    ApiVersionsResponse {
        api_keys,
        supported_features: FEATURES.map(supported).into(),
        // The features never change.
        finalized_features_epoch: 0,
        finalized_features: FEATURES.map(finalized).into(),
        ..Default::default()
    }
}

/// The response to an ApiVersions request whose version is too new. The response uses version 0, which every client can
/// read. The client then retries.
pub(super) fn unsupported_version(correlation: i32) -> Encoded {
    let response = ApiVersionsResponse {
        error_code: KafkaError::UNSUPPORTED_VERSION,
        api_keys: vec![announce(ApiVersionsRequest::KEY, &ApiVersionsRequest::VERSIONS)],
        ..Default::default()
    };
    encode_response::<ApiVersionsRequest>(&response, 0, correlation)
}

fn announce(api_key: i16, versions: &RangeInclusive<i16>) -> ApiVersionsResponseApiVersion {
    ApiVersionsResponseApiVersion {
        api_key,
        min_version: *versions.start(),
        max_version: *versions.end(),
    }
}

/// Checks the cluster and node that the client expects at this address, if the client names them (KIP-1242).
fn check_destination(broker: &Broker, request: &ApiVersionsRequest) -> Result<(), KafkaError> {
    let (identity, view) = (broker.identity(), broker.view());
    let Some(cluster) = &request.cluster_id else {
        return if request.node_id == NO_NODE { Ok(()) } else { Err(KafkaError::INVALID_REQUEST) };
    };
    if request.node_id == NO_NODE {
        return Err(KafkaError::INVALID_REQUEST);
    }
    let is_other_node = view.own_node(identity.shard).is_some_and(|own| own.id != request.node_id);
    if *cluster != ids::cluster_name(broker.cluster()) || is_other_node {
        return Err(KafkaError::REBOOTSTRAP_REQUIRED);
    }
    Ok(())
}
