/** JSON with exact 64-bit integers: those that a double would round are BigInts. */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const LONG_INTEGER = /^-?\d{16,}$/;
/** Marks a long integer while the text is parsed. It is random, so that no stored string can imitate it. */
const MARK = `${crypto.getRandomValues(new Uint32Array(4)).join("")}:`;

/** JSON text that `stringify` sends as it is. */
export class RawJson {
  /** @param {string} text Throws a SyntaxError if it is not JSON. */
  constructor(text) {
    JSON.parse(text);
    this.text = text;
  }
}

/**
 * Parse JSON. Throws a SyntaxError if it is invalid.
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  if (!/(?:^|[^\d.])\d{16}/.test(text)) return JSON.parse(text);
  const marked = text.replace(TOKEN, (token) =>
    LONG_INTEGER.test(token) && !Number.isSafeInteger(Number(token)) ? `"${MARK}${token}"` : token,
  );
  return JSON.parse(marked, (_, value) =>
    typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value,
  );
}

/**
 * Serialize a value, with BigInts as numbers.
 * @param {unknown} value
 * @param {number} [indent]
 */
export function stringify(value, indent) {
  /** @type {string[]} */
  const literals = [];
  /** @type {(key: string, member: unknown) => unknown} */
  const mark = (_, member) => {
    if (typeof member !== "bigint" && !(member instanceof RawJson)) return member;
    return MARK + literals.push(member instanceof RawJson ? member.text : String(member));
  };
  const text = JSON.stringify(value, mark, indent);
  return literals.length ? text.replace(new RegExp(`"${MARK}(\\d+)"`, "g"), (_, count) => literals[count - 1]) : text;
}
