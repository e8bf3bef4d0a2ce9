// Repeats calls until it is killed, and prints each outcome. See test_overload.py.
const { setTimeout: sleep } = require('node:timers/promises');
const { MilvusClient } = require('@zilliz/milvus2-sdk-node');

const client = new MilvusClient({ address: process.argv[2] });
const items = { collection_name: 'items', timeout: 500 };
let lastKey = 0;

const calls = {
  has: async () => (await client.hasCollection(items)).value,
  search: async () => (await client.search({ ...items, data: [[1, 2]], limit: 10 })).results.length,
  async iterate() {
    let count = 0;
    const pages = await client.queryIterator({ ...items, filter: 'id >= 0', output_fields: ['id'], batchSize: 50 });
    for await (const page of pages) count += page.length;
    return count;
  },
  async insert() {
    const id = ++lastKey;
    const { status } = await client.insert({ collection_name: 'written', data: [{ id, vector: [1, 2] }] });
    return status.error_code === 'Success' ? id : 'error';
  },
};

async function repeat(name) {
  for (;;) {
    console.log(`outcome ${name} ${await calls[name]().catch(() => 'error')}`);
    await sleep(10);
  }
}

for (const name of Object.keys(calls)) {
  repeat(name);
  repeat(name);
}
