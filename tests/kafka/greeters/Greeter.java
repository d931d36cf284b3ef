import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The quick start of Kafka's own client. Arguments: broker, topic, isolation level, greeting. */
public class Greeter {
    public static void main(String[] arguments) throws Exception {
        String broker = arguments[0], topic = arguments[1], greeting = arguments[3];
        var writes = new StringSerializer();
        try (var producer = new KafkaProducer<>(Map.of("bootstrap.servers", broker), writes, writes)) {
            producer.send(new ProducerRecord<>(topic, greeting, greeting)).get();
        }
        Map<String, Object> settings = Map.of("bootstrap.servers", broker, "group.id", greeting,
            "isolation.level", arguments[2], "auto.offset.reset", "earliest");
        var reads = new StringDeserializer();
        try (var consumer = new KafkaConsumer<>(settings, reads, reads)) {
            consumer.subscribe(List.of(topic));
            while (true) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.value());
                    if (record.value().equals(greeting)) {
                        return;
                    }
                }
            }
        }
    }
}
