/**
 * Signing in and out. Credentials travel in a header and never in a cookie, so other origins cannot use them.
 * A password, API key or OIDC token is kept for the life of the tab.
 * The key of `elanus ui` is shared by its tabs and dies with the command.
 */

import { authorize, call } from "./api.js";
import { fixPrincipal } from "./principal.js";

const STORED = "elanus.authorization";

/** @type {{login: "none" | "password" | "token", version: string, store: string}} */
export const server = { login: "none", version: "", store: "" };

const storage = () => (server.login === "token" ? localStorage : sessionStorage);

/** Ask the server how to sign in, and return whether calls can be made without asking the user. */
export async function resume() {
  Object.assign(server, await (await fetch(new URL("../config.json", import.meta.url))).json());
  const token = /^#token=([\w-]+)(.*)/.exec(location.hash);
  if (token) {
    history.replaceState(null, "", `#${token[2] || "/"}`);
    // A link that was used before fails, but this browser may still have the key from then.
    const redeemed = await call("ui/token", { token: token[1] }).catch(() => null);
    if (redeemed) storage().setItem(STORED, `Bearer ${redeemed.key}`);
  }
  const header = storage().getItem(STORED) ?? "";
  authorize(header);
  return server.login === "none" || header !== "";
}

/**
 * Verify a password and keep it for later calls. Throws an ApiError if it is wrong.
 * @param {string} user
 * @param {string} password
 */
export function signIn(user, password) {
  return signInWith(`Basic ${base64(`${user}:${password}`)}`);
}

/**
 * Like `signIn`, with an API key or an OIDC token.
 * @param {string} token
 */
export function signInWithToken(token) {
  return signInWith(`Basic ${base64(token.trim().replace(/^Bearer\s+/i, ""))}`);
}

/** @param {string} text */
const base64 = (text) => btoa(String.fromCodePoint(...new TextEncoder().encode(text)));

/** @param {string} header */
async function signInWith(header) {
  authorize(header);
  await call("elanus/session");
  storage().setItem(STORED, header);
}

/** Forget the credentials, and reload the page so that none of the user's data stays in memory. */
export function signOut() {
  storage().removeItem(STORED);
  location.reload();
}

/** @typedef {{user: string, can: (privilege: string) => boolean}} Rights */

/**
 * Fetch the user's privileges on a collection, or on a whole database. Views use them to hide what would be refused.
 * @param {{dbName?: string, collectionName?: string}} scope
 * @param {AbortSignal} [signal]
 * @returns {Promise<Rights>}
 */
export async function rightsOn(scope, signal) {
  const { user, principal, privileges } = await call("elanus/session", scope, { signal });
  fixPrincipal(principal ?? "");
  return { user, can: (privilege) => privileges.includes(privilege) };
}

/**
 * Return the databases in which the user has a grant, with `default` first. Without any, that is the only one.
 * @param {AbortSignal} [signal]
 * @returns {Promise<string[]>}
 */
export async function listDatabases(signal) {
  /** @type {string[]} */
  const names = await call("databases/list", {}, { signal });
  return names.length ? names.toSorted((a, b) => Number(b === "default") - Number(a === "default")) : ["default"];
}

/**
 * Return the databases in which the user has this privilege.
 * @param {string} privilege
 * @param {AbortSignal} signal
 */
export async function databasesWith(privilege, signal) {
  const [listed, everywhere] = await Promise.all([listDatabases(signal), rightsOn({ dbName: "*" }, signal)]);
  const names = [...new Set(["default", ...listed])]; // A grant to the role public puts no database on the list.
  if (everywhere.can(privilege)) return names;
  const rights = await Promise.all(names.map((dbName) => rightsOn({ dbName }, signal)));
  return names.filter((_, index) => rights[index].can(privilege));
}
