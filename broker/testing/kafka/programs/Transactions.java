import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * A transactional producer that writes to partition 0 of a topic. Arguments: the brokers, the topic, the transactional id, and one of:
 *
 * <ul>
 *   <li>{@code open}: leaves a transaction with one record open, prints "open", and waits to be killed.
 *   <li>{@code rate SECONDS}: commits one record per transaction, and prints the transactions per second.
 * </ul>
 */
public class Transactions {
    // The JVM compiles the producer's code during this time, which is not measured.
    private static final double WARM_UP_SECONDS = 2;

    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0], "transactional.id", arguments[2], "transaction.timeout.ms", 600_000, "linger.ms", 0);
        var record = new ProducerRecord<String, String>(arguments[1], 0, null, "x".repeat(100));
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            if (arguments[3].equals("open")) {
                producer.beginTransaction();
                producer.send(record).get();
                System.out.println("open");
                Thread.sleep(Long.MAX_VALUE);
            }
            commitFor(WARM_UP_SECONDS, producer, record);
            System.out.println(commitFor(Double.parseDouble(arguments[4]), producer, record));
        }
    }

    /** Returns the transactions per second. */
    private static double commitFor(double seconds, KafkaProducer<String, String> producer, ProducerRecord<String, String> record) {
        long start = System.nanoTime();
        for (int count = 1; ; count++) {
            producer.beginTransaction();
            producer.send(record);
            producer.commitTransaction();
            double elapsed = (System.nanoTime() - start) / 1e9;
            if (elapsed >= seconds) {
                return count / elapsed;
            }
        }
    }
}
