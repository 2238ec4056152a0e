import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.sink.SinkConnector;
import org.apache.kafka.connect.sink.SinkRecord;
import org.apache.kafka.connect.sink.SinkTask;
import org.apache.kafka.connect.source.SourceConnector;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.source.SourceTask;

/** Two connectors: each task of the source counts upwards into the topic "numbers", and the sink appends the records to a file. */
public class Numbers {
    public static class Source extends SourceConnector {
        @Override public String version() { return "1"; }
        @Override public ConfigDef config() { return new ConfigDef(); }
        @Override public Class<? extends Task> taskClass() { return Counter.class; }
        @Override public void start(Map<String, String> settings) {}
        @Override public void stop() {}

        @Override public List<Map<String, String>> taskConfigs(int tasks) {
            return IntStream.range(0, tasks).mapToObj(task -> Map.of("task", Integer.toString(task))).toList();
        }
    }

    public static class Counter extends SourceTask {
        private int task;
        private long next;

        @Override public String version() { return "1"; }
        @Override public void stop() {}

        @Override public void start(Map<String, String> settings) {
            task = Integer.parseInt(settings.get("task"));
            Map<String, Object> stored = context.offsetStorageReader().offset(Map.of("task", task));
            next = stored == null ? 0 : (Long) stored.get("next");
        }

        @Override public List<SourceRecord> poll() throws InterruptedException {
            Thread.sleep(40);
            String value = task + " " + next++;
            return List.of(new SourceRecord(Map.of("task", task), Map.of("next", next), "numbers", task, Schema.STRING_SCHEMA, value));
        }
    }

    public static class Sink extends SinkConnector {
        private Map<String, String> settings;

        @Override public String version() { return "1"; }
        @Override public ConfigDef config() { return new ConfigDef(); }
        @Override public Class<? extends Task> taskClass() { return Appender.class; }
        @Override public void start(Map<String, String> settings) { this.settings = settings; }
        @Override public void stop() {}
        @Override public List<Map<String, String>> taskConfigs(int tasks) { return Collections.nCopies(tasks, settings); }
    }

    public static class Appender extends SinkTask {
        private Path file;

        @Override public String version() { return "1"; }
        @Override public void start(Map<String, String> settings) { file = Path.of(settings.get("file")); }
        @Override public void stop() {}

        @Override public void put(Collection<SinkRecord> records) {
            try {
                for (SinkRecord record : records) {
                    Files.writeString(file, record.value() + "\n", StandardOpenOption.APPEND);
                }
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
