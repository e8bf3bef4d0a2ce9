/** As whom the user reads and writes each collection that has row-level security, until the page is reloaded. */

/** @typedef {{rlsPrincipal?: string, skipRls?: boolean}} Viewer The members that say so in a request. */
/** @typedef {{dbName: string, collectionName: string}} Names */

/** @type {Map<string, Viewer>} */
const viewers = new Map();

/** @param {Names} names */
const keyOf = ({ dbName, collectionName }) => `${dbName}.${collectionName}`;

/** @param {Names} names */
export const viewerOf = (names) => viewers.get(keyOf(names));

/**
 * @param {Names} names
 * @param {Viewer} viewer
 */
export function setViewer(names, viewer) {
  viewers.set(keyOf(names), viewer);
}
