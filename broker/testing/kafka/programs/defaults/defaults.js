// @ts-check
// The application of the suite "defaults" on kafkajs. judge/suites/defaults.py describes it.
// Arguments: the brokers, the name of the topic and the group, and the folder of the signals.
const { existsSync } = require('node:fs')
const { join } = require('node:path')
const { setTimeout: sleep } = require('node:timers/promises')
const { Kafka } = require('kafkajs')

const [brokers, name, signals] = process.argv.slice(2)
const kafka = new Kafka({ brokers: brokers.split(',') })

/** @type {(role: string, kind: string, value: unknown) => void} */
const report = (role, kind, value) => console.log(`event ${role} ${kind} ${value}`)

/** @returns {Promise<void>} */
async function write() {
  const producer = kafka.producer()
  await producer.connect()
  /** @type {Set<Promise<unknown>>} */
  const sends = new Set()
  for (let number = 0; !existsSync(join(signals, 'stop')); number++) {
    const text = String(number)
    const send = producer.send({ topic: name, messages: [{ key: text, value: text }] }).then(
      () => report('writer', 'acknowledged', text),
      () => report('writer', 'failed', text),
    )
    sends.add(send)
    send.then(() => sends.delete(send))
    await sleep(20)
    if (sends.size >= 8) await Promise.race(sends)
  }
  await Promise.all(sends)
  report('writer', 'stopped', 0)
}

/** @returns {Promise<void>} */
async function read() {
  const consumer = kafka.consumer({ groupId: name })
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    if (!payload.restart) report('reader', 'fatal', payload.error)
  })
  await consumer.connect()
  await consumer.subscribe({ topics: [name] })
  await consumer.run({ eachMessage: async ({ message }) => report('reader', 'read', message.value) })
}

write().catch(error => report('writer', 'fatal', error))
read().catch(error => report('reader', 'fatal', error))
