/** The Search tab: runs one search, or compares two settings, and explains the result. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Key} from "../../lib/schema.js" */
/** @import {Explained} from "./insights.js" */
/** @import {Search, Searchable} from "./request.js" */
import { card, empty, notice } from "../../components/blocks.js";
import { icon } from "../../components/icons.js";
import { plainText } from "../../components/values.js";
import { isAbort, messageOf } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { isFilterError } from "../../lib/filter_errors.js";
import { counted } from "../../lib/format.js";
import { collectionHref, remember } from "../../lib/router.js";
import { latest } from "../../lib/tasks.js";
import { openRow } from "../data/row.js";
import { searchForm } from "./form.js";
import { hitList } from "./hits.js";
import { insights } from "./insights.js";
import { modesOf, readSearch, runSearch, searchable, suggestSpelling, WORDS_ONLY, writeSearch } from "./request.js";

const QUOTED_CHARACTERS = 200;

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const source = await searchable(collection, context);
  if (!modesOf(source).length) {
    return empty("search", "Nothing to search here", "The console searches fields that have one vector per row.");
  }
  const initial = readSearch(source, context.query);
  const results = h("div", "stack", suggestions(source));
  const nextSignal = latest(context.signal);
  const form = searchForm(source, initial, (search) => {
    remember(writeSearch(search));
    run(search);
  });

  /** @param {Search} search */
  async function run(search) {
    const signal = nextSignal();
    results.ariaBusy = "true";
    form.setFilterError("");
    try {
      const explained = await Promise.all(search.settings.map((setting) => runSearch(source, search, setting, signal)));
      signal.throwIfAborted();
      fill(
        results,
        explained.some(({ request }) => request.isWordsOnly) && notice("warn", WORDS_ONLY),
        outcome({ ...context, signal }, collection, search, explained, () => run(search)),
      );
      // This is a search too, so before the hits it could use up their rate limit.
      suggestSpelling(source, search, signal).then((spelling) => {
        if (spelling && !signal.aborted) results.prepend(spellingOffer(collection, search, spelling));
      });
    } catch (error) {
      if (isAbort(error)) return;
      const isInFilter = search.filter && isFilterError(messageOf(error));
      form.setFilterError(isInFilter ? messageOf(error) : "");
      fill(results, !isInFilter && notice("bad", messageOf(error)));
    }
    results.ariaBusy = null;
  }

  if (initial.q) await run(initial);
  return [form.element, results];
}

/**
 * @param {Collection} collection
 * @param {Search} search
 * @param {string} spelling
 */
function spellingOffer({ target }, search, spelling) {
  const href = collectionHref(target, "search", writeSearch({ ...search, q: spelling }));
  const link = h("a", { href }, `Search for “${plainText(spelling, QUOTED_CHARACTERS)}” instead`);
  return notice("info", "The text was searched as typed, but it has a word that no row has. ", link);
}

/** @param {Searchable} source */
function suggestions({ collection, questions }) {
  const links = [...questions.keys()]
    .slice(0, 3)
    .map((q) => h("a", { class: "button", href: collectionHref(collection.target, "search", { q }) }, q));
  const advice = "You get the hits, how the server found them, their recall, and the same request as code.";
  return empty("search", "Search this collection", advice, links);
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Search} search
 * @param {Explained[]} explained One for each setting.
 * @param {() => void} onChange
 */
function outcome(context, collection, search, explained, onChange) {
  const onOpen = context.can("Query") ? (/** @type {Key} */ key) => openRow(context, collection, key, onChange) : null;
  const isComparison = explained.length > 1;
  const sides = explained.map((one, index) => {
    const { results, request } = one;
    const map = collectionHref(
      collection.target,
      "map",
      writeSearch({ ...search, settings: [search.settings[index]] }),
    );
    const link =
      context.can("Query") &&
      results.length > 0 &&
      h("a", { class: "button small", href: map }, icon("map"), "Show on map");
    /** @type {string[]} */
    const fields = (request.body.search ?? [request.body]).map((/** @type {any} */ part) => part.annsField);
    const none = empty(
      "search",
      "No hits",
      "Try other words, or loosen the filter. “Why not?” explains any missing row.",
    );
    const others = explained[1 - index]?.results;
    const list = results.length ? hitList(collection, results, request.body, onOpen, others) : none;
    const title = `${isComparison ? `${"AB"[index]}: ` : ""}${counted(results.length, "hit")} in ${fields.join(" + ")}`;
    return { hits: card(title, link, list), beside: h("div", "stack", insights(context, collection, one)) };
  });
  if (!isComparison) return h("div", "results", sides[0].hits, sides[0].beside);
  const [a, b] = explained.map(({ results }) => results.map((hit) => hit[collection.key.name]));
  const shared = notice("info", `A and B have ${counted(a.filter((key) => b.includes(key)).length, "hit")} in common.`);
  return [
    shared,
    h("div", "columns", ...sides.map((side) => side.hits)),
    h("div", "columns", ...sides.map((side) => side.beside)),
  ];
}
