import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * The application of the suite "defaults" on Kafka's Java client. judge/suites/defaults.py describes it.
 * Arguments: the brokers, the name of the topic and the group, and the folder of the signals.
 */
public class Defaults {
    public static void main(String[] arguments) throws InterruptedException {
        Thread.setDefaultUncaughtExceptionHandler((thread, failure) -> report(thread.getName(), "fatal", failure));
        Thread.ofPlatform().name("reader").start(() -> read(arguments[0], arguments[1]));
        write(arguments[0], arguments[1], Path.of(arguments[2], "stop"));
    }

    static void report(String role, String kind, Object value) {
        System.out.println("event " + role + " " + kind + " " + value);
    }

    static void write(String brokers, String name, Path stop) throws InterruptedException {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; !Files.exists(stop); number++) {
                String text = Integer.toString(number);
                var record = new ProducerRecord<>(name, text, text);
                producer.send(record, (_, failure) -> report("writer", failure == null ? "acknowledged" : "failed", text));
                Thread.sleep(20);
            }
        }
        report("writer", "stopped", 0);
    }

    static void read(String brokers, String name) {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "group.id", name);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(name));
            while (true) {
                consumer.poll(Duration.ofMillis(200)).forEach(record -> report("reader", "read", record.value()));
            }
        }
    }
}
