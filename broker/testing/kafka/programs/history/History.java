import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.errors.TimeoutException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * The applications of the suite "history", on Kafka's Java client. judge/history.py describes the roles, the events and the signals.
 * Arguments: the brokers, the prefix of all names, and the folder of the signals.
 */
public class History {
    static final int PARTITIONS = 6;
    static final Duration POLL = Duration.ofMillis(200);

    static String brokers;
    static String prefix;
    static Path signals;

    interface Work {
        void run(String role) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        brokers = arguments[0];
        prefix = arguments[1] + "-";
        signals = Path.of(arguments[2]);

        start("numbers", role -> write(role, 10));
        start("renewed", role -> write(role, 100));
        start("transactions", History::writeTransactions);
        start("renewed-reader", role -> read(role, "classic", "renewed", () -> true));
        startMembers(0, () -> true);

        while (true) {
            Thread.sleep(50);
            if (isSignaled("join")) {
                for (Thread guest : startMembers(1, () -> isSignaled("join"))) {
                    guest.join();
                }
                report("guests", "left", 0);
            }
        }
    }

    static List<Thread> startMembers(int member, BooleanSupplier isWanted) {
        return List.of(
            start("copies", role -> copy(role, member, isWanted)),
            start("classic", role -> read(role, "classic", "numbers", isWanted)),
            start("incremental", role -> read(role, "consumer", "numbers", isWanted)),
            start("share", role -> readShared(role, isWanted)));
    }

    static Thread start(String role, Work work) {
        Thread thread = new Thread(() -> {
            try {
                work.run(role);
            } catch (Exception failure) {
                failure.printStackTrace();
                report(role, "fatal", failure);
            }
        }, role);
        thread.start();
        return thread;
    }

    static void report(String role, String kind, Object value) {
        System.out.println("event " + role + " " + kind + " " + value);
    }

    static boolean isSignaled(String name) {
        return Files.exists(signals.resolve(name));
    }

    static Map<String, Object> settings(Map<String, Object> more) {
        Map<String, Object> all = new HashMap<>(more);
        all.put("bootstrap.servers", brokers);
        return all;
    }

    static KafkaProducer<String, String> producer(Map<String, Object> more) {
        return new KafkaProducer<>(settings(more), new StringSerializer(), new StringSerializer());
    }

    static KafkaConsumer<String, String> consumer(String role, String topic, Map<String, Object> more) {
        Map<String, Object> all = settings(more);
        all.putAll(Map.of("group.id", prefix + role, "auto.offset.reset", "earliest"));
        var consumer = new KafkaConsumer<>(all, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(prefix + topic));
        return consumer;
    }

    static ProducerRecord<String, String> record(String role, int number) {
        return new ProducerRecord<>(prefix + role, number % PARTITIONS, null, Integer.toString(number));
    }

    static void write(String role, int pauseMs) throws InterruptedException {
        try (var producer = producer(Map.of())) {
            for (int next = 0; !isSignaled("stop"); next++) {
                int number = next;
                producer.send(record(role, number), (stored, error) -> report(role, error == null ? "acknowledged" : "failed", number));
                Thread.sleep(pauseMs);
            }
        }
        report(role, "stopped", 0);
    }

    static void retried(Runnable call) {
        while (true) {
            try {
                call.run();
                return;
            } catch (TimeoutException failure) {
                System.err.println(failure);
            }
        }
    }

    /** Writes the numbers in one transaction, and aborts one in five. After a fatal error the abort throws too. */
    static boolean transact(KafkaProducer<String, String> producer, String role, List<Integer> numbers, Runnable beforeCommit) {
        producer.beginTransaction();
        try {
            numbers.forEach(number -> producer.send(record(role, number)));
            beforeCommit.run();
            if (Math.random() < 0.8) {
                retried(producer::commitTransaction);
                numbers.forEach(number -> report(role, "acknowledged", number));
                return true;
            }
            producer.flush();
        } catch (KafkaException failure) {
            System.err.println(failure);
        }
        retried(producer::abortTransaction);
        return false;
    }

    static void writeTransactions(String role) throws InterruptedException {
        try (var producer = producer(Map.of("transactional.id", prefix + role))) {
            retried(producer::initTransactions);
            for (int first = 0; !isSignaled("stop"); first += 3) {
                List<Integer> numbers = List.of(first, first + 1, first + 2);
                if (!transact(producer, role, numbers, () -> {})) {
                    numbers.forEach(number -> report(role, "aborted", number));
                }
                Thread.sleep(100);
            }
        }
        report(role, "stopped", 0);
    }

    static void copy(String role, int member, BooleanSupplier isWanted) throws InterruptedException {
        try (var producer = producer(Map.of("transactional.id", prefix + role + "-" + member));
             var consumer = consumer(role, "numbers", Map.of("enable.auto.commit", false))) {
            retried(producer::initTransactions);
            while (isWanted.getAsBoolean()) {
                Thread.sleep(100);
                ConsumerRecords<String, String> records = consumer.poll(POLL);
                if (records.isEmpty()) {
                    continue;
                }

                List<Integer> numbers = new ArrayList<>();
                records.forEach(record -> numbers.add(Integer.parseInt(record.value())));
                Runnable sendOffsets = () -> producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                if (!transact(producer, role, numbers, () -> retried(sendOffsets))) {
                    records.partitions().forEach(partition -> consumer.seek(partition, records.records(partition).get(0).offset()));
                }
            }
        }
    }

    static void read(String role, String protocol, String topic, BooleanSupplier isWanted) throws InterruptedException {
        try (var consumer = consumer(role, topic, Map.of("group.protocol", protocol))) {
            while (isWanted.getAsBoolean()) {
                Thread.sleep(100);
                consumer.poll(POLL).forEach(record -> report(role, "read", record.value()));
            }
        }
    }

    static void readShared(String role, BooleanSupplier isWanted) throws InterruptedException {
        Map<String, Object> all = settings(Map.of("group.id", prefix + role));
        try (var consumer = new KafkaShareConsumer<>(all, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(prefix + "numbers"));
            while (isWanted.getAsBoolean()) {
                Thread.sleep(100);
                consumer.poll(POLL).forEach(record -> report(role, "read", record.value()));
            }
        }
    }
}
