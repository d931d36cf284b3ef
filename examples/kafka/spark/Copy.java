import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.streaming.Trigger;

/** Copies "input" to "output", at least once. Argument: the brokers. */
public class Copy {
    public static void main(String[] arguments) throws Exception {
        var spark = SparkSession.builder()
            .master("local[1]")
            .config("spark.driver.host", "127.0.0.1")
            .config("spark.driver.bindAddress", "127.0.0.1")
            .config("spark.ui.enabled", false)
            .getOrCreate();
        spark.readStream()
            .format("kafka")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("kafka.isolation.level", "read_committed")
            .option("subscribe", "input")
            .option("startingOffsets", "earliest")
            .load()
            .select("key", "value")
            .writeStream()
            .format("kafka")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("topic", "output")
            .option("checkpointLocation", "checkpoints")
            .trigger(Trigger.ProcessingTime("2 seconds"))
            .start()
            .awaitTermination();
    }
}
