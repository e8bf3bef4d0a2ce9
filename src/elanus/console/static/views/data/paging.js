/** Keyset pagination: a page starts after the last row of the previous one, so any page costs as much as the first. */

/** @import {Collection, Field, Row} from "../../lib/schema.js" */

/** @typedef {{field: Field, isDescending: boolean}} Order */

/**
 * Return the members of a query that select the rows after `last`. Ties are broken by the key, and nulls come last.
 * @param {Collection} collection
 * @param {Order} order
 * @param {string} filter
 * @param {Row} [last]
 */
export function pageAfter({ key }, { field, isDescending }, filter, last) {
  const primary = { field: field.name, order: isDescending ? "desc" : "asc", nulls: "last" };
  const orderByFields = field === key ? [primary] : [primary, key.name];
  if (!last) return { orderByFields, filter };
  const value = last[field.name];
  const later = `${key.name} > {key}`;
  const sign = isDescending ? "<" : ">";
  const literal = field.type === "Timestamptz" ? `ISO '${value}'` : "{value}";
  const beyond =
    field.type === "Bool" ? value === isDescending && `${field.name} != {value}` : `${field.name} ${sign} ${literal}`;
  const cases =
    value === null
      ? [`${field.name} is null and ${later}`]
      : [
          beyond,
          field !== key && `${field.name} == ${literal} and ${later}`,
          field.nullable && `${field.name} is null`,
        ];
  const after = cases.filter(Boolean).join(" or ");
  const values = Object.entries({ key: last[key.name], value }).filter(([name]) => after.includes(`{${name}}`));
  return {
    orderByFields,
    filter: filter ? `(${filter}) and (${after})` : after,
    exprParams: Object.fromEntries(values),
  };
}
