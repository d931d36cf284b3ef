import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.avro.*;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.*;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.*;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.entities.*;
import org.apache.flink.avro.registry.confluent.shaded.io.confluent.kafka.schemaregistry.client.rest.exceptions.*;
import org.apache.flink.avro.shaded.org.apache.avro.generic.GenericDatumWriter;
import org.apache.flink.avro.shaded.org.apache.avro.generic.GenericRecordBuilder;
import org.apache.flink.avro.shaded.org.apache.avro.io.EncoderFactory;
import org.apache.flink.formats.avro.registry.confluent.ConfluentSchemaRegistryCoder;

/** Calls the registry with Confluent's client for Java, and prints each answer as NAME=VALUE. */
public class Client {
    static final String SUBJECT = "java-value";
    static final String ID = "{\"name\":\"id\",\"type\":\"string\"}";
    static String url;

    /** A client with empty caches, so that each call reaches the registry. */
    static SchemaRegistryClient client() {
        return new CachedSchemaRegistryClient(url, 10);
    }

    static String record(String name, String fields) {
        return "{\"type\":\"record\",\"name\":\"" + name + "\",\"fields\":[" + fields + "]}";
    }

    static void say(String name, Callable<Object> call) throws Exception {
        try {
            System.out.println(name + "=" + call.call());
        } catch (RestClientException error) {
            System.out.println(name + "=error " + error.getErrorCode());
        }
    }

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        var rest = new RestService(url);
        var first = new AvroSchema(record("Order", ID));
        var second = new AvroSchema(
            record("Order", ID + ",{\"name\":\"n\",\"type\":\"long\",\"default\":0}"));
        var unfit = new AvroSchema(record("Order", "{\"name\":\"id\",\"type\":\"int\"}"));

        var bytes = new ByteArrayOutputStream();
        new ConfluentSchemaRegistryCoder(SUBJECT, client()).writeSchema(first.rawSchema(), bytes);
        new GenericDatumWriter<>(first.rawSchema()).write(
            new GenericRecordBuilder(first.rawSchema()).set("id", "from Java").build(),
            EncoderFactory.get().directBinaryEncoder(bytes, null));
        say("record", () -> HexFormat.of().formatHex(bytes.toByteArray()));
        say("read", () -> new ConfluentSchemaRegistryCoder(client())
            .readSchema(new ByteArrayInputStream(bytes.toByteArray())).equals(first.rawSchema()));

        say("fits", () -> client().testCompatibility(SUBJECT, second));
        say("reasons", () -> client().testCompatibilityVerbose(SUBJECT, unfit).size());
        say("unfit", () -> client().register(SUBJECT, unfit));
        say("second", () -> client().register(SUBJECT, second, true));
        say("id", () -> client().getId(SUBJECT, second));
        say("version", () -> client().getVersion(SUBJECT, second));
        say("latest", () -> client().getLatestSchemaMetadata(SUBJECT).getVersion());
        say("versions", () -> client().getAllVersions(SUBJECT));
        say("subjects", () -> client().getAllSubjects());
        say("subjects of id", () -> client().getAllSubjectsById(2));
        say("schemas", () -> client().getSchemas("java", false, false).size());
        say("set rule", () -> client().updateCompatibility(SUBJECT, "FULL"));
        say("rule", () -> client().getCompatibility(SUBJECT));
        say("mode", () -> client().getMode());

        var references = List.of(new SchemaReference("Order", SUBJECT, 1));
        var outer = new AvroSchema(record("Outer", "{\"name\":\"o\",\"type\":\"Order\"}"),
            references, Map.of("Order", first.canonicalString()), null);
        say("referring", () -> client().getSchemaById(client().register("outer", outer)).equals(outer));
        say("referred to", () -> rest.getReferencedBy(SUBJECT, 1));

        var tag = Map.of("major", "1");
        client().register("tagged", first.copy(new Metadata(null, tag, null), null));
        client().register("tagged", second);
        client().register("tagged", second.copy(new Metadata(null, Map.of("major", "2"), null), null));
        say("tagged", () -> client().getLatestWithMetadata("tagged", tag, false).getVersion());

        var others = Map.of("JSON", "{\"type\":\"object\"}", "PROTOBUF", "syntax = \"proto3\"; message M {}");
        for (var kind : others.keySet()) {
            int id = rest.registerSchema(others.get(kind), kind, List.of(), kind).getId();
            say(kind, () -> rest.getId(id).getSchemaType());
        }

        say("delete version", () -> client().deleteSchemaVersion(SUBJECT, "2"));
        say("delete referred", () -> client().deleteSubject(SUBJECT));
        say("delete", () -> client().deleteSubject("outer"));
        say("gone", () -> client().getLatestSchemaMetadata("outer"));
    }
}
