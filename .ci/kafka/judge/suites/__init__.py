"""The suites by name. A suite is a function that takes a `Trial`, starts its cluster and adds results."""

from . import clients, commands, connect, differential, go_tests, kafka_python, kills, librdkafka, shares, speed, streams, testssl

SUITES = {
    "short": clients.short,
    "go-clients": clients.go_clients,
    "kafka-python": kafka_python.suite,
    "franz-go": go_tests.franz_go,
    "commands": commands.suite,
    "differential": differential.suite,
    "kills": kills.suite,
    "shares": shares.suite,
    "streams": streams.suite,
    "connect": connect.suite,
    "librdkafka": librdkafka.suite,
    "sarama": go_tests.sarama,
    "testssl": testssl.suite,
    "speed": speed.suite,
}
