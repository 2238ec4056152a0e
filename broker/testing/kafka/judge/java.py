"""Command lines and settings files for Kafka's Java programs."""

from . import downloads

# Starts quickly and takes little processor time. Measurements use `FULL_SPEED`.
QUICK_START = ["-XX:TieredStopAtLevel=1", "-Xshare:auto", "-XX:+UseSerialGC", "-Xmx768m"]
FULL_SPEED = ["-Xms1g", "-Xmx1g"]

TOOLS = "org.apache.kafka.tools"


def command(main_class, *arguments, class_path=None, options=QUICK_START, log_level="warn"):
    logging = [f"-Dorg.slf4j.simpleLogger.defaultLogLevel={log_level}", "-Dorg.slf4j.simpleLogger.showDateTime=true"]
    return ["java", *options, *logging, "-cp", class_path or downloads.kafka(), main_class, *arguments]


def tool(name, *arguments, **options):
    return command(f"{TOOLS}.{name}", *arguments, **options)


def write_properties(path, settings):
    path.write_text("".join(f"{name}={str(value).lower() if isinstance(value, bool) else value}\n" for name, value in settings.items()))
    return path
