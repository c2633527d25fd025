import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A worker of the share group `workers`: `SqShareWorker BOOTSTRAP`. ../README.md describes it. */
public final class SqShareWorker {
    /** The worker renews the lock of this record for `SLOW`, and then accepts it. */
    private static final long SLOW_RECORD = 1_000_000;
    private static final Duration SLOW = Duration.ofSeconds(12);

    private static long slowUntil;

    private SqShareWorker() {}

    private static AcknowledgeType verdict(long number, int delivery) throws InterruptedException {
        if (number == SLOW_RECORD) {
            slowUntil = slowUntil == 0 ? System.nanoTime() + SLOW.toNanos() : slowUntil;
            Thread.sleep(100);
            return System.nanoTime() < slowUntil ? AcknowledgeType.RENEW : AcknowledgeType.ACCEPT;
        }
        if (number % 200 == 7 || number % 10 == 3 && delivery == 1) {
            return AcknowledgeType.RELEASE;
        }
        return number % 50 == 14 ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT;
    }

    public static void main(String[] args) throws InterruptedException {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        settings.put("group.id", "workers");
        settings.put("share.acknowledgement.mode", "explicit");
        settings.put("max.poll.records", "20");
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("input"));
            while (true) {
                List<Map.Entry<Integer, String>> decided = new ArrayList<>();
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofSeconds(1))) {
                    int delivery = record.deliveryCount().orElseThrow();
                    AcknowledgeType kind = verdict(Long.parseLong(record.value()), delivery);
                    String line = "%s %d %d %d %s"
                        .formatted(record.value(), record.partition(), record.offset(), delivery, kind.name());
                    System.out.println("decided " + line);
                    decided.add(Map.entry(record.partition(), line));
                    consumer.acknowledge(record, kind);
                }
                consumer.commitSync(Duration.ofSeconds(10)).forEach((partition, error) -> {
                    for (var entry : decided) {
                        if (error.isEmpty() && entry.getKey() == partition.partition()) {
                            System.out.println("confirmed " + entry.getValue());
                        }
                    }
                });
            }
        }
    }
}
