// The quick start of KafkaJS. Arguments: broker, topic, isolation level, greeting.
const { Kafka, logLevel } = require("kafkajs");

async function main(broker, topic, level, greeting) {
  const kafka = new Kafka({ brokers: [broker], logLevel: logLevel.NOTHING });
  const producer = kafka.producer();
  await producer.connect();
  await producer.send({ topic, messages: [{ key: greeting, value: greeting }] });
  const readUncommitted = level === "read_uncommitted";
  const consumer = kafka.consumer({ groupId: greeting, readUncommitted });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ message }) => {
      console.log(`${message.value}`);
      if (`${message.value}` === greeting) process.exit();
    },
  });
}

main(...process.argv.slice(2));
