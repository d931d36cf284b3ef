package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	ctx := context.Background()
	client, err := kgo.NewClient(
		kgo.SeedBrokers(os.Args[1]), kgo.ConsumerGroup("go"), kgo.ConsumeTopics("greetings"))
	check(err)
	defer client.Close()

	greeting := &kgo.Record{Topic: "greetings", Value: []byte("hello from Go")}
	check(client.ProduceSync(ctx, greeting).FirstErr())

	for done := false; !done; {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Println(string(record.Value))
			done = record.Offset >= greeting.Offset
		}
	}
	check(client.CommitUncommittedOffsets(ctx))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
