// Group member for kafkajs: `member.js BOOTSTRAP TOPIC GROUP MODE`. See ../README.md for the output format.
'use strict'

const console = require('node:console')
const { once } = require('node:events')
const { createRequire } = require('node:module')
const process = require('node:process')

// The packages are installed outside the source tree.
const { Kafka } = createRequire(process.env.SQ_NODE_MODULES + '/')('kafkajs')

async function main(bootstrap, topic, groupId, mode) {
  const tuned = mode !== 'default'
  const logCreator = () => entry => console.error(JSON.stringify(entry.log))
  const kafka = new Kafka({ brokers: bootstrap.split(','), logCreator })
  const settings = tuned ? { sessionTimeout: 10000, heartbeatInterval: 500, maxWaitTimeInMs: 500 } : {}
  const consumer = kafka.consumer({ groupId, ...settings })

  // kafkajs has no revocation callback: each join replaces the whole assignment.
  let owned = []
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    console.log(['revoked', ...owned].join(' '))
    owned = payload.memberAssignment[topic] ?? []
    console.log(['assigned', ...owned].join(' '))
  })

  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: tuned })
  await consumer.run({
    eachMessage: async ({ partition, message }) =>
      console.log(`record ${partition} ${message.offset} ${message.value}`),
  })
  await once(process.stdin.resume(), 'end')
  await consumer.disconnect()
}

main(...process.argv.slice(2)).then(() => process.exit(0))
