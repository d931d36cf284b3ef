use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", std::env::args().nth(1).ok_or("give HOST:PORT")?);

    let producer: FutureProducer = config.create()?;
    let greeting = FutureRecord::<(), _>::to("greetings").payload("hello from Rust");
    let delivery = producer.send_result(greeting).map_err(|(error, _)| error)?;
    let sent = futures_executor::block_on(delivery)?.map_err(|(error, _)| error)?;

    config.set("group.id", "rust").set("auto.offset.reset", "earliest");
    let consumer: BaseConsumer = config.create()?;
    consumer.subscribe(&["greetings"])?;
    for message in consumer.iter() {
        let message = message?;
        println!("{}", String::from_utf8_lossy(message.payload().unwrap_or_default()));
        if message.offset() >= sent.offset {
            consumer.commit_message(&message, CommitMode::Sync)?;
            break;
        }
    }
    Ok(())
}
