"""The two Kafka requests that the script sends by itself, so that preparing a suite needs no client."""

import socket
import struct

from .processes import expect

METADATA = 3
CREATE_TOPICS = 19


def _string(text):
    return struct.pack(">h", len(text)) + text.encode()


def _call(port, key, version, body):
    """Returns the body of the response."""
    request = struct.pack(">hhi", key, version, 0) + _string("judge") + body
    with socket.create_connection(("127.0.0.1", port), timeout=300) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        stream = connection.makefile("rb")
        (length,) = struct.unpack(">i", stream.read(4))
        return stream.read(length)[4:]


def count_nodes(port):
    """Returns the number of nodes that the broker lists, or 0 if it does not answer."""
    try:
        return struct.unpack_from(">i", _call(port, METADATA, 1, struct.pack(">i", 0)))[0]
    except (OSError, struct.error):
        return 0


def create_topic(port, name, partitions, configs):
    default_replicas, assignments, timeout_ms = -1, 0, 240_000
    topic = _string(name) + struct.pack(">ihii", partitions, default_replicas, assignments, len(configs))
    topic += b"".join(_string(key) + _string(value) for key, value in configs.items())
    response = _call(port, CREATE_TOPICS, 4, struct.pack(">i", 1) + topic + struct.pack(">i?", timeout_ms, False))
    (error,) = struct.unpack_from(">h", response, 8 + len(_string(name)))
    expect(error, 0, f"error code of creating the topic {name}")
