// Command sq-share-go is a franz-go worker of the share group "workers":
//
//	sq-share-go BOOTSTRAP
//
// ../../../README.md describes it. It is a program of its own, so that it can also be built with franz-go 1.21.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const pollRecords = 20

func verdict(number int, delivery int32) (kgo.AckStatus, string) {
	switch {
	case number%200 == 7 || number%10 == 3 && delivery == 1:
		return kgo.AckRelease, "RELEASE"
	case number%50 == 14:
		return kgo.AckReject, "REJECT"
	default:
		return kgo.AckAccept, "ACCEPT"
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: sq-share-go BOOTSTRAP")
	}
	// The partitions in which an acknowledgement of the current poll has failed.
	var failed sync.Map
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
		kgo.ShareGroup("workers"),
		kgo.ConsumeTopics("input"),
		// An acknowledgement waits for the fetch that is in flight.
		kgo.FetchMaxWait(100*time.Millisecond),
		kgo.MetadataMinAge(100*time.Millisecond),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			for _, result := range results {
				if result.Err != nil {
					fmt.Println("refused", result.Partition, result.Err)
					failed.Store(result.Partition, true)
				}
			}
		}),
	)
	if err != nil {
		log.Fatal(err)
	}
	for {
		failed.Clear()
		fetches := client.PollRecords(context.Background(), pollRecords)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		decided := map[int32][]string{}
		for _, record := range fetches.Records() {
			decided[record.Partition] = append(decided[record.Partition], decide(record))
		}
		if err := client.FlushAcks(context.Background()); err != nil {
			log.Fatal(err)
		}
		for partition, lines := range decided {
			if _, hasFailed := failed.Load(partition); !hasFailed {
				for _, line := range lines {
					fmt.Println("confirmed", line)
				}
			}
		}
	}
}

// decide acknowledges a record, and returns the line that describes the decision.
func decide(record *kgo.Record) string {
	number, err := strconv.Atoi(string(record.Value))
	if err != nil {
		log.Fatal(err)
	}
	status, name := verdict(number, record.DeliveryCount())
	line := fmt.Sprintf("%d %d %d %d %s", number, record.Partition, record.Offset, record.DeliveryCount(), name)
	fmt.Println("decided", line)
	record.Ack(status)
	return line
}
