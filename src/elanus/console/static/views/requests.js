/** The request console: sends any call of the REST API, starting from examples that fit a collection. */

/** @import {Context} from "../lib/router.js" */
/** @import {Collection} from "../lib/schema.js" */
import { badge, card, codeBlock, notice, padded, pageHeader } from "../components/blocks.js";
import { form, input, labelled, select, whileBusy } from "../components/controls.js";
import { call, isAbort, messageOf, rawCall } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { parse, RawJson, stringify } from "../lib/json.js";
import { href, navigate } from "../lib/router.js";
import { describe, exampleValue, isDense, isText, isWritable, scalarOutputs } from "../lib/schema.js";
import { listDatabases, rightsOn } from "../lib/session.js";

/** @typedef {[title: string, route: string, body: object]} Example */

const RESPONSE_CHARACTERS_MAX = 200_000;

/** @param {Context} context */
export async function render({ query, signal }) {
  const databases = await listDatabases(signal);
  const dbName = query.get("db") ?? databases[0];
  /** @type {string[]} */
  const names = await call("collections/list", { dbName }, { signal });
  const collectionName = names.find((name) => name === query.get("collection")) ?? names[0];
  const target = { dbName, collectionName };
  const mayDescribe = collectionName && (await rightsOn(target, signal)).can("DescribeCollection");
  const collection = mayDescribe ? await describe(target, signal) : undefined;
  const examples = [...(collection ? examplesFor(collection) : []), ...generalExamples(dbName)];

  const route = input({ class: "mono", required: true, pattern: "[a-z_0-9\\/]+" });
  const body = h("textarea", { class: "mono", rows: 16, spellcheck: "false" });
  const example = select(examples.map(([title]) => title));
  example.onchange = () => {
    const [, path, members] = examples[example.selectedIndex];
    route.value = path;
    body.value = formatted(members);
  };
  example.dispatchEvent(new Event("change"));
  const status = h("span", { class: "row", role: "status" });
  const response = padded(h("p", "muted", "Choose an example, change it, and send it."));
  const submit = h("button", "button primary", "Send");

  async function send() {
    fill(status);
    try {
      const began = performance.now();
      const reply = await rawCall(route.value.replace(/^\/?(v2\/vectordb\/)?/, ""), checked(body.value), signal);
      const elapsed = duration(performance.now() - began);
      const json = reply.isJson ? parse(reply.text) : undefined;
      const text = json ? formatted(json) : reply.text;
      const isGood = reply.status < 400 && !json?.code;
      fill(status, badge(json?.code ? `Error ${json.code}` : `HTTP ${reply.status}`, isGood ? "good" : "bad"), elapsed);
      const cut = text.length > RESPONSE_CHARACTERS_MAX && notice("info", "Only the beginning is shown.");
      fill(response, cut, codeBlock(text.slice(0, RESPONSE_CHARACTERS_MAX)));
    } catch (error) {
      if (!isAbort(error)) fill(response, notice("bad", messageOf(error)));
    }
  }

  body.onkeydown = (event) => event.key !== "Enter" || !(event.ctrlKey || event.metaKey) || submit.click();
  const database = select(databases, dbName, { onchange: () => navigate(href(["requests"], { db: database.value })) });
  const chosen = select(names, collectionName, {
    onchange: () => navigate(href(["requests"], { db: dbName, collection: chosen.value })),
  });
  const request = form(
    "card-body",
    () => whileBusy(submit, send),
    labelled("Example", example),
    labelled("Route", route, "Below /v2/vectordb/, or starting with elanus/"),
    labelled("Body", body),
    h("div", "row", submit, h("small", "", "Ctrl+Enter")),
  );
  const header = pageHeader(
    "Requests",
    "Calls the REST API with your privileges. Writes take effect at once.",
    databases.some((name) => name !== "default") && h("label", "inline", "Database", database),
    names.length > 0 && h("label", "inline", "Collection", chosen),
  );
  return h(
    "div",
    "page",
    header,
    h("div", "columns requests", card("Request", null, request), card("Response", status, response)),
  );
}

/** @param {string} text Throws an Error if it is not JSON. */
function checked(text) {
  try {
    return new RawJson(text.trim() || "{}");
  } catch (error) {
    throw new Error(`The body is not valid JSON: ${messageOf(error)}`);
  }
}

/** @param {unknown} value Return indented JSON with each list of numbers on one line. */
const formatted = (value) =>
  stringify(value, 2).replace(/\[\n[-+\d.e,\s]+\]/g, (list) => list.replace(/\s+/g, "").replaceAll(",", ", "));

/**
 * @param {Collection} collection
 * @returns {Example[]}
 */
function examplesFor(collection) {
  const { target, key, fields } = collection;
  const outputFields = scalarOutputs(collection);
  const vector = fields.find((field) => isDense(field) && !field.source);
  const text = fields.find((field) => field.source && field.source.kind !== "MinHash");
  const required = fields.filter((field) => isWritable(field) && !field.nullable);
  const row = Object.fromEntries(required.map((field) => [field.name, exampleValue(field)]));
  const filter = `${key.name} in ${isText(key) ? '["example"]' : "[1]"}`;
  const searches = [
    vector && { title: "Search by vector", annsField: vector.name, data: [exampleValue(vector)] },
    text && { title: "Search by text", annsField: text.name, data: ["your words"] },
  ].filter((one) => one !== undefined);
  return [
    ["Query rows", "entities/query", { ...target, filter: "", outputFields, limit: 3 }],
    ["Count rows", "entities/query", { ...target, filter: "", outputFields: ["count(*)"] }],
    ...searches.map(
      ({ title, ...search }) =>
        /** @type {Example} */ ([title, "entities/search", { ...target, limit: 3, outputFields, ...search }]),
    ),
    ["Insert a row", "entities/insert", { ...target, data: [row] }],
    ["Delete rows", "entities/delete", { ...target, filter }],
    ["Describe the collection", "collections/describe", target],
  ];
}

/**
 * @param {string} dbName
 * @returns {Example[]}
 */
const generalExamples = (dbName) => [
  ["List collections", "collections/list", { dbName }],
  ["Create a collection", "collections/create", { dbName, collectionName: "example", dimension: 4 }],
  ["Server status", "elanus/status", {}],
];
