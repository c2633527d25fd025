import java.io.IOException;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The four clients of steady.rs on Kafka's Java library. clients.rs describes the arguments and the output. */
public final class SteadyClients {
    private static final String STEADY_TOPIC = "steady";
    private static final String TRANSACTION_TOPIC = "transactions";
    private static final int TRANSACTION_PARTITIONS = 12;
    private static final int RECORD_BYTES = 1_000;
    private static final double PAUSE_SECONDS = 0.1;
    private static final long ORIGIN_NANOS = System.nanoTime();

    private final Map<String, Object> settings = new HashMap<>();
    private final int partitions;
    private final int rate;

    private SteadyClients(List<String> arguments) {
        settings.put("bootstrap.servers", arguments.get(0));
        partitions = Integer.parseInt(arguments.get(1));
        rate = Integer.parseInt(arguments.get(2));
        for (String setting : arguments.subList(3, arguments.size())) {
            String[] parts = setting.split("=", 2);
            settings.put(parts[0], parts[1]);
        }
    }

    public static void main(String[] arguments) throws IOException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        var clients = new SteadyClients(List.of(arguments));
        List<Runnable> roles = List.of(clients::produce, clients::consume, clients::commit, clients::transact);
        roles.forEach(role -> new Thread(role).start());
        System.in.readAllBytes();
        Runtime.getRuntime().halt(0);
    }

    private static double seconds() {
        return (System.nanoTime() - ORIGIN_NANOS) * 1e-9;
    }

    private static void sleepUntil(double time) {
        for (double left = time - seconds(); left > 0; left = time - seconds()) {
            LockSupport.parkNanos(Math.round(left * 1e9));
        }
    }

    private static void report(String kind, double start) {
        double took = seconds() - start;
        System.out.println(String.join(" ", kind, Double.toString(start), Double.toString(took)));
    }

    private KafkaProducer<byte[], byte[]> newProducer(Map<String, String> own) {
        var config = new HashMap<>(settings);
        config.putAll(own);
        return new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    private KafkaConsumer<byte[], byte[]> newConsumer(String group) {
        var config = new HashMap<>(settings);
        config.put("group.id", group);
        return new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    private void produce() {
        var producer = newProducer(Map.of());
        producer.partitionsFor(STEADY_TOPIC);
        double first = seconds();
        for (long number = 0; ; number++) {
            double due = first + (double) number / rate;
            sleepUntil(due);
            var payload = ByteBuffer.wrap(new byte[RECORD_BYTES]).putDouble(0, due);
            int partition = Math.floorMod(number, partitions);
            producer.send(new ProducerRecord<>(STEADY_TOPIC, partition, null, payload.array()), (metadata, error) -> {
                report("produce", due);
                if (error != null) {
                    report("failed-delivery", due);
                }
            });
        }
    }

    private void consume() {
        var consumer = newConsumer("tail");
        consumer.subscribe(List.of(STEADY_TOPIC), new RebalanceReporter());
        while (true) {
            consumer.poll(Duration.ofMinutes(1))
                    .forEach(record -> report("end-to-end", ByteBuffer.wrap(record.value()).getDouble(0)));
        }
    }

    private void commit() {
        var consumer = newConsumer("commits");
        var partition = new TopicPartition(STEADY_TOPIC, 0);
        for (long offset = 0; ; offset++) {
            double start = seconds();
            try {
                consumer.commitSync(Map.of(partition, new OffsetAndMetadata(offset)));
            } catch (KafkaException error) {
                report("failed-commit", start);
            }
            report("commit", start);
            sleepUntil(seconds() + PAUSE_SECONDS);
        }
    }

    private void transact() {
        var producer = newProducer(Map.of("transactional.id", "steady"));
        producer.initTransactions();
        int partition = 0;
        while (true) {
            double start = seconds();
            producer.beginTransaction();
            try {
                for (int written = 0; written < 3; written++) {
                    partition = (partition + 1) % TRANSACTION_PARTITIONS;
                    producer.send(new ProducerRecord<>(TRANSACTION_TOPIC, partition, null, new byte[200]));
                }
                producer.commitTransaction();
            } catch (KafkaException error) {
                report("aborted-transaction", start);
                producer.abortTransaction();
            }
            report("transaction", start);
            sleepUntil(seconds() + PAUSE_SECONDS);
        }
    }

    private static final class RebalanceReporter implements ConsumerRebalanceListener {
        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> revoked) {
            report("rebalance", seconds());
        }

        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> assigned) {
            // Only a revocation interrupts the tail.
        }
    }
}
