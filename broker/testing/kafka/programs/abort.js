// kafkajs writes a record to each partition of a topic, and aborts that transaction. Arguments: the brokers, and the topic.
const { Kafka, Partitioners, logLevel } = require('kafkajs')

const kafka = new Kafka({ brokers: process.argv[2].split(','), logLevel: logLevel.ERROR, connectionTimeout: 30000, retry: { retries: 10 } })
const PARTITIONS = 4

async function main() {
  const producer = kafka.producer({ transactionalId: 'kafkajs', createPartitioner: Partitioners.DefaultPartitioner })
  await producer.connect()
  const transaction = await producer.transaction()
  const messages = Array.from({ length: PARTITIONS }, (_, partition) => ({ partition, value: 'aborted' }))
  await transaction.send({ topic: process.argv[3], messages })
  await transaction.abort()
  await producer.disconnect()
}

main().catch((error) => {
  console.error(error)
  process.exit(1)
})
