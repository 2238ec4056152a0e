//! Encodes requests and decodes replies. Rejects replies that a correct broker never sends.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{
    ErrorReply, HelloReply, OffsetsAnswer, OffsetsReply, PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN, TopicDescribe, TopicDescribeReply, TopicInfo,
};

use crate::Refusal;

/// Describes how a broker violated the protocol, for logging.
pub(crate) type ProtocolViolation = &'static str;

pub(crate) fn hello_reply(
    kind: FrameKind,
    control: &[u8],
) -> Result<HelloReply, ProtocolViolation> {
    if kind != FrameKind::HelloReply {
        return Err("answer to the hello is of the wrong kind");
    }
    let hello = HelloReply::decode(control).map_err(|_| "malformed hello")?;
    if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION_MAX).contains(&hello.version) {
        return Err("protocol version that was not offered");
    }
    Ok(hello)
}

pub(crate) fn refusal(control: &[u8]) -> Result<Refusal, ProtocolViolation> {
    let error = ErrorReply::decode(control).map_err(|_| "malformed error")?;
    Ok(Refusal {
        code: error.code,
        retry_after_ms: error.retry_after_ms,
        message: error.message.into_boxed_str(),
        denial: error.denial.map(Box::new),
    })
}

pub(crate) fn describe(correlation: u64, name: &str, out: &mut Vec<u8>) {
    TopicDescribe { name: name.to_owned() }.encode(correlation, out);
}

pub(crate) fn describe_reply(
    kind: FrameKind,
    control: &[u8],
) -> Result<TopicInfo, ProtocolViolation> {
    if kind != FrameKind::TopicDescribeReply {
        return Err("answer of the wrong kind");
    }
    let reply = TopicDescribeReply::decode(control).map_err(|_| "malformed topic description")?;
    Ok(reply.topic)
}

pub(crate) fn offsets_reply(
    kind: FrameKind,
    control: &[u8],
) -> Result<OffsetsAnswer, ProtocolViolation> {
    if kind != FrameKind::OffsetsReply {
        return Err("answer of the wrong kind");
    }
    let reply = OffsetsReply::decode(control).map_err(|_| "malformed offsets")?;
    match <[OffsetsAnswer; 1]>::try_from(reply.partitions) {
        Ok([answer]) if answer.log_start <= answer.committed_end || answer.error.is_some() => {
            Ok(answer)
        }
        _ => Err("offsets of another partition"),
    }
}
