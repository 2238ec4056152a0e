//! Messages about users: their passwords and their quotas.

use super::api;
use crate::KafkaError;
use crate::codec::structs;

api!(48, DescribeClientQuotasRequest -> DescribeClientQuotasResponse, versions 0..=1, flexible from Some(1));

// A quota value is a float64. It is declared as an integer holding the bits, so that messages can be compared.
structs! {
    DescribeClientQuotasRequest {
        components: Vec<DescribeClientQuotasRequestComponent>;
        strict: bool;
    }
    DescribeClientQuotasRequestComponent {
        entity_type: String;
        match_type: i8;
        match_name: Option<String>;
    }
    DescribeClientQuotasResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        entries: Option<Vec<DescribeClientQuotasResponseEntry>>;
    }
    DescribeClientQuotasResponseEntry {
        entity: Vec<ClientQuotasEntity>;
        values: Vec<DescribeClientQuotasResponseValue>;
    }
    ClientQuotasEntity {
        entity_type: String;
        entity_name: Option<String>;
    }
    DescribeClientQuotasResponseValue {
        key: String;
        value_bits: i64;
    }
}

api!(49, AlterClientQuotasRequest -> AlterClientQuotasResponse, versions 0..=1, flexible from Some(1));

structs! {
    AlterClientQuotasRequest {
        entries: Vec<AlterClientQuotasRequestEntry>;
        validate_only: bool;
    }
    AlterClientQuotasRequestEntry {
        entity: Vec<ClientQuotasEntity>;
        ops: Vec<AlterClientQuotasRequestOp>;
    }
    AlterClientQuotasRequestOp {
        key: String;
        value_bits: i64;
        remove: bool;
    }
    AlterClientQuotasResponse {
        throttle_time_ms: i32;
        entries: Vec<AlterClientQuotasResponseEntry>;
    }
    AlterClientQuotasResponseEntry {
        error_code: KafkaError;
        error_message: Option<String>;
        entity: Vec<ClientQuotasEntity>;
    }
}

api!(50, DescribeUserScramCredentialsRequest -> DescribeUserScramCredentialsResponse,
    versions 0..=0, flexible from Some(0));

structs! {
    DescribeUserScramCredentialsRequest {
        users: Option<Vec<DescribeUserScramCredentialsRequestUser>>;
    }
    DescribeUserScramCredentialsRequestUser {
        name: String;
    }
    DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32;
        error_code: KafkaError;
        error_message: Option<String>;
        results: Vec<DescribeUserScramCredentialsResponseResult>;
    }
    DescribeUserScramCredentialsResponseResult {
        user: String;
        error_code: KafkaError;
        error_message: Option<String>;
        credential_infos: Vec<DescribeUserScramCredentialsResponseCredentialInfo>;
    }
    DescribeUserScramCredentialsResponseCredentialInfo {
        mechanism: i8;
        iterations: i32;
    }
}

api!(51, AlterUserScramCredentialsRequest -> AlterUserScramCredentialsResponse, versions 0..=0, flexible from Some(0));

// A salted password is enough to log in, so this request must never be logged.
structs! {
    AlterUserScramCredentialsRequest {
        deletions: Vec<AlterUserScramCredentialsRequestDeletion>;
        upsertions: Vec<AlterUserScramCredentialsRequestUpsertion>;
    }
    AlterUserScramCredentialsRequestDeletion {
        name: String;
        mechanism: i8;
    }
    AlterUserScramCredentialsRequestUpsertion {
        name: String;
        mechanism: i8;
        iterations: i32;
        salt: Vec<u8>;
        salted_password: Vec<u8>;
    }
    AlterUserScramCredentialsResponse {
        throttle_time_ms: i32;
        results: Vec<AlterUserScramCredentialsResponseResult>;
    }
    AlterUserScramCredentialsResponseResult {
        user: String;
        error_code: KafkaError;
        error_message: Option<String>;
    }
}
