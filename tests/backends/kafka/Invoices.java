import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** An external client. Arguments: create, write or read; servers; topic; a count. */
public class Invoices {
    static final List<String> CODECS = List.of("none", "gzip", "snappy", "lz4", "zstd");
    static final int ACCOUNTS = 7;

    public static void main(String[] arguments) throws Exception {
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[1]);
        var topic = arguments[2];
        var count = Integer.parseInt(arguments[3]);
        switch (arguments[0]) {
            case "create" -> create(settings, topic, count);
            case "write" -> write(settings, topic, count);
            case "read" -> read(settings, topic, count);
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }

    static void create(Properties settings, String topic, int partitions) throws Exception {
        try (var admin = Admin.create(settings)) {
            admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 3))).all().get();
        }
    }

    /** Writes an equal part of the invoices with each codec, each part in one transaction. */
    static void write(Properties settings, String topic, int count) {
        for (var part = 0; part < CODECS.size(); part++) {
            settings.putAll(Map.of("compression.type", CODECS.get(part), "transactional.id", topic));
            try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
                producer.initTransactions();
                producer.beginTransaction();
                for (var number = count * part / CODECS.size(); number < count * (part + 1) / CODECS.size(); number++) {
                    var account = "a" + number % ACCOUNTS;
                    var invoice = "{\"number\": %d, \"account\": \"%s\"}".formatted(number, account);
                    producer.send(new ProducerRecord<>(topic, account, invoice));
                }
                producer.commitTransaction();
            }
        }
    }

    /** Prints each record that its own group receives, up to the count. */
    static void read(Properties settings, String topic, int count) {
        settings.putAll(Map.of("group.id", "java-" + topic, "auto.offset.reset", "earliest"));
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (count > 0) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.value());
                    count--;
                }
            }
        }
    }
}
