/** As whom the user reads and writes each collection that has row-level security, until the page is reloaded. */

/** @typedef {{rlsPrincipal?: string, skipRls?: boolean}} Viewer The members that say so in a request. */
/** @typedef {{dbName: string, collectionName: string}} Names */

/** @type {Map<string, Viewer | undefined>} */
const viewers = new Map();
let fixedPrincipal = "";

/** @param {string} principal The one that the user's token is for, or empty if the user may choose. */
export function fixPrincipal(principal) {
  fixedPrincipal = principal;
}

export const isPrincipalFixed = () => fixedPrincipal !== "";

/** @param {Names} names */
const keyOf = ({ dbName, collectionName }) => `${dbName}.${collectionName}`;

/** @type {(names: Names) => Viewer | undefined} */
export const viewerOf = (names) =>
  viewers.get(keyOf(names)) ?? (fixedPrincipal ? { rlsPrincipal: fixedPrincipal } : undefined);

/**
 * @param {Names} names
 * @param {Viewer} [viewer] Without one, the choice is forgotten.
 */
export function setViewer(names, viewer) {
  viewers.set(keyOf(names), viewer);
}
