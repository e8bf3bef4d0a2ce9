/** The list of a search's hits. */

/** @import {Child} from "../../lib/dom.js" */
/** @import {Collection, Field, Key, Row} from "../../lib/schema.js" */
import { badge } from "../../components/blocks.js";
import { plainText } from "../../components/values.js";
import { h } from "../../lib/dom.js";
import { sum } from "../../lib/format.js";
import { holdsPassages, passageSource } from "../../lib/passages.js";
import { fieldsIn, isText, valueIn } from "../../lib/schema.js";
import { rowButton } from "../data/row.js";
import { MARK_END, MARK_START, scoreName } from "./request.js";

/** @typedef {{annsField?: string, data?: unknown}} Searched */

const FACTS_MAX = 3;
const TEXT_CHARACTERS = 280;
const PASSAGE_CHARACTERS = 2000;
const TITLE_CHARACTERS = 80;
const TITLE_NAME = /(^|_)(title|name|subject|heading|headline)$/i;
/** Numbers, UUIDs and hashes say nothing about a row. */
const OPAQUE_KEY = /^(-?\d+|[\da-f-]{16,})$/i;

/**
 * Choose what to show of these rows: a title, the longest text, and a few short fields.
 * The title is the key only if that is readable, or if there is no text.
 * @param {Collection} collection
 * @param {Row[]} rows
 */
export function summaryFields(collection, rows) {
  const { key } = collection;
  const fields = fieldsIn(collection, rows).filter((field) => field !== key);
  /** @param {Field} field */
  const length = (field) =>
    sum(rows.map((row) => (typeof valueIn(field, row) === "string" ? row[field.name].length : 0)));
  const texts = fields.filter((field) => (isText(field) || !field.type) && length(field) > 0);
  texts.sort((a, b) => length(b) - length(a));
  const isOpaque = rows.every((row) => OPAQUE_KEY.test(String(row[key.name])));
  const named = isOpaque ? texts.find((field) => TITLE_NAME.test(field.name)) : undefined;
  const title = named ?? (isOpaque && texts.length ? texts[0] : key);
  /** @type {Field | undefined} */
  const main = texts[0];
  const short = fields.filter(
    (field) => field !== main && field !== title && !["JSON", "Array", "Geometry"].includes(field.type),
  );
  const arePassages = holdsPassages(collection) && rows.every((row) => "path" in row && "text" in row);
  return { key, title, main, short: [...short.slice(0, FACTS_MAX), ...(title === key ? [] : [key])], arePassages };
}

/**
 * Return a row's title, and its main text and short fields.
 * @param {ReturnType<typeof summaryFields>} fields
 * @param {Row} row
 * @param {((key: Key) => void) | null} onOpen Null if the title is not a button.
 * @param {string[]} [fragments] Highlighted parts of the main text, which are shown instead.
 */
export function rowSummary({ key, title, main, short, arePassages }, row, onOpen, fragments = []) {
  /** @param {Child} label */
  const titleOf = (label) =>
    onOpen ? rowButton(row[key.name], () => onOpen(row[key.name]), label) : h("strong", "", label);
  if (arePassages)
    return { title: [titleOf(passageSource(row)), h("span", "muted", row.heading)], body: passageText(row, fragments) };
  const text = plainText((main && valueIn(main, row)) ?? "", TEXT_CHARACTERS);
  const passage = fragments.length ? marked(fragments.join(" … ")) : text;
  const isInTitle = title === main && text.length <= TITLE_CHARACTERS;
  const label = (isInTitle && passage) || plainText(valueIn(title, row) || row[key.name], TITLE_CHARACTERS);
  const facts = short
    .filter((field) => (valueIn(field, row) ?? "") !== "")
    .map((field) => h("span", "", field.name, " ", h("b", "", plainText(row[field.name], 40))));
  return {
    title: titleOf(label),
    body: [
      !isInTitle && passage ? h("p", "hit-text", passage) : null,
      facts.length > 0 && h("small", "hit-facts", facts),
    ],
  };
}

/**
 * Return a passage's text without its heading, with the words marked that its fragments mark.
 * @param {Row} row
 * @param {string[]} fragments
 */
function passageText(row, fragments) {
  let text = String(row.text);
  for (const fragment of fragments) text = text.replace(withoutMarks(fragment), () => fragment);
  const headingEnd = withoutMarks(text).startsWith(`${row.heading}\n\n`) ? text.indexOf("\n\n") + 2 : 0;
  return h("p", "hit-text", marked(plainText(text.slice(headingEnd), PASSAGE_CHARACTERS)));
}

/** @param {string} text */
function withoutMarks(text) {
  return text.replaceAll(MARK_START, "").replaceAll(MARK_END, "");
}

/** @param {string} fragment */
function marked(fragment) {
  return fragment
    .split(new RegExp(`[${MARK_START}${MARK_END}]`))
    .map((part, index) => (index % 2 ? h("mark", "", part) : part));
}

/** @param {unknown} value Return its words in lower case and without accents. Those of JSON's keys are left out. */
function wordsOf(value) {
  const text = JSON.stringify(value ?? "").replace(/"(?:[^"\\]|\\.)*":|\\[nrt]/g, " ");
  const folded = text.normalize("NFD").replace(/\p{M}/gu, "");
  return folded.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? [];
}

/**
 * Return the extra inputs of a full-text search that have one of its words. The server highlights only the main one.
 * @param {Collection} collection
 * @param {Searched[]} searches
 * @param {Row} row
 */
function matchedInputs(collection, searches, row) {
  const names = searches.flatMap(({ annsField, data }) => {
    const source = collection.fields.find((field) => field.name === annsField)?.source;
    if (source?.kind !== "BM25") return [];
    const wanted = new Set(wordsOf(data));
    return source.inputs.filter((name) => name !== source.input && wordsOf(row[name]).some((word) => wanted.has(word)));
  });
  return [...new Set(names)];
}

/**
 * @param {Collection} collection
 * @param {Row[]} hits
 * @param {Searched & {search?: (Searched & {annsField: string})[]}} request The body that found them.
 * @param {((key: Key) => void) | null} onOpen Null if the user may not read rows.
 * @param {Row[]} [others] The hits of the other setting in a comparison, against which ranks rise or fall.
 */
export function hitList(collection, hits, request, onOpen, others) {
  const { name } = collection.key;
  const searched = new Map(request.search?.map(({ annsField }, index) => [scoreName(index), annsField]));
  const rows = hits.map(({ $distance, $highlight, ...row }) =>
    Object.fromEntries(Object.entries(row).filter(([output]) => !searched.has(output))),
  );
  const fields = summaryFields(collection, rows);
  const items = hits.map((hit, index) => {
    /** @type {{fragments?: string[]}[]} */
    const highlights = Object.values(hit.$highlight ?? {});
    const otherRank = others?.findIndex((other) => other[name] === hit[name]) ?? index;
    const shift =
      otherRank < 0
        ? badge("Only here", "accent")
        : otherRank !== index && badge(`${otherRank > index ? "↑" : "↓"} ${Math.abs(otherRank - index)}`);
    const { title, body } = rowSummary(
      fields,
      rows[index],
      onOpen,
      highlights.flatMap((one) => one?.fragments ?? []),
    );
    const score = h("span", { class: "score", title: `Score ${hit.$distance}` }, Number(hit.$distance).toPrecision(4));
    const ownScores = [...searched].map(([output, field]) =>
      h("span", "", field, " ", h("b", "", hit[output] === null ? "no hit" : Number(hit[output]).toPrecision(4))),
    );
    const details = ownScores.length > 0 && h("small", "hit-facts own-scores", ownScores);
    const inputs = matchedInputs(collection, request.search ?? [request], rows[index]);
    const matched = inputs.length > 0 && h("small", "hit-facts", `Matches in ${inputs.join(", ")}`);
    const summary = h("div", "", h("div", "row", title, shift), body, matched, details);
    return h("li", "", h("span", "rank", index + 1), summary, score);
  });
  return h("ol", "hits", items);
}
