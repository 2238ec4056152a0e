import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.source.util.ratelimit.RateLimiterStrategy;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A Flink job in a local cluster, which writes the numbers from 0 to a topic exactly once.
 *
 * <p>Arguments: the brokers, the topic, the count of numbers, the strategy that names transactions, the folder for checkpoints,
 * and optionally the checkpoint to restore.
 */
public class FlinkNumbers {
    private static final int PARALLELISM = 2;
    private static final int NUMBERS_PER_SECOND = 200;

    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        var settings = Configuration.fromMap(Map.of(
            "execution.checkpointing.dir", "file://" + arguments[4],
            "execution.checkpointing.interval", "500 ms",
            "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION",
            "io.tmp.dirs", arguments[4],
            "jobmanager.bind-host", "127.0.0.1",
            "rest.bind-address", "127.0.0.1",
            // A failure must fail the test, and not be covered by a restart.
            "restart-strategy.type", "none"));
        if (arguments.length > 5) {
            settings.setString("execution.state-recovery.path", "file://" + arguments[5]);
        }
        var numbers = new DataGeneratorSource<String>(
            number -> number.toString(), Long.parseLong(arguments[2]), RateLimiterStrategy.perSecond(NUMBERS_PER_SECOND), Types.STRING);
        // The sink keeps its default transaction timeout of one hour.
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(arguments[0])
            .setRecordSerializer(
                KafkaRecordSerializationSchema.<String>builder()
                    .setTopic(topic)
                    .setKeySerializationSchema(new SimpleStringSchema())
                    .setValueSerializationSchema(new SimpleStringSchema())
                    .build())
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix(topic)
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[3]))
            .build();
        var environment = StreamExecutionEnvironment.createLocalEnvironment(PARALLELISM, settings);
        environment.fromSource(numbers, WatermarkStrategy.noWatermarks(), "numbers").uid("numbers").sinkTo(sink).uid("sink");
        environment.execute(topic);
        System.exit(0);
    }
}
