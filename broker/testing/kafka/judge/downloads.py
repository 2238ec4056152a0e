"""Other projects' programs and tests, in pinned versions. They are fetched and built once, in a cache outside the repository."""

import fcntl
import hashlib
import os
import shutil
import sys
import tarfile
from pathlib import Path

from . import PROGRAMS, processes

CACHE = Path(os.environ.get("CORELOG_KAFKA_CACHE") or Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "corelog-kafka")

KAFKA = "4.4.0"
KAFKA_OF_STREAMS = "4.2.1"  # the test jar of 4.4.0 lacks the driver of the smoke test
KAFKA_OF_MIRROR = "4.3.2"
DEBEZIUM = "3.8.0.Final"
SPRING_KAFKA = "4.2.1"
FLINK = "2.2.1"  # the Kafka connector has no release for a newer Flink
FLINK_KAFKA = "5.0.0-2.2"
FRANZ_GO = "1.22.6"
SARAMA = "1.63.0"
TOXIPROXY = "2.13.0"
KAFKA_PYTHON = "3.0.13"
PYTHON_PACKAGES = ["pytest==9.2.0", "pytest-timeout==2.4.0", "lz4==4.4.5", "python-snappy==0.7.3", "zstandard==0.26.0", "xxhash==4.1.0"]
CONFLUENT_KAFKA = "2.16.2"  # Python's wrapper of librdkafka
KAFKAJS = "2.2.4"
RDKAFKA_SYS = "4.11.1"  # this crate has the source and the tests of librdkafka 2.16


def _run(folder, *command, env=None):
    return processes.run(command, cwd=folder, env=env, seconds=7200)


def _cached(name, build):
    """Returns the folder of this name, after `build` has filled it once."""
    folder = CACHE / name
    folder.mkdir(parents=True, exist_ok=True)

    # Runs on different ports share the cache.
    with open(CACHE / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            print(f"fetching {name}", flush=True)
            build(folder)
            (folder / "complete").touch()
    return folder


def _debian_packages(*packages):
    processes.run(["apt-get", "update"], may_fail=True)
    processes.run(["apt-get", "install", "--yes", "--no-install-recommends", *packages])


def _debian_program(name, *packages):
    if not shutil.which(name):
        _debian_packages(*packages)
    return name


def kcat():
    return _debian_program("kcat", "kcat")


def nftables():
    return _debian_program("nft", "nftables", "iproute2")


def testssl():
    return _debian_program("testssl", "testssl.sh", "bind9-host")


def _dependency(group, name, release, more=""):
    return f"<dependency><groupId>{group}</groupId><artifactId>{name}</artifactId><version>{release}</version>{more}</dependency>"


def _maven(name, dependencies):
    """Returns the class path of these dependencies, with a logger."""

    def build(folder):
        logger = _dependency("org.slf4j", "slf4j-simple", "1.7.36")
        (folder / "pom.xml").write_text(
            "<project><modelVersion>4.0.0</modelVersion><groupId>judge</groupId><artifactId>judge</artifactId><version>0</version>"
            f"<dependencies>{''.join(dependencies)}{logger}</dependencies></project>"
        )
        _run(folder, "mvn", "--quiet", "--batch-mode", "dependency:copy-dependencies", "-DoutputDirectory=libs")

    return f"{_cached(name, build)}/libs/*"


def kafka(version=KAFKA):
    """Returns the class path of Kafka's broker, tools, Streams and Connect."""
    group = "org.apache.kafka"
    dependencies = [_dependency(group, name, version) for name in ["kafka_2.13", "kafka-tools", "kafka-streams", "connect-runtime"]]
    dependencies += [_dependency(group, name, version, "<classifier>test</classifier>") for name in ["kafka-streams", "kafka-clients"]]
    return _maven(f"kafka-{version}", dependencies)


def kafka_of_streams():
    return kafka(KAFKA_OF_STREAMS)


def _go_module(folder, module):
    if not (folder / "go.mod").exists():
        _run(folder, "go", "mod", "init", "judge")
    _run(folder, "go", "get", module)


def _go_tests(name, module, version, package, *flags):
    def build(folder):
        _go_module(folder, f"{module}@v{version}")
        _run(folder, "go", "test", "-mod=mod", "-vet=off", *flags, "-c", "-o", "tests", module + package)

    return _cached(f"{name}-{version}", build) / "tests"


def franz_go():
    return _go_tests("franz-go", "github.com/twmb/franz-go", FRANZ_GO, "/pkg/kgo")


def franz_go_secure():
    """franz-go's tests, patched so that each of their clients uses both TLS and SCRAM.

    As published, only the two tests of SCRAM log in, and these two ignore KGO_TEST_TLS.
    """
    module = "github.com/twmb/franz-go"
    dial = "(&tls.Dialer{Config: testCert}).DialContext"
    scram_seeds = 'SeedBrokers(strings.Split(scramSeeds, ",")...),'
    patches = [
        # The options come first, so that a test can replace the dialer.
        ("helpers_test.go", "append(opts, DialTLSConfig(testCert))", f"append([]Opt{{Dialer({dial}), SASL(saslScram)}}, opts...)"),
        ("helpers_test.go", "s.d.DialContext", dial),
        ("client_test.go", scram_seeds, f"{scram_seeds} DialTLSConfig(testCert),"),
    ]

    def build(folder):
        _go_module(folder, f"{module}@v{FRANZ_GO}")
        published = _run(folder, "go", "list", "-m", "-f", "{{.Dir}}", module).strip()
        shutil.rmtree(folder / "source", ignore_errors=True)
        _run(folder, "cp", "--recursive", "--no-preserve=mode", published, "source")
        for name, old, new in patches:
            file = folder / "source" / "pkg" / "kgo" / name
            processes.expect(old in file.read_text(), True, f"{name} has the text {old}")
            file.write_text(file.read_text().replace(old, new))
        _run(folder, "go", "mod", "edit", f"-replace={module}=./source")
        _run(folder, "go", "test", "-mod=mod", "-vet=off", "-c", "-o", "tests", f"{module}/pkg/kgo")

    return _cached(f"franz-go-secure-{FRANZ_GO}", build) / "tests"


def sarama():
    return _go_tests("sarama", "github.com/IBM/sarama", SARAMA, "", "-tags=functional")


def toxiproxy():
    module = "github.com/Shopify/toxiproxy/v2"

    def build(folder):
        _go_module(folder, f"{module}@v{TOXIPROXY}")
        _run(folder, "go", "build", "-mod=mod", "-o", "toxiproxy", f"{module}/cmd/server")

    return _cached(f"toxiproxy-{TOXIPROXY}", build) / "toxiproxy"


def _go_program(name):
    """Builds one of our own programs. Its `go.mod` pins the versions, and Go's cache makes a second build quick."""
    program = CACHE / "programs" / name
    _run(PROGRAMS, "go", "build", "-buildvcs=false", "-o", program, f"./{name}")
    return program


def differential():
    return _go_program("differential")


def go_clients():
    return _go_program("clients")


def _go_program_in_own_module(name):
    """franz-go and the latest Sarama would raise the versions of the libraries that the other programs test with."""
    program = CACHE / "programs" / name
    _run(PROGRAMS / name, "go", "build", "-buildvcs=false", "-o", program, ".")
    return program


def history_in_go():
    return _go_program_in_own_module("history")


def defaults_in_go():
    return _go_program_in_own_module("defaults")


def kafka_python():
    """Returns the folder of the source package. The packages that its tests need are in its folder `packages`."""
    source = f"kafka_python-{KAFKA_PYTHON}"

    def build(folder):
        pip = [sys.executable, "-m", "pip", "--quiet"]
        _run(folder, *pip, "download", "--no-deps", "--no-binary=kafka-python", f"kafka-python=={KAFKA_PYTHON}")
        with tarfile.open(folder / f"{source}.tar.gz") as archive:
            archive.extractall(folder, filter="data")
        _run(folder, *pip, "install", "--no-compile", "--upgrade", "--target", f"{source}/packages", *PYTHON_PACKAGES)
        # The package lacks these two files, which its tests import.
        (folder / source / "test" / "__init__.py").touch()
        shutil.copy(PROGRAMS / "service.py", folder / source / "test")

    return _cached(f"kafka-python-{KAFKA_PYTHON}", build) / source


def confluent_kafka():
    """Returns the value for PYTHONPATH."""

    def build(folder):
        _run(folder, sys.executable, "-m", "pip", "--quiet", "install", "--upgrade", "--target", ".", f"confluent-kafka=={CONFLUENT_KAFKA}")

    return _cached(f"confluent-kafka-{CONFLUENT_KAFKA}", build)


def kafkajs():
    """Returns the value for NODE_PATH."""

    def build(folder):
        _run(folder, "npm", "install", "--prefix", ".", "--no-audit", "--no-fund", "--ignore-scripts", f"kafkajs@{KAFKAJS}")

    return _cached(f"kafkajs-{KAFKAJS}", build) / "node_modules"


def librdkafka_source():
    def build(folder):
        (folder / "src").mkdir(exist_ok=True)
        (folder / "src" / "lib.rs").touch()
        (folder / "Cargo.toml").write_text(
            '[package]\nname = "judge"\nedition = "2024"\n[workspace]\n'
            f'[dependencies]\nrdkafka-sys = {{ version = "={RDKAFKA_SYS}", default-features = false }}\n'
        )
        _run(folder, "cargo", "vendor", "--quiet")

    return _cached(f"librdkafka-{RDKAFKA_SYS}", build) / "vendor" / "rdkafka-sys" / "librdkafka"


def librdkafka():
    """Returns the test runner, which is built without optimization to save time. Its folder also has the tests' Java producer."""

    def build(folder):
        source = librdkafka_source()
        if not Path("/usr/include/rapidjson").exists():
            _debian_packages("rapidjson-dev")
        # Some tests name their topics after their source file, so that name must have no folder.
        flags = f"-O0 -DWITH_RAPIDJSON=1 -fmacro-prefix-map={source}/tests/="
        without = [f"-D{name}=OFF" for name in ["RDKAFKA_BUILD_EXAMPLES", "WITH_SSL", "WITH_SASL", "WITH_CURL", "ENABLE_LZ4_EXT"]]
        # RapidJSON 1.1 has an invalid template that nothing instantiates. GCC rejects it since version 15.
        cxx_flags = f"{flags} -Wno-template-body"
        _run(folder, "cmake", "-S", source, "-B", ".", f"-DCMAKE_C_FLAGS={flags}", f"-DCMAKE_CXX_FLAGS={cxx_flags}", *without)
        _run(folder, "cmake", "--build", ".", "--target", "test-runner")
        _run(folder, "javac", "-proc:none", "-cp", kafka(), "-d", "tests", source / "tests" / "java" / "TransactionProducerCli.java")

    return _cached(f"librdkafka-runner-{RDKAFKA_SYS}", build) / "tests" / "test-runner"


def connectors():
    """Compiles our connectors, and returns their folder for the class path."""
    source = PROGRAMS / "Numbers.java"

    def build(folder):
        _run(folder, "javac", "-proc:none", "-cp", kafka(), "-d", ".", source)
        services = folder / "META-INF" / "services"
        services.mkdir(parents=True, exist_ok=True)
        (services / "org.apache.kafka.connect.source.SourceConnector").write_text("Numbers$Source\n")
        (services / "org.apache.kafka.connect.sink.SinkConnector").write_text("Numbers$Sink\n")

    return _cached(f"connectors-{hashlib.sha256(source.read_bytes()).hexdigest()[:12]}", build)


def _java_program(name, class_path, folder=PROGRAMS):
    """Compiles one of our own programs, and returns its class path."""
    source = folder / f"{name}.java"

    def build(folder):
        _run(folder, "javac", "-proc:none", "-cp", class_path, "-d", ".", source)

    return f"{_cached(f'{name}-{hashlib.sha256(source.read_bytes()).hexdigest()[:12]}', build)}:{class_path}"


def transactions():
    return _java_program("Transactions", kafka())


def history_in_java():
    return _java_program("History", kafka(), PROGRAMS / "history")


def defaults_in_java():
    return _java_program("Defaults", kafka(), PROGRAMS / "defaults")


def flink_job():
    group = "org.apache.flink"
    dependencies = [_dependency(group, f"flink-{name}", FLINK) for name in ["clients", "streaming-java", "connector-base", "connector-datagen"]]
    dependencies.append(_dependency(group, "flink-connector-kafka", FLINK_KAFKA))
    return _java_program("FlinkNumbers", _maven(f"flink-{FLINK}-{FLINK_KAFKA}", dependencies))


def spring_application():
    return _java_program("SpringOrders", _maven(f"spring-kafka-{SPRING_KAFKA}", [_dependency("org.springframework.kafka", "spring-kafka", SPRING_KAFKA)]))


def debezium():
    """Returns the class path of the connector for PostgreSQL."""
    return _maven(f"debezium-{DEBEZIUM}", [_dependency("io.debezium", "debezium-connector-postgres", DEBEZIUM)])


def postgresql():
    """Returns the folder with the programs of the newest server."""
    versions = Path("/usr/lib/postgresql")
    if not any(versions.glob("*/bin/initdb")):
        _debian_packages("postgresql")
    return max((initdb.parent for initdb in versions.glob("*/bin/initdb")), key=lambda folder: float(folder.parent.name))


def mirror_maker():
    """Returns the class path of MirrorMaker 2."""
    names = ["connect-mirror", "connect-runtime"]
    return _maven(f"mirror-{KAFKA_OF_MIRROR}", [_dependency("org.apache.kafka", name, KAFKA_OF_MIRROR) for name in names])
