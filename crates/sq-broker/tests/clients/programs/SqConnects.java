import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.utils.Utils;

/** Reads paths of properties files, and prints for each "ok" or why Kafka's client cannot connect with it. */
public final class SqConnects {
    private SqConnects() {}

    public static void main(String[] arguments) throws IOException, InterruptedException {
        var paths = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String path = paths.readLine(); path != null; path = paths.readLine()) {
            try (Admin admin = Admin.create(Utils.loadProps(path))) {
                admin.describeCluster().clusterId().get();
                System.out.println("ok");
            } catch (KafkaException | ExecutionException error) {
                Throwable cause = error;
                while (cause.getCause() != null) {
                    cause = cause.getCause();
                }
                System.out.println(cause.toString().replace('\n', ' '));
            }
        }
    }
}
