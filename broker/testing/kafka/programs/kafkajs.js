// kafkajs produces records with unordered timestamps, and two members of a group consume them.
// This client takes the lowest timestamp as a batch's base, and not that of the first record.
const assert = require('node:assert/strict')
const { setTimeout: sleep } = require('node:timers/promises')
const { Kafka, CompressionTypes, Partitioners, logLevel } = require('kafkajs')

const kafka = new Kafka({ brokers: process.argv[2].split(','), logLevel: logLevel.ERROR, connectionTimeout: 30000, retry: { retries: 10 } })
const topic = 'kafkajs'
const groupId = 'kafkajs'
const PARTITIONS = 4
const BATCHES_PER_PARTITION = 4
const RECORDS_PER_BATCH = 25

async function waitUntil(subject, condition) {
  const deadline = Date.now() + 60000
  while (!(await condition())) {
    assert(Date.now() < deadline, `waited in vain until ${subject}`)
    await sleep(100)
  }
}

// Returns the records that were sent, by partition.
async function produce() {
  const producer = kafka.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner })
  await producer.connect()
  const start = Date.now() - 60000
  const sent = Array.from({ length: PARTITIONS }, () => [])
  for (let batch = 0; batch < BATCHES_PER_PARTITION; batch++) {
    const messages = []
    for (const [partition, records] of sent.entries()) {
      for (let index = 0; index < RECORDS_PER_BATCH; index++) {
        const timestamp = String(start + batch * 1000 + ((index * 7 + 11) % RECORDS_PER_BATCH) * 10)
        const value = `${partition}-${records.length}`
        records.push({ offset: String(records.length), value, timestamp })
        messages.push({ partition, value, timestamp, headers: { copy: value } })
      }
    }
    await producer.send({ topic, messages, compression: batch % 2 ? CompressionTypes.GZIP : CompressionTypes.None })
  }
  await producer.disconnect()
  return sent
}

async function startMember(received) {
  const consumer = kafka.consumer({ groupId, heartbeatInterval: 200, maxWaitTimeInMs: 100 })
  const member = { consumer, partitions: [] }
  consumer.on(consumer.events.GROUP_JOIN, (event) => (member.partitions = event.payload.memberAssignment[topic] ?? []))
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({
    eachMessage: async ({ partition, message }) => {
      assert.equal(String(message.headers.copy), String(message.value))
      received[partition].push({ offset: message.offset, value: String(message.value), timestamp: message.timestamp })
    },
  })
  return member
}

async function main() {
  const admin = kafka.admin()
  await admin.connect()
  await admin.createTopics({ topics: [{ topic, numPartitions: PARTITIONS }] })

  const received = Array.from({ length: PARTITIONS }, () => [])
  const members = await Promise.all([startMember(received), startMember(received)])
  await waitUntil('each member has half of the partitions', () => members.every((member) => member.partitions.length === PARTITIONS / 2))
  const sent = await produce()
  await waitUntil('all offsets are committed', async () => {
    const [{ partitions }] = await admin.fetchOffsets({ groupId, topics: [topic] })
    return partitions.every(({ partition, offset }) => Number(offset) === sent[partition].length)
  })
  assert.deepEqual(received, sent)

  // A lookup by time finds the first record at or after that time, also in the middle of a compressed batch.
  const time = Number(sent[0][RECORDS_PER_BATCH + 1].timestamp)
  const found = await admin.fetchTopicOffsetsByTimestamp(topic, time)
  assert.equal(found.length, PARTITIONS)
  for (const { partition, offset } of found) {
    assert.equal(offset, sent[partition].find((record) => Number(record.timestamp) >= time).offset)
  }
  await Promise.all([admin.disconnect(), ...members.map((member) => member.consumer.disconnect())])
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
