/** Collections that `elanus import` has filled with the passages of documents. */

/** @import {Collection, Field, Row} from "./schema.js" */

/** In the order in which a reader needs them. */
const PASSAGE_FIELDS = ["text", "path", "page", "line", "heading", "folder"];

/** @param {Collection} collection */
export function holdsPassages({ key, fields }) {
  return key.name === "id" && PASSAGE_FIELDS.every((name) => fields.some((field) => field.name === name));
}

/**
 * Return the fields with those of a passage first.
 * @param {Field[]} fields
 */
export function textFirst(fields) {
  const first = PASSAGE_FIELDS.flatMap((name) => fields.filter((field) => field.name === name));
  return [...first, ...fields.filter((field) => !first.includes(field))];
}

/**
 * Return a passage's file with its page or line, as `elanus search` prints it.
 * @param {Row} row
 */
export function passageSource({ path, page, line }) {
  if (page) return `${path}, page ${page}`;
  return line ? `${path}:${line}` : String(path);
}

/**
 * Return a passage's text without the heading with which it is stored.
 * @param {Row} row
 */
export function withoutHeading({ heading, text }) {
  const prefix = `${heading}\n\n`;
  return text.startsWith(prefix) ? text.slice(prefix.length) : text;
}
