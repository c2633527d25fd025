import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The transactional copy loop of the Java client: `SqCopy BOOTSTRAP`. ../README.md describes it. */
public final class SqCopy {
    private static final int ABORT_EVERY = 4;
    private static final int PARTITIONS = 3;

    private SqCopy() {}

    public static void main(String[] words) {
        Map<String, Object> producerSettings =
                Map.of("bootstrap.servers", words[0], "transactional.id", "copy", "retry.backoff.ms", 20);
        Map<String, Object> consumerSettings = Map.of(
                "bootstrap.servers", words[0],
                "group.id", "copy",
                "group.instance.id", "copy",
                "enable.auto.commit", false,
                "auto.offset.reset", "earliest",
                "isolation.level", "read_committed",
                "fetch.max.wait.ms", 100,
                "max.poll.records", 50);
        var producer = new KafkaProducer<>(producerSettings, new StringSerializer(), new StringSerializer());
        var consumer = new KafkaConsumer<>(consumerSettings, new StringDeserializer(), new StringDeserializer());
        producer.initTransactions();
        consumer.subscribe(List.of("input"));
        for (int count = 1; ; ) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofSeconds(1));
            if (!records.isEmpty() && !copy(producer, consumer, records, count++ % ABORT_EVERY != 0)) {
                // After a fatal error this throws, which ends the program and fails the test.
                producer.abortTransaction();
                consumer.committed(consumer.assignment())
                        .forEach((partition, last) -> consumer.seek(partition, last == null ? 0 : last.offset()));
            }
        }
    }

    /** Returns whether the transaction committed. */
    private static boolean copy(
            KafkaProducer<String, String> producer,
            KafkaConsumer<String, String> consumer,
            ConsumerRecords<String, String> records,
            boolean commit) {
        Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
        producer.beginTransaction();
        try {
            for (ConsumerRecord<String, String> record : records) {
                int partition = (int) (record.offset() % PARTITIONS);
                String value = commit ? record.value() : "aborted";
                producer.send(new ProducerRecord<>("output", partition, record.key(), value));
                offsets.put(
                        new TopicPartition(record.topic(), record.partition()),
                        new OffsetAndMetadata(record.offset() + 1));
            }
            producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
            // An abort would drop unsent records.
            producer.flush();
            if (commit) {
                producer.commitTransaction();
            }
            return commit;
        } catch (KafkaException error) {
            error.printStackTrace();
            return false;
        }
    }
}
