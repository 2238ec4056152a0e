//! Messages about users: their passwords and their quotas.

use super::api;
use crate::KafkaError;
use crate::codec::structs;

api!(48, DescribeClientQuotasRequest -> DescribeClientQuotasResponse, versions 0..=1, flexible from Some(1));

// The value of a quota is a float64. No response has one so far, so its bits are declared as an integer.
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
        entity: Vec<DescribeClientQuotasResponseEntity>;
        values: Vec<DescribeClientQuotasResponseValue>;
    }
    DescribeClientQuotasResponseEntity {
        entity_type: String;
        entity_name: Option<String>;
    }
    DescribeClientQuotasResponseValue {
        key: String;
        value_bits: i64;
    }
}

api!(50, DescribeUserScramCredentialsRequest -> DescribeUserScramCredentialsResponse, versions 0..=0, flexible from Some(0));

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
