// Round trips of a few rows by Milvus's Node client: `node roundtrip.js HOST:PORT`. Fails where anything is not exact.
const assert = require('node:assert/strict');
const { ConsistencyLevelEnum, DataType, FunctionType, MilvusClient } = require('@zilliz/milvus2-sdk-node');

const collection_name = 'from_node';
// No number of JavaScript holds these: the client takes and gives them as texts.
const ids = ['9007199254740993', '9223372036854775807', '-9007199254740993'];
const vectors = [[1, 0], [0, 1], [-1, 0]];

async function done(answer) {
  const told = await answer;
  const status = told.status ?? told;
  assert.equal(status.error_code, 'Success', status.reason);
  return told;
}

async function integers(client) {
  await done(client.createCollection({
    collection_name,
    consistency_level: ConsistencyLevelEnum.Strong,
    fields: [
      { name: 'id', data_type: DataType.Int64, is_primary_key: true },
      { name: 'twin', data_type: DataType.Int64 },
      { name: 'vector', data_type: DataType.FloatVector, dim: 2 },
    ],
    index_params: [{ field_name: 'vector', index_type: 'FLAT', metric_type: 'COSINE' }],
  }));
  const data = ids.map((id, row) => ({ id, twin: id, vector: vectors[row] }));
  assert.equal((await done(client.insert({ collection_name, data }))).insert_cnt, '3');
  await done(client.loadCollectionSync({ collection_name }));

  const found = await done(client.search({ collection_name, data: [0.1, 1], limit: 2, output_fields: ['id', 'twin'] }));
  assert.deepEqual(found.results.map(one => [one.id, one.twin]), [[ids[1], ids[1]], [ids[0], ids[0]]]);

  await done(client.delete({ collection_name, ids: [ids[1]] }));
  const left = await done(client.query({ collection_name, filter: 'id > 0', output_fields: ['twin'] }));
  assert.deepEqual(left.data.map(one => one.twin), [ids[0]]);
  await done(client.dropCollection({ collection_name }));
  assert.equal((await done(client.hasCollection({ collection_name }))).value, false);
}

// Texts that the server makes vectors of, arrays of structs, nulls and undeclared keys.
async function films(client) {
  const collection_name = 'films_from_node';
  await done(client.createCollection({
    collection_name,
    consistency_level: ConsistencyLevelEnum.Strong,
    enable_dynamic_field: true,
    fields: [
      { name: 'id', data_type: DataType.Int64, is_primary_key: true },
      { name: 'title', data_type: DataType.VarChar, max_length: 100, enable_analyzer: true },
      { name: 'words', data_type: DataType.SparseFloatVector },
      { name: 'notes', data_type: DataType.JSON, nullable: true },
      { name: 'clips', data_type: DataType.Array, element_type: DataType.Struct, max_capacity: 4, fields: [
        { name: 'second', data_type: DataType.Int32 },
        { name: 'look', data_type: DataType.FloatVector, dim: 2 },
      ] },
    ],
    functions: [
      { name: 'bm25', type: FunctionType.BM25, input_field_names: ['title'], output_field_names: ['words'], params: {} },
    ],
    index_params: [
      { field_name: 'words', index_type: 'SPARSE_INVERTED_INDEX', metric_type: 'BM25' },
      { field_name: 'clips[look]', index_type: 'HNSW', metric_type: 'MAX_SIM_COSINE' },
    ],
  }));
  const rows = [
    { id: '1', title: 'the red house', notes: null, clips: [{ second: 5, look: [1, 0] }] },
    {
      id: '2', title: 'a blue house', notes: { floor: 2 },
      clips: [{ second: 6, look: [0, 1] }, { second: 7, look: [1, 1] }],
    },
  ];
  await done(client.insert({ collection_name, data: rows.map(row => ({ ...row, color: row.title.split(' ')[1] })) }));

  const all = await done(client.query({ collection_name, filter: 'id > 0', output_fields: ['*'] }));
  assert.deepEqual(all.data, rows.map(row => ({ ...row, $meta: { color: row.title.split(' ')[1] } })));
  const pages = await client.queryIterator({ collection_name, batchSize: 1, output_fields: ['color'] });
  const colors = [];
  for await (const [row] of pages) colors.push(row.$meta.color);
  assert.deepEqual(colors, ['red', 'blue']);

  const byWords = { data: 'red', anns_field: 'words', limit: 2 };
  const byLooks = { data: [[1, 0]], anns_field: 'clips[look]', limit: 2 };
  const found = await done(client.search({ collection_name, data: [byWords, byLooks], limit: 2, output_fields: ['id'] }));
  assert.deepEqual(found.results.map(one => one.id), ['1', '2']);

  await done(client.upsert({ collection_name, partial_update: true, data: [{ id: 1, notes: { floor: 1 } }] }));
  await done(client.addCollectionField({ collection_name, field: { name: 'year', data_type: 'Int64', nullable: true } }));
  const output_fields = ['notes', 'year'];
  const changed = await done(client.query({ collection_name, filter: 'year is null', output_fields }));
  assert.deepEqual(changed.data.map(row => [row.notes, row.year]), [[{ floor: 1 }, null], [{ floor: 2 }, null]]);
  await done(client.dropCollection({ collection_name }));
}

async function main(address, token) {
  const client = new MilvusClient({ address, token });
  await client.connectPromise;
  await integers(client);
  await films(client);
  await client.closeConnection();
}

main(process.argv[2], process.argv[3]).catch(error => {
  console.error(error);
  process.exit(1);
});
