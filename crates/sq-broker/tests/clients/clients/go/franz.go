package main

import (
	"context"
	"errors"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

type franzGo struct{ brokers []string }

// The defaults wait up to 5 s for a restarted broker or a new leader.
var franzQuickRetries = []kgo.Opt{
	kgo.RetryBackoffFn(func(int) time.Duration { return 100 * time.Millisecond }),
	kgo.RequestRetries(1000),
	kgo.MetadataMinAge(100 * time.Millisecond),
}

func (f franzGo) options(more ...kgo.Opt) []kgo.Opt {
	more = append(more, franzLogin()...)
	return append(more, kgo.SeedBrokers(f.brokers...), kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)))
}

func (f franzGo) client(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(f.options(options...)...))
}

func (f franzGo) create(topic string, partitions int32, settings map[string]string) {
	admin := kadm.NewClient(f.client())
	defer admin.Close()
	configs := map[string]*string{}
	for key, value := range settings {
		configs[key] = &value
	}
	must(admin.CreateTopic(context.Background(), partitions, -1, configs, topic))
}

func (f franzGo) purge(topic string, offset int64) {
	admin := kadm.NewClient(f.client())
	defer admin.Close()
	var offsets kadm.Offsets
	offsets.AddOffset(topic, 0, offset, -1)
	result := must(must(admin.DeleteRecords(context.Background(), offsets)).On(topic, 0, nil))
	check(result.Err)
	printWatermark(result.LowWatermark)
}

func (f franzGo) produce(topic, codec string, idempotent bool, records []record) {
	codecs := map[string]kgo.CompressionCodec{
		"none":   kgo.NoCompression(),
		"gzip":   kgo.GzipCompression(),
		"snappy": kgo.SnappyCompression(),
		"lz4":    kgo.Lz4Compression(),
		"zstd":   kgo.ZstdCompression(),
	}
	options := []kgo.Opt{
		kgo.DefaultProduceTopic(topic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(choose(codecs, codec)),
		// Its limit on the bytes of a batch would refuse the largest records.
		kgo.MaxBufferedRecords(2 * batchRecords),
	}
	if !idempotent {
		options = append(options, kgo.DisableIdempotentWrite(), kgo.RequiredAcks(kgo.LeaderAck()))
	}
	client := f.client(options...)
	defer client.Close()
	for index, r := range records {
		headers := convert(r.headers, func(h header) kgo.RecordHeader { return kgo.RecordHeader(h) })
		message := &kgo.Record{Timestamp: r.timestamp, Key: r.key, Value: r.value, Headers: headers}
		client.Produce(context.Background(), message, func(sent *kgo.Record, err error) {
			check(err)
			printAck(index, sent.Offset)
		})
	}
	check(client.Flush(context.Background()))
}

func franzAssign(topic string, offset kgo.Offset) kgo.Opt {
	return kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: offset}})
}

// franzPoll prints and returns the next records.
func franzPoll(client *kgo.Client) []*kgo.Record {
	fetches := client.PollFetches(context.Background())
	fetches.EachError(func(_ string, _ int32, err error) {
		// ErrDataLoss only tells that the consumer has rewound after a truncation.
		if _, rewound := errors.AsType[*kgo.ErrDataLoss](err); !rewound {
			log.Fatal(err)
		}
	})
	records := fetches.Records()
	for _, r := range records {
		headers := convert(r.Headers, func(h kgo.RecordHeader) header { return header(h) })
		printRecord(r.Offset, record{r.Timestamp, r.Key, r.Value, headers})
	}
	return records
}

func (f franzGo) consume(topic, start string, count int64) {
	offset := kgo.NewOffset().AtStart()
	switch start {
	case "lost":
		offset = offset.At(0)
	case "end":
		admin := kadm.NewClient(f.client())
		ends := must(admin.ListEndOffsets(context.Background(), topic))
		admin.Close()
		check(ends.Error())
		offset = offset.At(ends[topic][0].Offset)
	}
	client := f.client(append(franzQuickRetries, franzAssign(topic, offset), kgo.FetchMaxPartitionBytes(consumeFetchBytes))...)
	defer client.Close()
	if start == "end" {
		printReady()
	}
	for count > 0 {
		count -= int64(len(franzPoll(client)))
	}
}

func (f franzGo) scan(topic string, fetchBytes int32, start, end int64) {
	client := f.client(
		franzAssign(topic, kgo.NewOffset().At(start)),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxPartitionBytes(fetchBytes),
		kgo.FetchMaxWait(10*time.Millisecond),
	)
	defer client.Close()
	for next := start; next < end; {
		for _, r := range franzPoll(client) {
			next = r.Offset + 1
		}
	}
}

func (f franzGo) member(ctx context.Context, topic, group, mode string) {
	report := func(change string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			printChange(change, partitions[topic]...)
		}
	}
	options := []kgo.Opt{
		kgo.ConsumerGroup(group),
		kgo.ConsumeTopics(topic),
		kgo.OnPartitionsAssigned(report("assigned")),
		kgo.OnPartitionsLost(report("revoked")),
		kgo.OnPartitionsRevoked(func(ctx context.Context, client *kgo.Client, partitions map[string][]int32) {
			// This callback replaces the one that commits.
			warn(client.CommitUncommittedOffsets(ctx))
			printChange("revoked", partitions[topic]...)
		}),
	}
	if mode != "default" {
		protocols := map[string]kgo.Opt{
			"eager":       kgo.Balancers(kgo.RangeBalancer()),
			"cooperative": kgo.Balancers(kgo.CooperativeStickyBalancer()),
			"consumer":    kgo.ServerSideBalancer(),
		}
		options = append(options, franzQuickRetries...)
		options = append(options, choose(protocols, mode), kgo.SessionTimeout(sessionTimeout),
			kgo.HeartbeatInterval(heartbeatInterval), kgo.AutoCommitInterval(commitInterval))
	}
	client := f.client(options...)
	defer client.Close()
	for ctx.Err() == nil {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) {
			// After an error of its session, the client joins the group again.
			if _, rejoins := errors.AsType[*kgo.ErrGroupSession](err); !rejoins && ctx.Err() == nil {
				log.Fatal(err)
			}
		})
		fetches.EachRecord(func(r *kgo.Record) { printMemberRecord(r.Partition, r.Offset, r.Value) })
	}
}

// copyUntilError relies on the session to rewind after an abort. End does not retry a refused connection.
func (f franzGo) copyUntilError() error {
	ctx := context.Background()
	session := must(kgo.NewGroupTransactSession(f.options(append(franzQuickRetries,
		kgo.TransactionalID(copyID),
		kgo.DefaultProduceTopic("output"),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ConsumerGroup(copyID),
		kgo.InstanceID(copyID),
		kgo.ConsumeTopics("input"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(100*time.Millisecond),
	)...)...))
	defer session.Close()
	// Ends the transaction of a killed predecessor. Fetching the group's offsets would wait for its timeout.
	if _, _, err := session.Client().ProducerID(ctx); err != nil {
		return err
	}
	for count := 1; ; count++ {
		var inputs []*kgo.Record
		for len(inputs) == 0 {
			fetches := session.PollRecords(ctx, copyRecords)
			warn(fetches.Err())
			inputs = fetches.Records()
		}
		commit := count%abortEvery != 0
		outputs := convert(inputs, func(r *kgo.Record) *kgo.Record {
			return &kgo.Record{Partition: int32(r.Offset % outputPartitions), Key: r.Key, Value: copiedValue(r.Value, commit)}
		})
		if err := session.Begin(); err != nil {
			return err
		}
		err := session.ProduceSync(ctx, outputs...).FirstErr()
		warn(err)
		if _, err := session.End(ctx, kgo.TransactionEndTry(commit && err == nil)); err != nil {
			return err
		}
	}
}
