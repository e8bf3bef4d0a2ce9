/** The list of a search's hits. */

/** @import {Collection, Key, Row} from "../../lib/schema.js" */
import { badge } from "../../components/blocks.js";
import { plainText } from "../../components/values.js";
import { h } from "../../lib/dom.js";
import { sum } from "../../lib/format.js";
import { fieldsIn, valueIn } from "../../lib/schema.js";
import { rowButton } from "../data/row.js";
import { MARK_END, MARK_START } from "./request.js";

const FACTS_MAX = 3;
const TEXT_CHARACTERS = 280;

/**
 * Split a row's fields into the one that describes it best, which is the longest text, and a few short ones.
 * @param {Collection} collection
 * @param {Row[]} rows
 */
export function summaryFields(collection, rows) {
  const fields = fieldsIn(collection, rows).filter((field) => field !== collection.key);
  const lengths = fields.map((field) =>
    sum(rows.map((row) => (typeof valueIn(field, row) === "string" ? row[field.name].length : 0))),
  );
  const main = Math.max(...lengths) > 0 ? fields[lengths.indexOf(Math.max(...lengths))] : undefined;
  const short = fields.filter((field) => field !== main && !["JSON", "Array", "Geometry"].includes(field.type));
  return { main, short: short.slice(0, FACTS_MAX) };
}

/**
 * Return a row's main text and its short fields.
 * @param {ReturnType<typeof summaryFields>} fields
 * @param {Row} row
 * @param {string[]} [fragments] Highlighted parts of a text, which are shown instead.
 */
export function rowSummary({ main, short }, row, fragments = []) {
  const text = main && valueIn(main, row);
  const facts = short
    .filter((field) => (valueIn(field, row) ?? "") !== "")
    .map((field) => h("span", "", field.name, " ", h("b", "", plainText(row[field.name], 40))));
  return [
    fragments.length
      ? h("p", "", marked(fragments.join(" … ")))
      : text
        ? h("p", "", plainText(text, TEXT_CHARACTERS))
        : null,
    facts.length > 0 && h("small", "hit-facts", facts),
  ];
}

/** @param {string} fragment */
function marked(fragment) {
  return fragment
    .split(new RegExp(`[${MARK_START}${MARK_END}]`))
    .map((part, index) => (index % 2 ? h("mark", "", part) : part));
}

/**
 * @param {Collection} collection
 * @param {Row[]} hits
 * @param {((key: Key) => void) | null} onOpen Null if the user may not read rows.
 * @param {Row[]} [others] The hits of the other setting in a comparison, against which ranks rise or fall.
 */
export function hitList(collection, hits, onOpen, others) {
  const { name } = collection.key;
  const rows = hits.map(({ distance, highlight, ...row }) => row);
  const fields = summaryFields(collection, rows);
  const items = hits.map((hit, index) => {
    /** @type {{fragments?: string[]}[]} */
    const highlights = Object.values(hit.highlight ?? {});
    const title = onOpen ? rowButton(hit[name], () => onOpen(hit[name])) : h("strong", "", plainText(hit[name]));
    const otherRank = others?.findIndex((other) => other[name] === hit[name]) ?? index;
    const shift =
      otherRank < 0
        ? badge("Only here", "accent")
        : otherRank !== index && badge(`${otherRank > index ? "↑" : "↓"} ${Math.abs(otherRank - index)}`);
    const summary = rowSummary(
      fields,
      rows[index],
      highlights.flatMap((one) => one?.fragments ?? []),
    );
    const score = h("span", { class: "score", title: `Score ${hit.distance}` }, Number(hit.distance).toPrecision(4));
    return h("li", "", h("span", "rank", index + 1), h("div", "", h("div", "row", title, shift), summary), score);
  });
  return h("ol", "hits", items);
}
