/** Turns the server's filter errors, which have Milvus's wording, into plain words and a position. */

/** @import {Field} from "./schema.js" */
import { isNumber, isText } from "./schema.js";

/** @typedef {{text: string, span?: [start: number, end: number]}} FilterProblem */

const STRING = /"(\\.|[^"\\])*"|'(\\.|[^'\\])*'/g;
const TOKEN = /"[^"]*"|[\w$.]+|[=!<>&|~]+|\S/g;
const KEYWORD = /^(and|or|not|in|like|is|exists|iso|interval)$/i;

/** @param {string} text */
const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Return whether an error of a query or search is about its filter.
 * @param {string} message
 */
export const isFilterError = (message) => /query plan|expression|plan by expr/i.test(message);

/**
 * @param {string} filter
 * @param {string} message
 * @param {Field[]} fields
 * @returns {FilterProblem}
 */
export function explainFilterError(filter, message, fields) {
  const [, cause, hint] = /^(.*?)(?:: invalid parameter(?:; (.*))?)?$/s.exec(message) ?? ["", message];
  const reason = cause
    .replace(`cannot parse expression: ${filter}, error: `, "")
    .replace(/^failed to (create query plan|\w+: Create \w+ plan by expr failed): /, "");
  const { text, span } = locate(filter, reason, fields);
  return { text: `${text}.${hint ? ` ${capitalized(hint)}` : ""}`, span };
}

/**
 * @param {string} filter
 * @param {string} reason
 * @param {Field[]} fields
 * @returns {FilterProblem}
 */
function locate(filter, reason, fields) {
  const masked = filter.replace(STRING, (found) => `"${"x".repeat(found.length - 2)}"`);
  const tokens = [...masked.matchAll(TOKEN)];
  /** @type {(test: (token: string, index: number) => unknown) => FilterProblem["span"]} */
  const spanOf = (test) => {
    const found = tokens.find(([token], index) => test(token, index));
    return found && [found.index, found.index + found[0].length];
  };
  /** @param {FilterProblem["span"]} span */
  const unexpected = (span) => ({
    text: span ? `“${filter.slice(...span)}” is not expected here` : "This is not a valid filter",
    span,
  });

  const syntax = /^line 1:(\d+) (.*)/s.exec(reason);
  if (syntax) {
    const start = [...filter].slice(0, Number(syntax[1])).join("").length;
    const missing = /expecting '(.+)'$/.exec(syntax[2]);
    if (start < filter.length) return unexpected(spanOf((_, index) => tokens[index].index >= start));
    return { text: missing ? `“${missing[1]}” is missing` : "The filter is incomplete", span: [start, start] };
  }
  if (reason.startsWith("invalid expression")) {
    /** @param {string} token */
    const isOperand = (token) => /^[\w$"]/.test(token) && !KEYWORD.test(token);
    const span =
      spanOf((token) => token === "=") ??
      spanOf((token, index) => index && isOperand(token) && isOperand(tokens[index - 1][0]));
    return unexpected(span);
  }
  const [, kind, name] = /^(field|function) (\S+) (?:not exist|with \d+ arguments is not supported)/.exec(reason) ?? [];
  if (name) {
    const text =
      kind === "field" ? `There is no field “${name}”` : `There is no function “${name}” with these arguments`;
    return { text, span: spanOf((token) => token === name) };
  }
  const types = /^comparisons between (\w+) and (\w+) are not supported/.exec(reason);
  if (!types) return { text: capitalized(reason) };
  const span = spanOf((token, index) => {
    const field = fields.find((one) => one.name === tokens[index - 2]?.[0]);
    return field && /^[=!<>]/.test(tokens[index - 1][0]) && (token[0] === '"' ? isNumber(field) : isText(field));
  });
  return { text: `${types[1]} cannot be compared with ${types[2]}`, span };
}
