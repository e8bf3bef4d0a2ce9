/** Index and search parameters as people type them. */

import { parse } from "./json.js";

/**
 * Parse `ef=64, radius=0.5`, or a JSON object. Throws an Error if it is neither.
 * @param {string} text
 * @returns {Record<string, unknown>}
 */
export function parseParams(text) {
  if (text.trim().startsWith("{")) return parse(text);
  const pairs = text.split(",").filter((pair) => pair.trim());
  return Object.fromEntries(
    pairs.map((pair) => {
      const [, name, value] = /^\s*([\w.]+)\s*[=:]\s*(.+?)\s*$/.exec(pair) ?? [];
      if (!name) throw new Error(`Write parameters as name=value, not as “${pair.trim()}”.`);
      return [name, /^(true|false|-?\d*\.?\d+)$/.test(value) ? parse(value.replace(/^(-?)\./, "$10.")) : value];
    }),
  );
}
