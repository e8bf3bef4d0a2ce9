/** Changes that take several calls, or that the server would report as done although nothing happened. */

import { call, messageOf } from "./api.js";

/**
 * Run the rest of a change whose first call has succeeded. If it fails, undo that call, and throw an Error.
 * @param {() => Promise<unknown>} rest
 * @param {(error: unknown) => Promise<string>} undo Returns what the error adds about it.
 * @param {string} leftover What the error adds if the undo fails too.
 */
export async function finishOrUndo(rest, undo, leftover) {
  try {
    await rest();
  } catch (error) {
    throw new Error(`${messageOf(error)}\n${await undo(error).catch(() => leftover)}`);
  }
}

/**
 * Throw an Error if the name is in use. As in Milvus, the server accepts a repeated creation, and changes nothing.
 * @param {string} plural The first part of the routes, such as `partitions`.
 * @param {object} scope The members that name the database, or the collection that has such things.
 * @param {string} name
 */
export async function requireNew(plural, scope, name) {
  // The list of collections has only those on which the user has a grant.
  const exists =
    plural === "collections"
      ? (await call("collections/has", { ...scope, collectionName: name })).has
      : (await call(`${plural}/list`, scope)).includes(name);
  if (exists) throw new Error(`${name} exists already, and nothing was changed. Choose another name.`);
}
