import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** A producer and a consumer group with default settings: `SqTraffic BOOTSTRAP PROTOCOL`. ../README.md describes it. */
public final class SqTraffic {
    private static final String TOPIC = "orders";

    private SqTraffic() {}

    public static void main(String[] words) {
        String name = "java-" + words[1];
        Map<String, Object> common = Map.of("bootstrap.servers", words[0]);
        Map<String, Object> member = Map.of("bootstrap.servers", words[0], "group.id", name, "group.protocol", words[1]);
        try (var producer = new KafkaProducer<>(common, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(member, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(TOPIC));
            for (int number = 0; ; number++) {
                String value = name + "-" + number;
                producer.send(
                        new ProducerRecord<>(TOPIC, value, value),
                        (sent, error) -> System.out.println(error == null ? "acked " + value : "failed " + error));
                consumer.poll(Duration.ofMillis(20)).forEach(record -> System.out.println("read " + record.value()));
            }
        }
    }
}
