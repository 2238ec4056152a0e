//! [`FetchAnswer`]: a Fetch response whose topics can be encoded one at a time, across several turns.

use crate::codec::{DecodeError, Field, Reader, Writer};
use crate::message::FetchResponse;

pub(super) struct FetchAnswer {
    pub response: FetchResponse,
    /// The pre-encoded topics. If set, they replace the response's `responses` field.
    pub topics: Option<WrittenTopics>,
}

pub(super) struct WrittenTopics {
    pub count: usize,
    pub writer: Writer,
}

impl From<FetchResponse> for FetchAnswer {
    fn from(response: FetchResponse) -> Self {
        Self { response, topics: None }
    }
}

impl Field for FetchAnswer {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.read::<FetchResponse>().map(Self::from)
    }

    /// Encodes the fields in the same way as the declaration of [`FetchResponse`].
    fn write(&self, writer: &mut Writer) {
        let response = &self.response;
        let Some(topics) = &self.topics else { return writer.write(response) };

        writer.write(&response.throttle_time_ms);
        if writer.is_in(7..) {
            writer.write(&response.error_code);
            writer.write(&response.session_id);
        }
        writer.write_array_from(topics.count, &topics.writer);
        writer.tagged_fields(|tagged| {
            if tagged.is_in(16..) && !response.node_endpoints.is_empty() {
                tagged.add(0, &response.node_endpoints);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::memory::{Piece, Slot};

    use super::*;
    use crate::codec::Records;
    use crate::message::{
        Api, FetchRequest, FetchResponsePartition, FetchResponseTopic, encode_answer,
        encode_response,
    };

    #[test]
    fn topics_written_one_by_one_give_the_ordinary_response_in_every_version() {
        let records = Records::Stored(vec![Piece::new(Slot { index: 1, generation: 2 }, 3, 70)]);
        let partitions = vec![FetchResponsePartition { records, ..Default::default() }];
        let topic = FetchResponseTopic { topic: "orders".into(), partitions, ..Default::default() };
        let response = FetchResponse {
            throttle_time_ms: 5,
            responses: vec![topic; 2],
            node_endpoints: vec![Default::default()],
            ..Default::default()
        };

        for version in FetchRequest::VERSIONS {
            let mut writer = Writer::new(FetchRequest::version(version));
            response.responses.iter().for_each(|topic| writer.write(topic));
            let topics = Some(WrittenTopics { count: 2, writer });
            let answer = FetchAnswer { response: response.clone(), topics };

            let written = encode_answer::<FetchRequest>(version, 1, |writer| writer.write(&answer));
            let ordinary = encode_response::<FetchRequest>(&response, version, 1);
            assert_eq!(written.bytes, ordinary.bytes, "version {version}");
            assert_eq!(written.batches, ordinary.batches, "version {version}");
        }
    }
}
