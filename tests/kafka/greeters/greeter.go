// The quick start of franz-go. Arguments: broker, topic, isolation level, greeting.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	broker, topic, greeting := os.Args[1], os.Args[2], os.Args[4]
	level := kgo.ReadUncommitted()
	if os.Args[3] == "read_committed" {
		level = kgo.ReadCommitted()
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.ConsumerGroup(greeting),
		kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(level),
		kgo.ProducerBatchCompression(kgo.GzipCompression())) // KafkaJS cannot read its snappy
	check(err)
	defer client.Close()
	record := &kgo.Record{Topic: topic, Key: []byte(greeting), Value: []byte(greeting)}
	check(client.ProduceSync(context.Background(), record).FirstErr())
	for {
		fetches := client.PollFetches(context.Background())
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Println(string(record.Value))
			if string(record.Value) == greeting {
				check(client.CommitRecords(context.Background(), record))
				return
			}
		}
	}
}
