// An external application in Node, with plain amqplib: node owner.js URL EXCHANGE COUNT
//
// It declares an exchange and a queue, and prints "ready". After a line on its input it publishes COUNT invoices, some
// milliseconds apart. When its input ends, it prints the numbers of all invoices that its own queue received, as JSON.
const amqp = require("amqplib");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

async function main(url, exchange, count) {
  const connection = await amqp.connect(url);
  const channel = await connection.createConfirmChannel();
  const input = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const queue = `${exchange}.theirs`;
  await channel.assertExchange(exchange, "topic", { durable: true });
  await channel.assertQueue(queue, { durable: true });
  await channel.bindQueue(queue, exchange, "invoice.#");

  const received = [];
  let sawLast;
  const hasAll = new Promise((resolve) => (sawLast = resolve));
  await channel.consume(queue, (message) => {
    if (message.properties.type === "last") sawLast();
    else received.push(JSON.parse(message.content).number);
    channel.ack(message);
  });
  console.log("ready");

  await input.next();
  for (let number = 0; number < count; number++) {
    const body = Buffer.from(JSON.stringify({ number, account: `a${number % 7}` }));
    const properties = { persistent: true, timestamp: Date.now(), headers: { shop: { number: 3 } } };
    channel.publish(exchange, `invoice.${number % 3}`, body, properties);
    await sleep(10);
  }
  await channel.waitForConfirms();

  await input.next();
  channel.sendToQueue(queue, Buffer.alloc(0), { type: "last" });
  await hasAll;
  console.log(JSON.stringify(received));
  await connection.close();
}

main(process.argv[2], process.argv[3], Number(process.argv[4]));
