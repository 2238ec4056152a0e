import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaAdmin;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.retrytopic.RetryTopicConfiguration;
import org.springframework.kafka.retrytopic.RetryTopicConfigurationBuilder;
import org.springframework.kafka.transaction.KafkaTransactionManager;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** Two listeners of Spring Kafka that fail on purpose. The argument names the brokers. The records are numbers. */
@Configuration(proxyBeanMethods = false)
@EnableKafka
public class SpringOrders {
    private static final int ATTEMPTS = 3;
    private static String brokers;

    private final KafkaTemplate<String, String> plain = new KafkaTemplate<>(producers(Map.of()));
    private final KafkaTemplate<String, String> transactional = new KafkaTemplate<>(producers(Map.of("transactional.id", "receipts-")));

    public static void main(String[] arguments) throws InterruptedException {
        brokers = arguments[0];
        new AnnotationConfigApplicationContext(SpringOrders.class);
        Thread.sleep(Long.MAX_VALUE);
    }

    private static DefaultKafkaProducerFactory<String, String> producers(Map<String, Object> more) {
        var settings = new HashMap<>(more);
        settings.put("bootstrap.servers", brokers);
        return new DefaultKafkaProducerFactory<>(settings, new StringSerializer(), new StringSerializer());
    }

    private static ConcurrentKafkaListenerContainerFactory<String, String> containers() {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "auto.offset.reset", "earliest", "isolation.level", "read_committed");
        var factory = new ConcurrentKafkaListenerContainerFactory<String, String>();
        factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(settings, StringDeserializer::new, StringDeserializer::new));
        return factory;
    }

    @Bean
    ConcurrentKafkaListenerContainerFactory<String, String> kafkaListenerContainerFactory() {
        return containers();
    }

    @Bean
    ConcurrentKafkaListenerContainerFactory<String, String> transactionalContainers() {
        var factory = containers();
        factory.getContainerProperties().setKafkaAwareTransactionManager(new KafkaTransactionManager<>(transactional.getProducerFactory()));
        return factory;
    }

    /** Creates the retry topics, and the topic for dead letters. */
    @Bean
    KafkaAdmin admin() {
        return new KafkaAdmin(Map.of("bootstrap.servers", brokers));
    }

    @Bean
    ThreadPoolTaskScheduler scheduler() {
        return new ThreadPoolTaskScheduler();
    }

    @Bean
    RetryTopicConfiguration retries() {
        return RetryTopicConfigurationBuilder.newInstance()
            .includeTopic("orders")
            .maxAttempts(ATTEMPTS)
            .exponentialBackoff(100, 2, 1000)
            .suffixTopicsWithIndexValues()
            .autoCreateTopicsWith(2, (short) -1)
            .create(plain);
    }

    @Bean
    Listeners listeners() {
        return new Listeners(transactional);
    }

    public static class Listeners {
        private final KafkaTemplate<String, String> receipts;
        private final Map<String, Integer> attempts = new ConcurrentHashMap<>();
        private final Set<String> seenPayments = ConcurrentHashMap.newKeySet();

        Listeners(KafkaTemplate<String, String> receipts) {
            this.receipts = receipts;
        }

        /** Fails a number as often as its remainder by 4 says. */
        @KafkaListener(topics = "orders", groupId = "orders")
        public void onOrder(String number) {
            System.out.println("attempt " + number);
            if (attempts.merge(number, 1, Integer::sum) <= Integer.parseInt(number) % 4) {
                throw new IllegalStateException("the order fails on purpose");
            }
        }

        /** Fails once for each tenth number, after the broker has stored its copy. */
        @KafkaListener(topics = "payments", groupId = "payments", containerFactory = "transactionalContainers")
        public void onPayment(String number) {
            receipts.send("receipts", number, number).join();
            if (seenPayments.add(number) && Integer.parseInt(number) % 10 == 0) {
                throw new IllegalStateException("the payment fails on purpose");
            }
        }
    }
}
