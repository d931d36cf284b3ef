import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Writes PostgreSQL's changes to "output", at least once. Arguments: the brokers, its port. */
public class Capture {
    public static void main(String[] arguments) throws Exception {
        var settings = new Properties();
        settings.put("name", "shop");
        settings.put("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.put("plugin.name", "pgoutput");
        settings.put("database.hostname", "127.0.0.1");
        settings.put("database.port", arguments[1]);
        settings.put("database.user", "postgres");
        settings.put("database.dbname", "postgres");
        settings.put("topic.prefix", "shop");
        settings.put("converter.schemas.enable", "false");
        // The engine keeps its position in a compacted topic.
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("offset.storage", "org.apache.kafka.connect.storage.KafkaOffsetBackingStore");
        settings.put("offset.storage.topic", "debezium-offsets");
        settings.put("offset.storage.partitions", "1");
        settings.put("offset.storage.replication.factor", "-1");
        settings.put("offset.flush.interval.ms", "0");

        var text = new StringSerializer();
        var producer = new KafkaProducer<>(Map.of("bootstrap.servers", arguments[0]), text, text);
        var engine = DebeziumEngine.create(Json.class).using(settings).notifying(change -> {
            try { // The position may advance only after the acknowledgement.
                producer.send(new ProducerRecord<>("output", change.key(), change.value())).get();
            } catch (InterruptedException | ExecutionException error) {
                throw new IllegalStateException(error);
            }
        }).build();
        try (producer) {
            engine.run();
        }
    }
}
