import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/**
 * The load and protocol of clients.py with Kafka's Java client, in one JVM.
 * Arguments: address topic partitions producers groups rate mean_bytes.
 */
public class Clients {
    record Schedule(double start, double begin, double end, double deadline, double expected) {}

    /** On Linux this is the clock of Python's time.monotonic(). */
    static double now() {
        return System.nanoTime() / 1e9;
    }

    public static void main(String[] args) {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        String address = args[0], topic = args[1];
        int[] shape = Arrays.stream(args).skip(2).mapToInt(Integer::parseInt).toArray();
        int partitions = shape[0], count = shape[1], groups = shape[2], rate = shape[3], size = shape[4];
        var producers = new ArrayList<KafkaProducer<byte[], byte[]>>();
        for (int i = 0; i < count; i++) {
            Map<String, Object> settings = Map.of("bootstrap.servers", address);
            producers.add(new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer()));
            producers.get(i).send(new ProducerRecord<>(topic, new byte[Double.BYTES]));
        }
        var consumers = new ArrayList<KafkaConsumer<byte[], byte[]>>();
        for (int i = 0; i < groups; i++) {
            Map<String, Object> settings =
                Map.of("bootstrap.servers", address, "group.id", topic + i, "auto.offset.reset", "earliest");
            var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
            consumer.subscribe(List.of(topic));
            int primed = 0;
            while (primed < partitions + count) primed += consumer.poll(Duration.ofMillis(200)).count();
            consumers.add(consumer);
        }
        var stdin = new Scanner(System.in);
        System.out.println("ready");
        double[] given = Arrays.stream(stdin.nextLine().split(" ")).mapToDouble(Double::parseDouble).toArray();
        var schedule = new Schedule(given[0], given[1], given[2], given[3], given[4]);
        for (var consumer : consumers) new Thread(() -> consume(consumer, schedule)).start();
        produce(producers, topic, rate, size, schedule);
        stdin.hasNextLine(); // the producers keep sending in the background
    }

    static void produce(
            List<KafkaProducer<byte[], byte[]>> producers, String topic, double rate, int size, Schedule schedule) {
        var random = new Random(1);
        int[] keys = random.ints(10_007, 0, 10_000_000).toArray();
        double due;
        for (int n = 0; (due = schedule.start + n / rate) < schedule.end; n++) {
            byte[] value = new byte[Double.BYTES + size / 2 + random.nextInt(size + 1)];
            random.nextBytes(value);
            ByteBuffer.wrap(value).putDouble(due);
            var record = new ProducerRecord<>(topic, ("customer-" + keys[n % keys.length]).getBytes(), value);
            record.headers().add("type", "order".getBytes());
            while (due > now()) LockSupport.parkNanos((long) (Math.max(due - now(), 0.001) * 1e9));
            producers.get(n % producers.size()).send(record);
        }
    }

    static void consume(KafkaConsumer<byte[], byte[]> consumer, Schedule schedule) {
        var latencies = new ArrayList<Double>();
        long received = 0;
        while (latencies.size() < schedule.expected && now() < schedule.deadline) {
            var records = consumer.poll(Duration.ofMillis(200));
            double now = now();
            if (schedule.begin <= now && now < schedule.end) received += records.count();
            for (var record : records) {
                double due = ByteBuffer.wrap(record.value()).getDouble();
                if (due >= schedule.begin) latencies.add(now - due);
            }
        }
        System.out.println("{\"received\": " + received + ", \"latencies\": " + latencies + "}");
    }
}
