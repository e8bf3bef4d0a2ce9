/** Turns what the user entered into a search request. The Search and Map tabs share it. */

/** @import {Rights} from "../../lib/session.js" */
/** @import {Collection, Field, Key} from "../../lib/schema.js" */
/** @import {Explained} from "./insights.js" */
import { call } from "../../lib/api.js";
import { parseParams } from "../../lib/params.js";
import { fetchRow, isPlaceholder, isVector, parseKey, scalarOutputs, valueIn } from "../../lib/schema.js";
import { parsed, valueFault } from "../../lib/typed_values.js";

/**
 * How to rank: by one field, or by fusing the min-max scores of several. Without `weights`, their ranks are fused.
 * @typedef {{fields: string[], weights: number[], params: string}} Setting
 */
/**
 * A search, as the URL stores it. It has two settings when they are compared.
 * @typedef {{by: string, q: string, filter: string, limit: number, settings: Setting[]}} Search
 */
/** @typedef {{route: "search" | "hybrid_search", body: Record<string, any>, isWordsOnly?: boolean}} Request */
/**
 * `questions` have known embeddings. A search by a row first reads that row, which not every user may.
 * @typedef {{collection: Collection, questions: Map<string, number[]>, mayReadRows: boolean}} Searchable
 */

export const LIMIT_MAX = 200;
/** Highlights are delimited by private-use characters, which cannot be mistaken for markup in the text. */
export const [MARK_START, MARK_END] = ["\uE000", "\uE001"];
/** Each search of a hybrid search returns at least this many hits, as in `elanus search`, so that they can overlap. */
const CANDIDATES = 50;
const BY_RANK = "rrf";
const RRF_K = 60;
const DEMO_FIELDS = "package,section,installed_size_kb,depends,tags,description,words,embedding";

/** @type {{text: string, vector: number[]}[] | undefined} */
let demoQuestions;
/** @type {{text: string, vector: Promise<number[]>} | undefined} The last typed question. */
let embedded;
export const WORDS_ONLY =
  "This query is searched by words only, not by meaning, because the server does not have the embedding model. " +
  "Pick a suggested question, or run “elanus demo --ui” once with network access on the server's machine.";

/**
 * The demo collection has no embedding function, but it comes with questions whose embeddings are known.
 * @param {Collection} collection
 * @param {Rights} rights
 * @returns {Promise<Searchable>}
 */
export async function searchable(collection, { can }) {
  const isDemo = collection.fields.map((field) => field.name).join() === DEMO_FIELDS;
  if (isDemo) demoQuestions ??= await call("elanus/demo/queries");
  const known = (isDemo && demoQuestions) || [];
  const questions = new Map(known.map(({ text, vector }) => [text, vector]));
  return { collection, questions, mayReadRows: can("Query") };
}

/**
 * Return the embedding of a question about the demo data. It is empty if the server does not have the model.
 * @param {Searchable} source
 * @param {string} text
 * @returns {Promise<number[]>}
 */
async function embeddingOf({ collection, questions }, text) {
  const known = questions.get(text);
  if (known) return known;
  if (embedded?.text !== text) {
    embedded = { text, vector: call("elanus/demo/embed", { ...collection.target, text }).then(({ vector }) => vector) };
    embedded.vector.catch(() => {
      embedded = undefined;
    });
  }
  return embedded.vector;
}

/**
 * Return the vector fields that can be searched by text, vector or row.
 * @param {Searchable} source
 * @param {string} by
 */
export function fieldsFor({ collection, questions, mayReadRows }, by) {
  const fields = collection.fields.filter(
    (field) => isVector(field) && field.type !== "ArrayOfVector" && !isPlaceholder(field),
  );
  const usable = fields.filter((field) => {
    if (by === "text") return field.source || questions.size > 0;
    return by === "row" ? mayReadRows : field.source?.kind !== "BM25";
  });
  return usable.sort((a, b) => Number(a.source?.kind === "BM25") - Number(b.source?.kind === "BM25"));
}

/** @param {Searchable} source Return by what it can be searched, with the default first. */
export const modesOf = (source) => ["text", "row", "vector"].filter((mode) => fieldsFor(source, mode).length);

/**
 * Read a search from a URL, with defaults for what is missing or no longer valid.
 * @param {Searchable} source
 * @param {URLSearchParams} query
 * @returns {Search}
 */
export function readSearch(source, query) {
  const modes = modesOf(source);
  const by = modes.find((mode) => mode === query.get("by")) ?? modes[0];
  const usable = fieldsFor(source, by).map((field) => field.name);
  const current = fieldsFor(source, by).flatMap((field) => (field.hasOlderModel ? [] : [field.name]));
  const settings = (query.has("in2") ? ["", "2"] : [""]).map((suffix) => {
    const named = (query.get(`in${suffix}`) ?? "").split(",").filter((name) => usable.includes(name));
    const fields = named.length ? named : current.slice(0, by === "text" ? undefined : 1);
    const text = query.get(`weights${suffix}`) ?? "";
    const stated = text.split(",").filter(Boolean).map(Number);
    const weights = stated.length === fields.length ? stated : fields.map(() => 1);
    return {
      fields,
      weights: text === BY_RANK ? [] : weights,
      params: query.get(`params${suffix}`) ?? "",
    };
  });
  const limit = Math.min(LIMIT_MAX, Math.max(1, Math.floor(Number(query.get("limit"))) || 10));
  return { by, q: query.get("q") ?? "", filter: query.get("filter") ?? "", limit, settings };
}

/**
 * Return the query of the URL that `readSearch` reads.
 * @param {Search} search
 */
export function writeSearch({ by, q, filter, limit, settings }) {
  const entries = settings.flatMap(({ fields, weights, params }, index) => {
    const fusion = fields.length > 1 ? weights.join() || BY_RANK : "";
    const members = Object.entries({ in: fields.join(), weights: fusion, params });
    return members.map(([name, value]) => [name + (index ? "2" : ""), value]);
  });
  return { by, q, filter, limit: limit !== 10 && limit, ...Object.fromEntries(entries) };
}

/** @param {number} index Return the output field with the own score of that search of a hybrid search. */
export function scoreName(index) {
  return `$score[${index}]`;
}

/**
 * Build the request for one setting. Throws an Error that says what to correct.
 * @param {Searchable} source
 * @param {Search} search
 * @param {Setting} setting
 * @returns {Promise<Request>}
 */
async function buildRequest(source, search, setting) {
  const { collection } = source;
  const chosen = setting.fields.map(
    (name) => /** @type {Field} */ (collection.fields.find((one) => one.name === name)),
  );
  const isWordsOnly =
    search.by === "text" && chosen.some((field) => !field.source) && !(await embeddingOf(source, search.q)).length;
  const fields = chosen.filter((field) => field.source || !isWordsOnly);
  if (!fields.length) {
    throw new Error(
      chosen.length
        ? "The server does not have the embedding model. Tick “words”, or pick a suggested question."
        : "Choose a field to search.",
    );
  }
  const params = parseParams(setting.params);
  /** @param {Field} field */
  const searchParamsFor = (field) => {
    const applies = fields.length === 1 || field.source?.kind !== "BM25";
    return applies && Object.keys(params).length ? { params } : undefined;
  };
  const searches = await Promise.all(
    fields.map(async (field) => ({
      annsField: field.name,
      data: [await queryFor(source, search, field)],
      filter: search.filter || undefined,
      searchParams: searchParamsFor(field),
    })),
  );
  const tags = {
    highlight_search_text: true,
    pre_tags: [MARK_START],
    post_tags: [MARK_END],
    fragment_size: 240,
    fragment_offset: 80,
  };
  const highlighter = fields.some((field) => field.source?.kind === "BM25")
    ? { type: "Lexical", params: tags }
    : undefined;
  const shared = { limit: search.limit, outputFields: scalarOutputs(collection), highlighter };
  if (searches.length === 1)
    return { route: "search", body: { ...collection.target, ...searches[0], ...shared }, isWordsOnly };
  const weights = fields.map((field) => setting.weights[chosen.indexOf(field)]);
  const rerank = setting.weights.length
    ? { strategy: "weighted", params: { weights, norm_score: "min_max" } }
    : { strategy: "rrf", params: { k: RRF_K } };
  const each = searches.map((one) => ({ ...one, limit: Math.max(CANDIDATES, search.limit) }));
  shared.outputFields = [...shared.outputFields, ...fields.map((_, index) => scoreName(index))];
  return { route: "hybrid_search", body: { ...collection.target, search: each, rerank, ...shared } };
}

/**
 * Run the search for one setting.
 * @param {Searchable} source
 * @param {Search} search
 * @param {Setting} setting
 * @param {AbortSignal} signal
 * @returns {Promise<Explained>}
 */
export async function runSearch(source, search, setting, signal) {
  const request = await buildRequest(source, search, setting);
  // With the prefix, fields named distance and highlight have room beside the computed values.
  const explained = await call(`elanus/explain/${request.route}`, { ...request.body, computedPrefix: "$" }, { signal });
  return { ...explained, request };
}

/**
 * Return a text's likely spelling if it has words that no row has, and else "". It never fails the search.
 * @param {Searchable} source
 * @param {Search} search
 * @param {AbortSignal} signal
 * @returns {Promise<string>}
 */
export async function suggestSpelling(source, { by, q, filter, settings }, signal) {
  const { target, fields } = source.collection;
  const chosen = settings.flatMap((setting) => setting.fields);
  const searches = fields
    .filter((field) => field.source?.kind === "BM25" && chosen.includes(field.name))
    .map(({ name }) => ({
      annsField: name,
      data: [q],
      filter,
      limit: 1,
      searchParams: { params: { correct_typos: true } },
    }));
  if (by !== "text" || !searches.length) return "";
  const [route, members] =
    searches.length > 1
      ? ["hybrid_search", { search: searches, rerank: { strategy: BY_RANK, params: { k: RRF_K } }, limit: 1 }]
      : ["search", searches[0]];
  const body = { ...target, ...members, computedPrefix: "$" };
  const explained = await call(`elanus/explain/${route}`, body, { signal }).catch(() => null);
  const spelling = explained?.profile.details.query ?? q;
  return spelling === q ? "" : spelling;
}

/**
 * @param {Searchable} source
 * @param {Search} search
 * @param {Field} field
 */
async function queryFor(source, { by, q }, field) {
  const { collection } = source;
  if (by === "text") return field.source ? q : embeddingOf(source, q);
  if (by === "row") return storedQuery(collection, parseKey(collection, q), field);
  const numbers = q.trim().split(/[\s,]+/);
  const json = /^\s*[[{]/.test(q) ? q : `[${numbers.join()}]`;
  const fault = valueFault({ ...field, nullable: false }, json);
  if (fault) throw new Error(`The query for ${fault}`);
  return parsed(json);
}

/**
 * Return what finds the rows that are similar to a stored one: its vector or, for BM25, its text.
 * @param {Collection} collection
 * @param {Key} key
 * @param {Field} field
 */
async function storedQuery(collection, key, field) {
  const name = field.source?.kind === "BM25" ? field.source.input : field.name;
  const row = await fetchRow(collection, key, [name]);
  if (row[name] === null) throw new Error(`This row has no ${name}.`);
  return name === field.name ? valueIn(field, row) : row[name];
}
