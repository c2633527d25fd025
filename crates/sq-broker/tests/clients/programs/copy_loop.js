// The transactional copy loop of kafkajs: `copy_loop.js BOOTSTRAP`. ../README.md describes it.
'use strict'

const console = require('node:console')
const { createRequire } = require('node:module')
const process = require('node:process')

// The packages are installed outside the source tree.
const { Kafka } = createRequire(process.env.SQ_NODE_MODULES + '/')('kafkajs')

const ABORT_EVERY = 4
const PARTITIONS = 3
const retry = { initialRetryTime: 20, maxRetryTime: 500, retries: 20 }

async function copy(producer, batch, commit) {
  const transaction = await producer.transaction()
  // One partition per call: when kafkajs retries a send, it skips the brokers that have answered, even if they now
  // lead a partition that failed.
  for (let partition = 0; partition < PARTITIONS; partition++) {
    const messages = batch.messages
      .filter(({ offset }) => Number(offset) % PARTITIONS === partition)
      .map(({ key, value }) => ({ partition, key, value: commit ? value : 'aborted' }))
    if (messages.length > 0) await transaction.send({ topic: 'output', messages })
  }
  const partitions = [{ partition: batch.partition, offset: String(Number(batch.lastOffset()) + 1) }]
  await transaction.sendOffsets({ consumerGroupId: 'copy', topics: [{ topic: 'input', partitions }] })
  await (commit ? transaction.commit() : transaction.abort())
}

// Copies until the first error. kafkajs cannot ask for stable offsets, so the producer connects first: that ends
// its predecessor's transaction before the consumer fetches the group's offsets.
async function session(kafka) {
  const producer = kafka.producer({ transactionalId: 'copy', idempotent: true, maxInFlightRequests: 1, retry })
  const consumer = kafka.consumer({
    groupId: 'copy',
    sessionTimeout: 10000,
    heartbeatInterval: 500,
    maxWaitTimeInMs: 100,
    maxBytesPerPartition: 2048,
    retry: { ...retry, restartOnFailure: async () => false },
  })
  let count = 0
  let failed = false
  try {
    await producer.connect()
    await consumer.connect()
    await consumer.subscribe({ topic: 'input', fromBeginning: true })
    await new Promise((_, reject) => {
      // A rejoin fetches the offsets again, possibly before the last commit has reached them.
      consumer.on(consumer.events.GROUP_JOIN, () => {
        if (count === 0) return
        failed = true
        reject(new Error('the consumer rejoined'))
      })
      consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error))
      const eachBatch = async ({ batch }) => {
        if (failed) return
        try {
          if (++count % ABORT_EVERY === 0) await copy(producer, batch, false)
          await copy(producer, batch, true)
        } catch (error) {
          failed = true
          reject(error)
        }
      }
      consumer.run({ autoCommit: false, eachBatch }).catch(reject)
    })
  } finally {
    await consumer.disconnect().catch(console.error)
    await producer.disconnect().catch(console.error)
  }
}

async function main(bootstrap) {
  for (;;) await session(new Kafka({ brokers: bootstrap.split(','), retry })).catch(console.error)
}

main(process.argv[2])
