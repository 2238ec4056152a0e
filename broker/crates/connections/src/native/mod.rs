//! The native protocol. `protocol/WIRE.md` describes the wire format.

pub(super) mod decode;
pub(super) mod encode;

use corelog_api::Ticket;
use corelog_protocol::frame::FrameHeader;

/// The ticket for the result of a frame.
pub(super) fn ticket_of(header: &FrameHeader) -> Ticket {
    Ticket { number: header.correlation, tag: header.kind.to_wire() }
}
