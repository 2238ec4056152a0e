"""The suites by name. A suite is a function that takes a `Trial`, starts its cluster and adds results."""

from . import clients, commands, connect, copier, debezium, defaults, differential, flink, go_tests, history, kafka_python, kills, librdkafka, mirror, shares, spring, streams, testssl

SUITES = {
    "short": clients.short,
    "go-clients": clients.go_clients,
    "kafka-python": kafka_python.suite,
    "franz-go": go_tests.franz_go,
    "commands": commands.suite,
    "differential": differential.suite,
    "kills": kills.suite,
    "history": history.suite,
    "defaults": defaults.suite,
    "shares": shares.suite,
    "streams": streams.suite,
    "copier": copier.suite,
    "flink": flink.suite,
    "connect": connect.suite,
    "debezium": debezium.suite,
    "mirror": mirror.suite,
    "spring": spring.suite,
    "librdkafka": librdkafka.suite,
    "sarama": go_tests.sarama,
    "testssl": testssl.suite,
}

# The suites that `--kill-every` is meant for.
SUITES_WITH_KILLS = ["franz-go", "librdkafka", "copier", "streams", "flink"]
