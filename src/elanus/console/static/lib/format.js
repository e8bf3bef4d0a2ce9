/** Formats numbers, sizes and times for reading. */

const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const THREE_DIGITS = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });

/** @param {number | bigint} value */
export const count = (value) => WHOLE.format(value);

/** @param {number} value */
export const compact = (value) => SHORT.format(value);

/**
 * Return "1 row" or "2,000 rows".
 * @param {number} value
 * @param {string} noun
 */
export const counted = (value, noun, plural = `${noun}s`) => `${count(value)} ${value === 1 ? noun : plural}`;

/** @param {number} share From 0 to 1. */
export const percent = (share) => `${THREE_DIGITS.format(100 * share)}%`;

/** @param {number} size */
export function bytes(size) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, size)) / 10));
  return `${THREE_DIGITS.format(size / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms > 0 && ms < 1) return `${ms.toFixed(2)} ms`;
  /** @type {[number, string][]} */
  const units = [
    [86_400_000, "d"],
    [3_600_000, "h"],
    [60_000, "min"],
    [1000, "s"],
  ];
  const [size, unit] = units.find(([one]) => ms >= one) ?? [1, "ms"];
  return `${(size < 60_000 ? THREE_DIGITS : WHOLE).format(ms / size)} ${unit}`;
}

/** @param {number} ms Unix time. */
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");

/** @param {number} ms Unix time. */
export const dateTime = (ms) => new Date(ms).toLocaleString("sv-SE");

/** @param {string} time An ISO 8601 time. */
export const localTime = (time) => dateTime(Date.parse(time));

/** @param {string} name A name such as `vector_search`. */
export const sentenceCase = (name) => name.charAt(0).toUpperCase() + name.slice(1).replaceAll("_", " ");

/** @param {number[]} values */
export const sum = (values) => values.reduce((total, value) => total + value, 0);
