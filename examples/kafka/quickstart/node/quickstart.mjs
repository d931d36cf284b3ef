import kafkajs from "kafkajs";

const kafka = new kafkajs.Kafka({ brokers: [process.argv[2]], logLevel: kafkajs.logLevel.WARN });

const producer = kafka.producer({ createPartitioner: kafkajs.Partitioners.DefaultPartitioner });
await producer.connect();
await producer.send({ topic: "greetings", messages: [{ value: "hello from Node.js" }] });
await producer.disconnect();

const consumer = kafka.consumer({ groupId: "node" });
await consumer.connect();
await consumer.subscribe({ topic: "greetings", fromBeginning: true });
const committed = new Promise((resolve) => consumer.on(consumer.events.COMMIT_OFFSETS, resolve));
await consumer.run({ eachMessage: async ({ message }) => console.log(`${message.value}`) });
await committed;
await consumer.disconnect();
