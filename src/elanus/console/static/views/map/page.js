/** The Map tab: chooses a sample, and has the server project it. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Field} from "../../lib/schema.js" */
/** @import {VectorMap} from "./explorer.js" */
import { empty, failure, loading } from "../../components/blocks.js";
import { form, iconButton, select } from "../../components/controls.js";
import { filterBox } from "../../components/filter_box.js";
import { call, importCount, isAbort, LONG_TIMEOUT_S, messageOf, writeCount } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { isFilterError } from "../../lib/filter_errors.js";
import { count } from "../../lib/format.js";
import { stringify } from "../../lib/json.js";
import { current, remember } from "../../lib/router.js";
import { countRows, isNumber } from "../../lib/schema.js";
import { latest } from "../../lib/tasks.js";
import { fieldsFor, readSearch, searchable } from "../search/request.js";
import { bestColourField } from "./colours.js";
import { explorer } from "./explorer.js";

const SIZES = ["2000", "10000", "25000", "50000"];
/** A kept map is drawn again once the number of rows has changed by more than this share. */
const REDRAWN_SHARE = 0.05;

/**
 * The last map, kept for going back and forth from searches until this page imports rows or their number changes much.
 * @type {{request: string, map: VectorMap} | undefined}
 */
let cached;

/** @param {Field} field Return whether it is likely a label or a measure, rather than a long text. */
const isColourable = (field) => !field.primaryKey && (isNumber(field) || ["Bool", "VarChar"].includes(field.type));

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const { query } = context;
  const source = await searchable(collection, context);
  const vectors = fieldsFor(source, "row").map((one) => one.name);
  if (!vectors.length) return empty("map", "Nothing to map here", "The map needs a field that has one vector per row.");
  const labels = collection.fields.filter((one) => isColourable(one) && !one.params.enable_analyzer);
  const field = select(vectors, query.get("field") ?? "", { onchange: () => load() });
  const size = select(
    SIZES.map((one) => [one, count(Number(one))]),
    query.get("size") ?? SIZES[1],
    { onchange: () => load() },
  );
  const names = labels.map((one) => one.name);
  const colour = select([["-", "Nothing"], ...names], query.get("colour") ?? "-", { onchange: () => recolour() });
  let isColourChosen = query.has("colour");
  const filter = filterBox(collection, query.get("only") ?? "");
  const content = h("div", "card map");
  const nextSignal = latest(context.signal);
  /** @type {ReturnType<typeof explorer> | undefined} */
  let shown;

  function record() {
    const own = { field: field.value, size: size.value, colour: isColourChosen && colour.value, only: filter.value() };
    if (content.isConnected) remember({ ...Object.fromEntries(current().query), ...own }, "replaceState");
  }

  function recolour() {
    isColourChosen = true;
    record();
    shown?.colourBy(colour.value === "-" ? "" : colour.value);
  }

  async function load(isFresh = false) {
    const signal = nextSignal();
    const body = { ...collection.target, field: field.value, limit: Number(size.value), filter: filter.value() };
    const request = stringify([body, collection.described.collectionID, importCount]);
    record();
    shown = undefined;
    filter.setError("");
    fill(content, loading("Sampling the rows, and placing similar ones together…"));
    try {
      const kept = !isFresh && cached?.request === request && cached.map;
      const change = kept
        ? Math.abs(kept.rowCount - (await countRows({ ...collection.target, filter: body.filter }, signal)))
        : 0;
      const isKept = kept && change <= REDRAWN_SHARE * kept.rowCount;
      /** @type {VectorMap} */
      const map = (isKept && kept) || {
        field: body.field,
        drawnMs: Date.now(),
        writeCount,
        ...(await call("elanus/map", body, { signal, timeoutS: LONG_TIMEOUT_S })),
      };
      if (!map.ids.length) return fill(content, empty("map", "No rows to map", "Insert some, or loosen the filter."));
      cached = { request, map };
      const best = !isColourChosen && (await bestColourField(collection, map.ids, labels, signal));
      if (best && !isColourChosen) colour.value = best;
      shown = explorer({ ...context, signal }, source, map, readSearch(source, current().query));
      if (isKept && (change || map.writeCount !== writeCount)) shown.markOutdated();
      fill(content, shown.elements);
      recolour();
    } catch (error) {
      if (isAbort(error)) return;
      const isInFilter = body.filter && isFilterError(messageOf(error));
      if (isInFilter) filter.setError(messageOf(error));
      fill(
        content,
        isInFilter ? empty("filter", "The filter has an error", "Correct it, and press Enter.") : failure(error),
      );
    }
  }

  load();
  const toolbar = form(
    "toolbar",
    () => load(),
    filter.element,
    vectors.length > 1 && h("label", "inline", "Field", field),
    h("label", "inline", "Sample", size),
    h("label", "inline", "Colour by", colour),
    iconButton("again", "Draw a new sample", () => load(true), { kind: "" }),
  );
  return [toolbar, content];
}
