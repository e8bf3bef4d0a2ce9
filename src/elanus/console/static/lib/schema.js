/** A collection's schema, and the rows that the REST API returns for it. */

/** @import {Names, Viewer} from "./principal.js" */
import { call } from "./api.js";
import { parse } from "./json.js";
import { viewerOf } from "./principal.js";

/** @typedef {Names & Viewer} Target */
/** @typedef {Record<string, any>} Row */
/** @typedef {string | number | bigint} Key */
/**
 * @typedef {object} Field
 * @property {string} name
 * @property {string} type Milvus's name, such as `VarChar`; empty for a key of the dynamic field.
 * @property {Record<string, string>} params
 * @property {string} [elementType]
 * @property {string} [description]
 * @property {boolean} [primaryKey]
 * @property {boolean} [autoId]
 * @property {boolean} [nullable]
 * @property {boolean} [partitionKey]
 * @property {boolean} [clusteringKey]
 * @property {any} [defaultValue]
 * @property {boolean} [hasOlderModel] Whether an older function has the type and inputs of its own.
 * @property {{kind: string, input: string, inputs: string[]}} [source] The function that computes it. `input` is the main one.
 */
/**
 * @typedef {object} Collection
 * @property {Target} target The members that name it in a request, and the principal if one was chosen.
 * @property {Field[]} fields
 * @property {Field} key
 * @property {boolean} isDynamic
 * @property {boolean} isProtected Whether it has row-level security.
 * @property {boolean} takesPolicies Whether `rls.enabled` is set, to either value.
 * @property {boolean} isForced Whether `skipRls` is forbidden.
 * @property {any} described The response of `collections/describe`.
 */

const FUNCTIONS = ["", "BM25", "embedding", "rerank", "MinHash"];
const INPUTS_SHOWN = 4;

/** @param {{key: string, value: string}[]} [pairs] */
export const fromPairs = (pairs = []) => Object.fromEntries(pairs.map(({ key, value }) => [key, value]));

/** @param {{inputFieldNames: string[], params?: {key: string, value: string}[]}} described A function. */
function inputsOf({ inputFieldNames, params }) {
  const extra = params?.find(({ key }) => key.toLowerCase() === "extra_input_fields")?.value ?? "";
  return [...(extra.match(/[^\s,"'[\]]+/g) ?? []), ...inputFieldNames];
}

/** @param {any} described A function. */
const purposeOf = (described) => `${described.type} ${inputsOf(described).sort()}`;

/**
 * Fetch a collection's schema.
 * @param {Target} target
 * @param {AbortSignal} [signal]
 * @returns {Promise<Collection>}
 */
export async function describe(target, signal) {
  const described = await call("collections/describe", target, { signal });
  /** @type {any[]} */
  const functions = described.functions;
  const fields = [...described.fields, ...described.structFields].map((field) => {
    const found = functions.find((one) => one.outputFieldNames.includes(field.name));
    const source = found && { kind: FUNCTIONS[found.type], input: found.inputFieldNames[0], inputs: inputsOf(found) };
    const hasOlderModel = found && found !== functions.find((one) => purposeOf(one) === purposeOf(found));
    return { ...field, params: fromPairs(field.params), source, hasOlderModel };
  });
  const key = fields.find((field) => field.primaryKey);
  const properties = fromPairs(described.properties);
  const [isProtected, isForced] = ["rls.enabled", "rls.force"].map((name) => /^true$/i.test(properties[name]));
  const takesPolicies = /^(true|false)$/i.test(properties["rls.enabled"]);
  const viewer = isProtected && viewerOf(target);
  const isDynamic = described.enableDynamicField;
  return { target: { ...target, ...viewer }, fields, key, isDynamic, isProtected, takesPolicies, isForced, described };
}

/** @param {Field} field */
export const isVector = (field) => field.type.endsWith("Vector");
/** @param {Field} field */
export const isNumber = (field) => /^(Int\d+|Float|Double)$/.test(field.type);
/** @param {Field} field */
export const isText = (field) => /^(VarChar|Text|String)$/.test(field.type);
/** @param {Field} field */
export const isDense = (field) => isVector(field) && !/^(Sparse|Array)/.test(field.type);
/** @param {Field} field */
export const isSortable = (field) => isNumber(field) || /^(VarChar|Bool|Timestamptz)$/.test(field.type);
/** @param {Field} field The term weights of BM25 cannot be read. */
export const isReadable = (field) => field.source?.kind !== "BM25";

/** @param {Field} field Return whether it is the vector of zeros that an import gives a table without one. */
export const isPlaceholder = (field) => /^no_vector_*$/.test(field.name) && isDense(field);
/** @param {Field} field Return how many numbers a value of this dense field has. */
export const lengthOf = (field) => Number(field.params.dim) / (field.type === "BinaryVector" ? 8 : 1);

/** @param {NonNullable<Field["source"]>} source Return a label such as `BM25 of title, plot`. */
export function sourceLabel({ kind, input, inputs }) {
  const names = inputs.length > INPUTS_SHOWN ? `${input} and ${inputs.length - 1} more` : inputs.join(", ");
  return `${kind} of ${names}`;
}

/** @param {Field} field Return whether an insert gives its value. */
export const isWritable = (field) => !field.source && !(field.primaryKey && field.autoId);

/** @param {Field} field Return a value that an insert accepts. A dense vector is random. */
export function exampleValue(field) {
  if (isDense(field)) {
    const isWhole = ["BinaryVector", "Int8Vector"].includes(field.type);
    return Array.from({ length: lengthOf(field) }, () =>
      isWhole ? Math.floor(128 * Math.random()) : Number((Math.random() - 0.5).toFixed(2)),
    );
  }
  if (isText(field)) return "example".slice(0, Number(field.params.max_length ?? Infinity));
  /** @type {Record<string, unknown>} */
  const examples = {
    Bool: true,
    JSON: {},
    SparseFloatVector: { 7: 0.5 },
    Geometry: "POINT (0 0)",
    Timestamptz: new Date().toISOString(),
  };
  return isNumber(field) ? 1 : (examples[field.type] ?? []);
}

/** @param {Field} field Return a type such as `FloatVector(384)` or `Array<Int64>`. */
export function typeLabel(field) {
  if (field.elementType) return `${field.type}<${field.elementType}>`;
  return field.params.dim ? `${field.type}(${field.params.dim})` : field.type || "dynamic";
}

/**
 * Return the output fields that select a collection's scalar values.
 * @param {Collection} collection
 */
export function scalarOutputs(collection) {
  const scalars = collection.fields.filter((field) => !isVector(field) && field.elementType !== "Struct");
  return [...scalars.map((field) => field.name), ...(collection.isDynamic ? ["$meta"] : [])];
}

/**
 * Return the fields that these rows have: the schema's, followed by the keys of the dynamic field.
 * @param {Collection} collection
 * @param {Row[]} rows
 * @returns {Field[]}
 */
export function fieldsIn(collection, rows) {
  const names = new Set(rows.flatMap(Object.keys));
  const declared = collection.fields.filter((field) => names.delete(field.name));
  return [...declared, ...[...names].map((name) => ({ name, type: "", params: {} }))];
}

/**
 * Return a field's value in a row, without the wrapping that the REST API gives to JSON, arrays and some vectors.
 * @param {Field} field
 * @param {Row} row
 */
export function valueIn(field, row) {
  const value = Object.hasOwn(row, field.name) ? row[field.name] : undefined;
  if (value === null || value === undefined) return value;
  if (field.type === "JSON") return parse(value);
  if (field.type === "Array" && value.Data) return Object.values(value.Data)[0].data;
  return isDense(field) && typeof value === "string" ? decodeVector(field.type, value) : value;
}

/**
 * @param {string} type
 * @param {string} base64
 */
function decodeVector(type, base64) {
  const { buffer } = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
  if (type === "BinaryVector") return [...new Uint8Array(buffer)];
  if (type === "Int8Vector") return [...new Int8Array(buffer)];
  const fractionBits = type === "Float16Vector" ? 10 : 7;
  const bias = 2 ** (14 - fractionBits) - 1;
  return [...new Uint16Array(buffer)].map((bits) => {
    const exponent = (bits & 0x7fff) >> fractionBits;
    const fraction = (bits % 2 ** fractionBits) / 2 ** fractionBits;
    const size = exponent ? (1 + fraction) * 2 ** (exponent - bias) : fraction * 2 ** (1 - bias);
    return Number((bits & 0x8000 ? -size : size).toPrecision(5));
  });
}

/**
 * Convert typed text to a primary key. Throws an Error if the key is an integer and the text is not.
 * @param {Collection} collection
 * @param {string} text
 * @returns {Key}
 */
export function parseKey(collection, text) {
  if (isText(collection.key)) return text;
  if (!/^\s*-?\d+\s*$/.test(text)) throw new Error(`${collection.key.name} is an integer, and “${text}” is not.`);
  return parse(String(BigInt(text)));
}

/**
 * Count the matching rows exactly.
 * @param {Target & {filter: string, exprParams?: object}} selection
 * @param {AbortSignal} [signal]
 * @returns {Promise<number>}
 */
export async function countRows(selection, signal) {
  const body = { ...selection, outputFields: ["count(*)"], consistencyLevel: "Strong" };
  const [counted] = await call("entities/query", body, { signal });
  return counted["count(*)"];
}

/**
 * Fetch one row. Throws an Error if it does not exist.
 * @param {Collection} collection
 * @param {Key} key
 * @param {string[]} outputFields
 * @param {AbortSignal} [signal]
 * @returns {Promise<Row>}
 */
export async function fetchRow(collection, key, outputFields, signal) {
  const body = { ...collection.target, id: [key], outputFields, consistencyLevel: "Strong" };
  const [row] = await call("entities/get", body, { signal });
  if (!row) throw new Error(`No row has the ${collection.key.name} ${key}.`);
  return row;
}
