//! DescribeAcls, CreateAcls and DeleteAcls. The broker has no access control, and answers as Kafka does without an
//! authorizer. Consoles and MirrorMaker expect this error, and fail if the API is missing.

use crate::message::{
    CreateAclsRequest, CreateAclsResponse, CreateAclsResponseAclCreationResult, DeleteAclsRequest,
    DeleteAclsResponse, DeleteAclsResponseFilterResult, DescribeAclsRequest, DescribeAclsResponse,
};
use crate::{Broker, KafkaError};

const REASON: &str = "this broker has no access control";

pub(super) async fn describe_acls(_: &Broker, _: DescribeAclsRequest) -> DescribeAclsResponse {
    DescribeAclsResponse {
        error_code: KafkaError::SECURITY_DISABLED,
        error_message: Some(REASON.into()),
        ..Default::default()
    }
}

pub(super) async fn create_acls(_: &Broker, request: CreateAclsRequest) -> CreateAclsResponse {
    let refused = CreateAclsResponseAclCreationResult {
        error_code: KafkaError::SECURITY_DISABLED,
        error_message: Some(REASON.into()),
    };
    CreateAclsResponse { results: vec![refused; request.creations.len()], ..Default::default() }
}

pub(super) async fn delete_acls(_: &Broker, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let refused = DeleteAclsResponseFilterResult {
        error_code: KafkaError::SECURITY_DISABLED,
        error_message: Some(REASON.into()),
        matching_acls: Vec::new(),
    };
    DeleteAclsResponse {
        filter_results: vec![refused; request.filters.len()],
        ..Default::default()
    }
}
