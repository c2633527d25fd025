package main

import (
	"context"
	"errors"
	"log"
	"os"
	"sync"
	"time"

	"github.com/IBM/sarama"
)

type saramaGo struct{ brokers []string }

// saramaConfig allows the newest request versions. The default is those of Kafka 2.8.
// SARAMA_VERSION names another release.
func saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.MaxVersion
	if release := os.Getenv("SARAMA_VERSION"); release != "" {
		config.Version = must(sarama.ParseKafkaVersion(release))
	}
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Return.Successes = true
	config.Consumer.Retry.Backoff = 100 * time.Millisecond
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Consumer.Offsets.AutoCommit.Interval = commitInterval
	config.Consumer.Group.Session.Timeout = sessionTimeout
	config.Consumer.Group.Heartbeat.Interval = heartbeatInterval
	config.Consumer.Group.Rebalance.Retry.Backoff = 250 * time.Millisecond
	return config
}

func saramaEnableIdempotence(config *sarama.Config) {
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Net.MaxOpenRequests = 1
}

func (s saramaGo) create(topic string, partitions int32, settings map[string]string) {
	admin := must(sarama.NewClusterAdmin(s.brokers, saramaConfig()))
	detail := sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: -1, ConfigEntries: map[string]*string{}}
	for key, value := range settings {
		detail.ConfigEntries[key] = &value
	}
	check(admin.CreateTopic(topic, &detail, false))
	check(admin.Close())
}

func (s saramaGo) purge(topic string, offset int64) {
	admin := must(sarama.NewClusterAdmin(s.brokers, saramaConfig()))
	check(admin.DeleteRecords(topic, map[int32]int64{0: offset}))
	check(admin.Close())
}

func (s saramaGo) produce(topic, codec string, idempotent bool, records []record) {
	config := saramaConfig()
	check(config.Producer.Compression.UnmarshalText([]byte(codec)))
	config.Producer.Flush.Messages = batchRecords
	config.Producer.Flush.MaxMessages = batchRecords
	config.Producer.Flush.Frequency = 5 * time.Millisecond
	if idempotent {
		saramaEnableIdempotence(config)
	} else if config.Version == sarama.MaxVersion {
		config.Version = sarama.DefaultVersion
	}
	producer := must(sarama.NewAsyncProducer(s.brokers, config))
	go func() {
		for index, r := range records {
			producer.Input() <- &sarama.ProducerMessage{
				Topic:     topic,
				Timestamp: r.timestamp,
				Key:       sarama.ByteEncoder(r.key),
				Value:     sarama.ByteEncoder(r.value),
				Headers: convert(r.headers, func(h header) sarama.RecordHeader {
					return sarama.RecordHeader{Key: []byte(h.Key), Value: h.Value}
				}),
				Metadata: index,
			}
		}
	}()
	for range records {
		select {
		case sent := <-producer.Successes():
			printAck(sent.Metadata.(int), sent.Offset)
		case err := <-producer.Errors():
			log.Fatal(err)
		}
	}
	check(producer.Close())
}

// saramaNext prints the next record and returns its offset.
func saramaNext(partition sarama.PartitionConsumer) int64 {
	select {
	case m := <-partition.Messages():
		headers := convert(m.Headers, func(h *sarama.RecordHeader) header { return header{string(h.Key), h.Value} })
		printRecord(m.Offset, record{m.Timestamp, m.Key, m.Value, headers})
		return m.Offset
	case err := <-partition.Errors():
		panic(err)
	}
}

func (s saramaGo) consume(topic, start string, count int64) {
	config := saramaConfig()
	config.Consumer.Return.Errors = true
	config.Consumer.Fetch.Default = consumeFetchBytes
	consumer := must(sarama.NewConsumer(s.brokers, config))
	offsets := map[string]int64{"start": sarama.OffsetOldest, "end": sarama.OffsetNewest, "lost": 0}
	partition, err := consumer.ConsumePartition(topic, 0, choose(offsets, start))
	// Outside a group, the reset is up to the application.
	if start == "lost" && errors.Is(err, sarama.ErrOffsetOutOfRange) {
		partition, err = consumer.ConsumePartition(topic, 0, sarama.OffsetOldest)
	}
	check(err)
	if start == "end" {
		printReady()
	}
	for range count {
		saramaNext(partition)
	}
	check(partition.Close())
	check(consumer.Close())
}

func (s saramaGo) scan(topic string, fetchBytes int32, start, end int64) {
	config := saramaConfig()
	config.Consumer.Return.Errors = true
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Fetch.Default = fetchBytes
	config.Consumer.MaxWaitTime = 10 * time.Millisecond
	consumer := must(sarama.NewConsumer(s.brokers, config))
	partition := must(consumer.ConsumePartition(topic, 0, start))
	for next := start; next < end; {
		next = saramaNext(partition) + 1
	}
	check(partition.Close())
	check(consumer.Close())
}

// claimHandler runs for each assigned partition, until it is revoked.
type claimHandler func(sarama.ConsumerGroupSession, sarama.ConsumerGroupClaim)

func (claimHandler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (claimHandler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (handle claimHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	handle(session, claim)
	return nil
}

// nextClaimed returns nil when the partition is revoked.
func nextClaimed(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) *sarama.ConsumerMessage {
	select {
	case message := <-claim.Messages():
		return message
	case <-session.Context().Done():
		return nil
	}
}

func (s saramaGo) member(ctx context.Context, topic, group, mode string) {
	config := sarama.NewConfig()
	if mode != "default" {
		strategies := map[string]sarama.BalanceStrategy{
			"eager":       sarama.NewBalanceStrategyRange(),
			"cooperative": sarama.NewBalanceStrategyCooperativeSticky(),
		}
		config = saramaConfig()
		config.Consumer.Group.Rebalance.GroupStrategies = []sarama.BalanceStrategy{choose(strategies, mode)}
	}
	handler := claimHandler(func(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) {
		printChange("assigned", claim.Partition())
		defer printChange("revoked", claim.Partition())
		for m := nextClaimed(session, claim); m != nil; m = nextClaimed(session, claim) {
			printMemberRecord(m.Partition, m.Offset, m.Value)
			session.MarkMessage(m, "")
		}
	})
	consumer := must(sarama.NewConsumerGroup(s.brokers, group, config))
	for ctx.Err() == nil {
		// Consume returns after an eager rebalance, and with an error while the broker is down.
		warn(consumer.Consume(ctx, []string{topic}, handler))
	}
	check(consumer.Close())
}

// copyUntilError starts the producer first, which ends its predecessor's transaction.
func (s saramaGo) copyUntilError() error {
	config := saramaConfig()
	saramaEnableIdempotence(config)
	config.Producer.Transaction.ID = copyID
	config.Producer.Transaction.Retry.Backoff = 20 * time.Millisecond
	config.Producer.Transaction.Retry.Max = 250
	config.Consumer.Group.InstanceId = copyID
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	config.Consumer.Offsets.AutoCommit.Enable = false
	config.Consumer.MaxWaitTime = 100 * time.Millisecond
	producer, err := sarama.NewSyncProducer(s.brokers, config)
	if err != nil {
		return err
	}
	defer producer.Close()
	consumer, err := sarama.NewConsumerGroup(s.brokers, copyID, config)
	if err != nil {
		return err
	}
	defer consumer.Close()

	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	// The partitions take turns with the one producer.
	var turn sync.Mutex
	count := 0
	handler := claimHandler(func(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) {
		group := sarama.NewConsumerGroupMetadataFromSession(session, copyID, &config.Consumer.Group.InstanceId)
		for m := nextClaimed(session, claim); m != nil; m = nextClaimed(session, claim) {
			inputs := []*sarama.ConsumerMessage{m}
			for len(inputs) < copyRecords && len(claim.Messages()) > 0 {
				inputs = append(inputs, <-claim.Messages())
			}
			turn.Lock()
			for committed := false; !committed && ctx.Err() == nil; {
				count++
				committed = count%abortEvery != 0
				if err := saramaTransact(producer, group, inputs, committed); err != nil {
					fail(err)
				}
			}
			turn.Unlock()
		}
	})
	return errors.Join(consumer.Consume(ctx, []string{"input"}, handler), context.Cause(ctx))
}

func saramaTransact(
	producer sarama.SyncProducer, group *sarama.ConsumerGroupMetadata, inputs []*sarama.ConsumerMessage, commit bool,
) error {
	outputs := convert(inputs, func(m *sarama.ConsumerMessage) *sarama.ProducerMessage {
		return &sarama.ProducerMessage{
			Topic:     "output",
			Partition: int32(m.Offset % outputPartitions),
			Key:       sarama.ByteEncoder(m.Key),
			Value:     sarama.ByteEncoder(copiedValue(m.Value, commit)),
		}
	})
	if err := producer.BeginTxn(); err != nil {
		return err
	}
	if err := producer.SendMessages(outputs); err != nil {
		return err
	}
	if err := producer.AddMessageToTxnWithGroupMetadata(inputs[len(inputs)-1], group, nil); err != nil {
		return err
	}
	if commit {
		return producer.CommitTxn()
	}
	return producer.AbortTxn()
}
