import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * A Flink job that outputs running totals: `SqFlink BOOTSTRAP CHECKPOINT_DIR [CHECKPOINT]`. A file `stop` in that
 * directory makes it stop with a savepoint.
 */
public final class SqFlink {
    private static final int KEYS = 30;
    private static final String LOOPBACK = "127.0.0.1";

    private SqFlink() {}

    public static void main(String[] words) throws Exception {
        // The web UI is in flink-runtime-web, which is not on the class path.
        Map<String, String> settings = new HashMap<>(Map.of(
                "jobmanager.rpc.address", LOOPBACK,
                "jobmanager.bind-host", LOOPBACK,
                "taskmanager.host", LOOPBACK,
                "taskmanager.bind-host", LOOPBACK,
                "rest.address", LOOPBACK,
                "rest.bind-address", LOOPBACK,
                "execution.checkpointing.interval", "1 s",
                "execution.checkpointing.dir", "file://" + words[1],
                "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"));
        if (words.length > 2) {
            settings.put("execution.state-recovery.path", "file://" + words[2]);
        }
        KafkaSource<String> source = KafkaSource.<String>builder()
                .setBootstrapServers(words[0])
                .setTopics("input")
                .setGroupId("flink")
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        KafkaSink<Tuple2<String, Long>> sink = KafkaSink.<Tuple2<String, Long>>builder()
                .setBootstrapServers(words[0])
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("flink")
                // The sink's default of one hour is above transaction.max_timeout_ms.
                .setProperty("transaction.timeout.ms", "900000")
                .setRecordSerializer(
                        (total, context, timestamp) -> new ProducerRecord<>("output", bytes(total.f0), bytes(total.f1)))
                .build();

        var job = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(settings));
        job.fromSource(source, WatermarkStrategy.noWatermarks(), "input")
                .map(Long::parseLong)
                .map(number -> Tuple2.of("key-" + number % KEYS, number), Types.TUPLE(Types.STRING, Types.LONG))
                .keyBy(pair -> pair.f0)
                .sum(1)
                .sinkTo(sink);
        var client = job.executeAsync();
        var result = client.getJobExecutionResult();
        Path directory = Path.of(words[1]);
        while (!result.isDone() && !Files.deleteIfExists(directory.resolve("stop"))) {
            Thread.sleep(100);
        }
        if (result.isDone()) {
            result.get();
            return;
        }
        String savepoints = directory.resolve("savepoints").toUri().toString();
        client.stopWithSavepoint(false, savepoints, SavepointFormatType.CANONICAL).get();
        Files.createFile(directory.resolve("stopped"));
        Thread.sleep(Long.MAX_VALUE);
    }

    private static byte[] bytes(Object value) {
        return value.toString().getBytes(StandardCharsets.UTF_8);
    }
}
