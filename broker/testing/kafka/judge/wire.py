"""The few Kafka requests that the script sends by itself, so that preparing a suite needs no client."""

import io
import socket
import ssl
import struct
from dataclasses import dataclass
from pathlib import Path

from .processes import expect

METADATA = 3
SASL_HANDSHAKE = 17
CREATE_TOPICS = 19
DELETE_TOPICS = 20
SASL_AUTHENTICATE = 36


@dataclass
class Login:
    """A user of a secured cluster, and the file with the cluster's authority."""

    authority: Path
    user: str
    password: str


def _string(text):
    return struct.pack(">h", len(text)) + text.encode()


def _exchange(connection, key, version, body):
    request = struct.pack(">hhi", key, version, 0) + _string("judge") + body
    connection.sendall(struct.pack(">i", len(request)) + request)
    with connection.makefile("rb") as stream:
        (length,) = struct.unpack(">i", stream.read(4))
        return stream.read(length)[4:]


def _call(port, login, key, version, body):
    """Returns the body of the response. After a failed login the broker closes the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=300) as connection:
        if not login:
            return _exchange(connection, key, version, body)
        with ssl.create_default_context(cafile=login.authority).wrap_socket(connection, server_hostname="127.0.0.1") as secured:
            plain = f"\0{login.user}\0{login.password}".encode()
            _exchange(secured, SASL_HANDSHAKE, 1, _string("PLAIN"))
            _exchange(secured, SASL_AUTHENTICATE, 0, struct.pack(">i", len(plain)) + plain)
            return _exchange(secured, key, version, body)


def count_nodes(port, login):
    """Returns the number of nodes that the broker lists, or 0 if it does not answer."""
    try:
        return struct.unpack_from(">i", _call(port, login, METADATA, 1, struct.pack(">i", 0)))[0]
    except (OSError, struct.error):
        return 0


def count_leaders(port, login, topic):
    """Returns the number of the topic's partitions for which the broker names a leader."""
    response = io.BytesIO(_call(port, login, METADATA, 1, struct.pack(">i", 1) + _string(topic)))

    def read(code):
        return struct.unpack(f">{code}", response.read(struct.calcsize(f">{code}")))

    def read_string():
        return response.read(max(read("h")[0], 0))

    for _ in range(*read("i")):
        _node, _host, _port, _rack = read("i"), read_string(), read("i"), read_string()
    _controller, _topics, _error, _name, _is_internal = *read("iih"), read_string(), read("?")

    leaders = 0
    for _ in range(*read("i")):
        _error, _partition, leader = read("hii")
        _replicas = read(f"{read('i')[0]}i")
        _in_sync_replicas = read(f"{read('i')[0]}i")
        leaders += leader >= 0
    return leaders


def create_topic(port, login, name, partitions, configs):
    default_replicas, assignments, timeout_ms = -1, 0, 240_000
    topic = _string(name) + struct.pack(">ihii", partitions, default_replicas, assignments, len(configs))
    topic += b"".join(_string(key) + _string(value) for key, value in configs.items())
    response = _call(port, login, CREATE_TOPICS, 4, struct.pack(">i", 1) + topic + struct.pack(">i?", timeout_ms, False))
    (error,) = struct.unpack_from(">h", response, 8 + len(_string(name)))
    expect(error, 0, f"error code of creating the topic {name}")


def delete_topic(port, login, name):
    timeout_ms = 240_000
    response = _call(port, login, DELETE_TOPICS, 1, struct.pack(">i", 1) + _string(name) + struct.pack(">i", timeout_ms))
    (error,) = struct.unpack_from(">h", response, 8 + len(_string(name)))
    expect(error, 0, f"error code of deleting the topic {name}")
