use super::*;
use crate::KafkaError;
use crate::message::*;

const CLASSIC: Version = Version { number: 0, is_flexible: false };
const FLEXIBLE: Version = Version { number: 0, is_flexible: true };

fn read<T: Field>(bytes: &[u8], version: Version) -> Result<T, DecodeError> {
    Reader::new(bytes, version, 1 << 20).read()
}

fn metadata_request(name: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
    MetadataRequest { topics: Some(vec![topic]), ..Default::default() }
}

#[test]
fn request_has_the_bytes_of_the_protocol_guide_before_and_after_it_became_flexible() {
    let request = metadata_request("t");
    let header = |len, version| vec![0, 0, 0, len, 0, 3, 0, version, 0, 0, 0, 7, 0, 1, b'c'];
    let classic = [header(19, 4), vec![0, 0, 0, 1, 0, 1, b't', 1]].concat();
    let flexible = [header(20, 9), vec![0, 2, 2, b't', 0, 1, 0, 0, 0]].concat();
    for (version, bytes) in [(4, classic), (9, flexible)] {
        assert_eq!(encode_request(&request, version, 7, "c"), bytes);
        let (header, decoded) = decode_request::<MetadataRequest>(&bytes[4..], 1 << 10).unwrap();
        assert_eq!((header.correlation, header.client_id.as_str()), (7, "c"));
        assert_eq!(decoded, request);
    }
}

#[test]
fn response_to_api_versions_has_no_tagged_fields_in_its_header() {
    let response = ApiVersionsResponse { error_code: KafkaError(35), ..Default::default() };
    let bytes = encode_response::<ApiVersionsRequest>(&response, 3, 7).bytes;
    assert_eq!(bytes, [0, 0, 0, 12, 0, 0, 0, 7, 0, 35, 1, 0, 0, 0, 0, 0]);
}

#[test]
fn tagged_field_is_sent_only_in_its_versions_and_if_it_differs_from_its_default() {
    let response = ApiVersionsResponse { finalized_features_epoch: 5, ..Default::default() };
    let round_trip = |version| {
        let bytes = encode_response::<ApiVersionsRequest>(&response, version, 0).bytes;
        decode_response::<ApiVersionsRequest>(&bytes[4..], version).unwrap().1
    };
    assert_eq!(round_trip(3), response);
    assert_eq!(round_trip(2), ApiVersionsResponse::default());
}

#[test]
fn unknown_tagged_fields_are_skipped() {
    let bytes = [0, 0, 0, 1, 0, 0, 0, 2, 2, 9, 1, 0xff, 0xac, 0x02, 0];
    let leader = LeaderIdAndEpoch { leader_id: 1, leader_epoch: 2 };
    assert_eq!(read(&bytes, FLEXIBLE), Ok(leader));
}

#[test]
fn null_is_refused_in_the_versions_that_forbid_it() {
    let null = [0xff; 4];
    let all_topics = MetadataRequest { topics: None, ..Default::default() };
    assert_eq!(read(&null, Version { number: 1, ..CLASSIC }), Ok(all_topics));
    assert_eq!(read::<MetadataRequest>(&null, CLASSIC), Err(DecodeError::UnexpectedNull));
}

#[test]
fn claimed_length_beyond_the_message_allocates_nothing() {
    assert_eq!(read::<Vec<i64>>(&[0x7f, 0xff, 0xff, 0xff], CLASSIC), Err(DecodeError::Truncated));
    let longest = [0xff, 0xff, 0xff, 0xff, 0x0f];
    assert_eq!(read::<Vec<u8>>(&longest, FLEXIBLE), Err(DecodeError::Truncated));
    assert_eq!(read::<Vec<u8>>(&[0xff; 6], FLEXIBLE), Err(DecodeError::Varint));
}

#[test]
fn small_elements_that_decode_into_large_structs_are_charged_before_they_are_read() {
    let mut request = metadata_request("");
    request.topics = request.topics.map(|topics| vec![topics[0].clone(); 10_000]);
    let bytes = encode_request(&request, 1, 0, "");
    assert!(bytes.len() < 21_000);
    assert_eq!(decode_request::<MetadataRequest>(&bytes[4..], 100_000), Err(DecodeError::TooLarge));
    assert!(decode_request::<MetadataRequest>(&bytes[4..], 1_000_000).is_ok());
}

#[test]
fn text_that_is_too_long_is_cut_between_two_characters() {
    let encoded = Writer::message(CLASSIC, |writer| writer.write(&"é".repeat(20_000)));
    assert_eq!(read::<String>(&encoded.bytes[4..], CLASSIC), Ok("é".repeat(16_383)));
}
