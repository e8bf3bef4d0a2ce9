/** What stands beside the hits: the timeline, the measured recall, "why not?" and the request as code. */

/** @import {Stage} from "../../components/timeline.js" */
/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Row} from "../../lib/schema.js" */
/** @import {Request} from "./request.js" */
import { badge, card, codeBlock, notice, padded } from "../../components/blocks.js";
import { button, form, input, segmented, whileBusy } from "../../components/controls.js";
import { timeline } from "../../components/timeline.js";
import { plainText } from "../../components/values.js";
import { call, envelope, isAbort, messageOf } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { duration, percent, sum } from "../../lib/format.js";
import { isDense, parseKey } from "../../lib/schema.js";
import { asCurl, asPython } from "./snippets.js";

/**
 * @typedef {{request: Request, results: Row[], profile: Stage, advice: {message: string}[]}} Explained
 */

/** Measuring recall takes an exact search. Above this many rows, it waits for a click. */
const AUTOMATIC_RECALL_ROWS_MAX = 200_000;

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Explained} explained
 */
export function insights(context, collection, explained) {
  const { request, profile, advice } = explained;
  const tips = advice.map(({ message }) => notice("info", message));
  return [
    card("Explain", `${duration(profile.durationMs)} on the server`, padded(timeline(profile), tips)),
    recallCard(context, collection, explained),
    context.can("Query") && whyNotCard(collection, request),
    codeCard(request),
  ];
}

/**
 * Return the single searches of a request, without what only the list of hits needs.
 * @param {Request} request
 * @returns {Record<string, any>[]}
 */
function singleSearches({ body }) {
  const { dbName, collectionName, highlighter, outputFields, ...rest } = body;
  return (body.search ?? [rest]).map((/** @type {object} */ one) => ({ dbName, collectionName, ...one }));
}

/**
 * @param {Stage} stage
 * @returns {number}
 */
const rowsSearched = (stage) =>
  stage.name === "segment" ? (stage.details.rows ?? 0) : sum(stage.children.map(rowsSearched));

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Explained} explained
 */
function recallCard({ signal }, { fields }, { request, profile }) {
  const dense = singleSearches(request).filter((one) =>
    fields.some((field) => field.name === one.annsField && isDense(field)),
  );
  if (!dense.length) return null;
  const content = h("div", "stack tight");
  /** @param {Record<string, any>} search */
  const measured = async (search) => {
    const searchParams = { ...search.searchParams, enable_recall_calculation: true };
    const { recalls } = await envelope("entities/search", { ...search, searchParams }, { signal });
    if (!recalls?.length) return h("p", "muted", `The search of ${search.annsField} has no hits to measure.`);
    const text = `of the exact top ${search.limit} in ${search.annsField} were found`;
    return h("div", "recall", h("strong", "", percent(recalls[0])), h("span", "muted", text));
  };
  const measure = async () => {
    try {
      fill(content, await Promise.all(dense.map(measured)));
    } catch (error) {
      if (!isAbort(error)) fill(content, notice("bad", messageOf(error)));
    }
  };
  const start = button("Compare with an exact search", measure, { kind: "small" });
  fill(content, h("div", "row", start));
  if (rowsSearched(profile) <= AUTOMATIC_RECALL_ROWS_MAX) start.click();
  return card("Recall", null, padded(content));
}

/**
 * @param {Collection} collection
 * @param {Request} request
 */
function whyNotCard(collection, request) {
  const label = `The ${collection.key.name} of a row that you expected`;
  const key = input({ required: true, placeholder: label, "aria-label": label });
  const answer = h("div", { class: "stack tight", role: "status" });
  const submit = h("button", "button", "Ask");
  const searches = singleSearches(request);
  /** @param {Record<string, any>} search */
  const reason = async (search) => {
    /** @type {{cause: string, message: string, clauses: {clause: string, passed: boolean}[]}} */
    const { cause, message, clauses } = await call("elanus/why_not", {
      ...search,
      id: parseKey(collection, key.value),
    });
    const checks = clauses.map(({ clause, passed }) =>
      h("p", "", badge(passed ? "Passes" : "Fails", passed ? "good" : "bad"), " ", h("code", "", plainText(clause))),
    );
    const heading = searches.length > 1 && h("strong", "", `In ${search.annsField}`);
    return notice(cause === "returned" ? "good" : "info", heading, h("p", "", message), clauses.length > 1 && checks);
  };
  const ask = async () => {
    try {
      fill(answer, await Promise.all(searches.map(reason)));
    } catch (error) {
      fill(answer, notice("bad", messageOf(error)));
    }
  };
  return card(
    "Why not?",
    null,
    padded(
      form("toolbar", () => whileBusy(submit, ask), key, submit),
      answer,
    ),
  );
}

/** @param {Request} request */
function codeCard(request) {
  const content = padded();
  /** @param {string} language */
  const show = (language) => fill(content, codeBlock(language === "curl" ? asCurl(request) : asPython(request)));
  show("Python");
  return card("Code", segmented("Language", ["Python", "curl"], "Python", show), content);
}
