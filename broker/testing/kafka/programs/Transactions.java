import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Leaves a transaction with one record open in partition 0 of a topic, prints "open", and waits to be killed.
 * Arguments: the brokers, the topic and the transactional id.
 */
public class Transactions {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0], "transactional.id", arguments[2], "transaction.timeout.ms", 600_000, "linger.ms", 0);
        var record = new ProducerRecord<String, String>(arguments[1], 0, null, "x".repeat(100));
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(record).get();
            System.out.println("open");
            Thread.sleep(Long.MAX_VALUE);
        }
    }
}
