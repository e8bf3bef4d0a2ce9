/** Checks a value as people type it against its field, so that an error can name the field and the expected form. */

/** @import {Field} from "./schema.js" */
import { counted } from "./format.js";
import { parse } from "./json.js";
import { isDense, isNumber, isText, lengthOf } from "./schema.js";

/** @param {Field} field Return whether its values are typed without quotes. */
export const isPlain = (field) => isText(field) || ["Geometry", "Timestamptz"].includes(field.type);

/**
 * Return a sentence on how the field's values are written if the text is none of them, and else "".
 * @param {Field} field
 * @param {string} text
 */
export function valueFault(field, text) {
  const form = isPlain(field) ? missedPlainForm(field, text) : missedJsonForm(field, parsed(text));
  return form && `${field.name} must be ${form}.`;
}

/** @param {string} text Return undefined if it is not JSON. */
export function parsed(text) {
  try {
    return parse(text);
  } catch {
    return undefined;
  }
}

/**
 * @param {Field} field
 * @param {string} text
 */
function missedPlainForm({ type, params }, text) {
  if (type === "Timestamptz") {
    const day = /^\d{4}-\d\d-\d\d/.exec(text.trim())?.[0];
    const isDay = day && new Date(day).toJSON()?.startsWith(day); // A browser reads 30 February as a day in March.
    return isDay ? "" : "a date that exists, such as 2024-02-29 or 2024-02-29T14:30:00Z";
  }
  const isTooLong = type === "VarChar" && new TextEncoder().encode(text).length > Number(params.max_length);
  return isTooLong ? `a text of at most ${counted(Number(params.max_length), "byte")}` : "";
}

/**
 * @param {Field} field
 * @param {any} value
 */
function missedJsonForm(field, value) {
  /** @type {(isValid: boolean, form: string) => string} */
  const unless = (isValid, form) => (isValid ? "" : form);
  /** @param {unknown} one */
  const isNumeric = (one) => ["number", "bigint"].includes(typeof one);
  if (value === null && (field.nullable || field.defaultValue)) return "";
  if (isDense(field)) {
    const isVector = Array.isArray(value) && value.length === lengthOf(field) && value.every(isNumeric);
    return unless(isVector, `a list of ${counted(lengthOf(field), "number")}`);
  }
  const bits = /^Int(\d+)$/.exec(field.type)?.[1];
  if (bits) {
    const end = 2n ** (BigInt(bits) - 1n);
    const isWhole = typeof value === "bigint" || Number.isInteger(value);
    return unless(isWhole && value >= -end && value < end, `a whole number from ${-end} to ${end - 1n}`);
  }
  if (isNumber(field)) return unless(isNumeric(value), "a number, such as 12.5");
  if (field.type === "Bool") return unless(typeof value === "boolean", "true or false");
  if (field.type === "Array") return unless(Array.isArray(value), 'a list, such as [1, 2] or ["a", "b"]');
  if (field.type === "SparseFloatVector") return unless(value instanceof Object, 'an object, such as {"7": 0.5}');
  return unless(value !== undefined, 'written as JSON, such as 12, true, "text" or [1, 2]');
}
