/** Calls the REST API with the user's credentials. */

import { parse, stringify } from "./json.js";
import { withTimeout } from "./tasks.js";

/** The server's root, which may lie below a reverse proxy's prefix. */
export const ROOT = new URL("../../", import.meta.url);
/** The timeout of calls that import, export or project a collection, in seconds. */
export const LONG_TIMEOUT_S = 3600;
const TIMEOUT_S = 30;
/** How much longer than a call's timeout the page waits for the server to report it. */
const REPLY_MARGIN_S = 15;
/** Milvus's error code of a timeout. */
const TIMED_OUT = 10001;
const ROW_WRITE = /^(entities\/(insert|upsert|delete)|elanus\/(update|undelete|files\/import))$/;

/** @typedef {{signal?: AbortSignal, timeoutS?: number}} CallOptions */

/** A call failed. `status` is the HTTP status, or 0 if the server did not respond. */
export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status
   * @param {number} [code] Milvus's error code.
   */
  constructor(message, status, code = 0) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** Dispatches "unauthenticated" when the server rejects the credentials. */
export const events = new EventTarget();

let authorization = "";
/** How often this page has written rows. What it has derived from rows is out of date once this changes. */
export let writeCount = 0;
/** How many of those writes were imports. */
export let importCount = 0;

/** @param {string} header The `Authorization` header of all later calls. */
export function authorize(header) {
  authorization = header;
}

/**
 * Return a route's URL. Routes of Milvus are named without their prefix: `entities/search`, but `elanus/status`.
 * @param {string} route
 */
export function urlOf(route) {
  return new URL(/^(elanus|ui)\//.test(route) ? route : `v2/vectordb/${route}`, ROOT);
}

/**
 * Call a route and return the `data` of its response. Throws an ApiError if it fails.
 * @param {string} route
 * @param {object} [body]
 * @param {CallOptions} [options]
 * @returns {Promise<any>}
 */
export async function call(route, body = {}, options = {}) {
  return (await envelope(route, body, options)).data;
}

/**
 * Like `call`, but return the whole response.
 * @param {string} route
 * @param {object} body
 * @param {CallOptions} options
 */
export async function envelope(route, body, options) {
  return checked(await post(route, body, options));
}

/**
 * Call a route and return its response as it is, even if it is an error.
 * @param {string} route
 * @param {object} body
 * @param {AbortSignal} signal
 */
export async function rawCall(route, body, signal) {
  const response = await post(route, body, { signal });
  const isJson = response.headers.get("content-type")?.split(";")[0] === "application/json";
  return { status: response.status, isJson, text: await response.text() };
}

/**
 * Call a route that responds with a file.
 * @param {string} route
 * @param {object} body
 */
export async function fetchFile(route, body) {
  const response = await post(route, body, { timeoutS: LONG_TIMEOUT_S });
  if (!response.headers.has("content-disposition")) await checked(response);
  return response.blob();
}

/**
 * @param {string} route
 * @param {object} body
 * @param {CallOptions} options
 */
async function post(route, body, { signal, timeoutS = TIMEOUT_S }) {
  const headers = new Headers({ "content-type": "application/json", "request-timeout": String(timeoutS) });
  if (authorization) headers.set("authorization", authorization);
  const limited = withTimeout(1000 * (timeoutS + REPLY_MARGIN_S), signal);
  try {
    return await fetch(urlOf(route), { method: "POST", headers, body: stringify(body), signal: limited });
  } catch (error) {
    if (limited.aborted) throw error;
    throw new ApiError("The server does not respond. Check that it is running, and try again.", 0);
  } finally {
    if (ROW_WRITE.test(route)) writeCount++;
    if (route === "elanus/files/import") importCount++;
  }
}

/** @param {Response} response */
async function checked(response) {
  const text = await response.text();
  if (response.status === 401) events.dispatchEvent(new Event("unauthenticated"));
  if (!response.headers.get("content-type")?.includes("json")) {
    throw new ApiError(`HTTP ${response.status}: ${text.slice(0, 300)}`, response.status);
  }
  const answer = parse(text);
  if (answer.code) throw new ApiError(answer.message, response.status, answer.code);
  return answer;
}

/** @param {unknown} error */
export function isAbort(error) {
  return error instanceof DOMException && error.name === "AbortError";
}

/** @param {unknown} error Return whether the server refused the call. After a timeout, it may still carry it out. */
export function isRefusal(error) {
  return error instanceof ApiError && error.code !== 0 && error.code !== TIMED_OUT;
}

/** @param {unknown} error */
export function messageOf(error) {
  if (error instanceof DOMException && error.name === "TimeoutError") {
    return "The server did not respond in time. Check that it is running. It may still carry out the request.";
  }
  return error instanceof Error ? error.message : String(error);
}
