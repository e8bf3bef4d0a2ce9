/** The page's URLs. A view's path and state are in the fragment, so queries never reach a server's access log. */

/** @typedef {Record<string, string | number | boolean | undefined>} Query */
/**
 * What a view is rendered from. `signal` is aborted when the user leaves it.
 * @typedef {{path: string[], query: URLSearchParams, signal: AbortSignal} & import("./session.js").Rights} Context
 */

/** Return the current path and query. */
export function current() {
  const [, path, query] = /^#?([^?]*)\??(.*)$/.exec(location.hash) ?? ["", "", ""];
  return { path: path.split("/").filter(Boolean).map(decoded), query: new URLSearchParams(query) };
}

/** @param {string} part */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // A stray percent sign is taken literally.
  }
}

/**
 * Return the link to a view. Empty members of the query are left out.
 * @param {string[]} path
 * @param {Query} [query]
 */
export function href(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value);
  const search = new URLSearchParams(given.map(([name, value]) => [name, String(value)])).toString();
  return `#/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/**
 * Return the link to a tab of a collection, by default to the first that the user may see.
 * @param {{dbName: string, collectionName: string}} target
 * @param {string} [tab]
 * @param {Query} [query]
 */
export function collectionHref(target, tab = "", query = {}) {
  return href(["collections", target.dbName, target.collectionName, tab].filter(Boolean), query);
}

/** @param {string} link Go to this link, or render it again if it is the current one. */
export function navigate(link) {
  if (link === location.hash) refresh();
  else location.hash = link;
}

/** Render the current view again. */
export function refresh() {
  dispatchEvent(new Event("hashchange"));
}

/**
 * Record the current view's state in the URL, without rendering it again.
 * @param {Query} query
 * @param {"pushState" | "replaceState"} [how] Whether the back button returns to the previous state.
 */
export function remember(query, how = "pushState") {
  const link = href(current().path, query);
  if (link !== location.hash) history[how](null, "", link);
}
